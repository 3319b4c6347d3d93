"""Packed workers on several ranks give the simulation's records and checkpoints, without a barrier in every update.

Most cases are runs of one process group, because starting the ranks takes longer than a run.
"""

import json
import math
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file

from llama_c4.config.errors import DivergedError
from llama_c4.run.checks.estimate import estimate_run_memory
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.trainer.decentralized.packed_ranks import DistributedPackedEngine
from tests.command_line import quiet_environment
from tests.end_to_end.packed.on_ranks import (
    assert_close,
    assert_same_records,
    assert_same_run,
    build_overrides,
    train_each,
)
from tests.end_to_end.packed.runs import ADAPTIVE, GOSSIP, IDENTITY, result, rows, run
from tests.warm_start import WarmStart

pytestmark = pytest.mark.slow

ACCUMULATE = "training.micro_batch_size=1"
# Ten epochs of five updates, the last of which has half the batch size.
FIFTY_UPDATES = {
    "awc": [*GOSSIP, *ADAPTIVE, ACCUMULATE],
    "atc": ["topology=packed4_atc", "topology.name=one_peer_ring", "logging.log_every=4"],
    "diloco": ["topology=diloco", "topology.local_steps=4"],
}
SEPARATE = [*IDENTITY, "topology.streams=separate", "runtime.seed=[42,5,42,7]"]


@pytest.mark.release
@pytest.mark.parametrize("name", FIFTY_UPDATES)
def test_one_two_and_four_processes_agree_after_fifty_updates(
    name: str, micro_cache: Path, tmp_path: Path, warm: WarmStart
) -> None:
    def overrides(size: int) -> list[str]:
        return build_overrides(micro_cache, tmp_path, f"{size}-ranks", FIFTY_UPDATES[name], epochs=10)

    assert run(overrides(1))[0] == 0 and result(tmp_path / "1-ranks")["update"] == 50
    for size in (2, 4):
        for process in warm.start_ranks(["train.py", *overrides(size)], size, environment=quiet_environment()):
            assert process.wait() == 0, process.output()
        assert_same_run(tmp_path / f"{size}-ranks", tmp_path / "1-ranks")
        training = rows(tmp_path / f"{size}-ranks", "train")
        assert all(("consensus_distance" in row) == (row["update"] % 5 == 0) for row in training)
        waits = [row["wait_seconds"] for row in training]
        assert waits == sorted(waits) and 0 < waits[-1] < training[-1]["training_seconds"]


@pytest.mark.release
def test_checkpoints_move_between_the_simulation_and_any_world_size(
    micro_cache: Path, tmp_path: Path, warm: WarmStart
) -> None:
    """The simulation stops inside an update, two ranks continue and stop, and four ranks or the simulation finish."""
    cases = {
        "awc": [*GOSSIP, "evaluation.per_worker=true", "training.checkpoint_policy=interval"],
        "diloco": [*FIFTY_UPDATES["diloco"], ACCUMULATE],
        "frozen": [*SEPARATE, "optim.lr=[1e-2,2e-2,1e200,3e-3]", "training.micro_batch_size=1"],
    }
    runs = {name: build_overrides(micro_cache, tmp_path, name, topology) for name, topology in cases.items()}
    for name, overrides in runs.items():
        assert run([*overrides, f"run.name={name}-whole"])[0] == 0
        assert run(overrides, stop_at=0)[0] == 75
        (checkpoint,) = (tmp_path / name / "rescue").glob("*.pt")
        assert torch.load(checkpoint, weights_only=True)["parts"]["engine"]["accumulated"] is not None
    assert warm.call_on_ranks(2, train_each, [(overrides, 0) for overrides in runs.values()]) == [[75] * 3] * 2
    assert [read_status(tmp_path / name)["update"] for name in runs] == [3] * 3
    assert warm.call_on_ranks(4, train_each, [(runs["awc"], None), (runs["frozen"], None)]) == [[0, 0]] * 4
    assert run(runs["diloco"])[0] == 0
    for name in runs:
        assert_same_run(tmp_path / name, tmp_path / f"{name}-whole")
    assert result(tmp_path / "frozen")["diverged_workers"] == [2]
    files = [path.relative_to(tmp_path / "awc-whole") for path in (tmp_path / "awc-whole").rglob("*.safetensors")]
    assert len(files) == 2 * (1 + 4)  # the mean and the workers of both epochs
    for file in files:
        assert_close(load_file(tmp_path / "awc" / file), load_file(tmp_path / "awc-whole" / file), str(file))


@pytest.mark.release
def test_sources_trunks_and_shared_streams_work_across_ranks(
    micro_cache: Path, tmp_path: Path, warm: WarmStart
) -> None:
    def overrides(name: str, topology: list[str]) -> list[str]:
        return build_overrides(micro_cache, tmp_path, name, topology)

    assert run(overrides("parent", [*GOSSIP, "training.checkpoint_policy=interval"]))[0] == 0
    source = tmp_path / "parent" / "checkpoints" / "epoch-0001"
    cases = {
        "init": [*GOSSIP, f"training.init_from={source}"],
        "branch": [*GOSSIP, f"training.branch_from={source}", "topology.name=static_ring"],
        "wsd": [*GOSSIP, "lr_schedule=wsd", "lr_schedule.decay_fraction=0.3", "runtime.sync_every=4"],
        "shared": [*IDENTITY, "optim.lr=[1e-2,2e-2,4e-2,3e-3]", "training.rescue.every_minutes=1e-9"],
    }
    runs = [(overrides(name, topology), None) for name, topology in cases.items()]
    assert warm.call_on_ranks(2, train_each, runs) == [[0] * len(runs)] * 2
    for name, topology in cases.items():
        assert run(overrides(f"{name}-whole", topology))[0] == 0
        assert_same_run(tmp_path / name, tmp_path / f"{name}-whole")
    trunks = [torch.load(tmp_path / name / "trunk.pt", weights_only=True)["parts"] for name in ("wsd", "wsd-whole")]
    assert trunks[0]["progress"]["update"] == 6  # neither a multiple of sync_every nor the end of an epoch
    assert_close(trunks[0]["engine"], trunks[1]["engine"])


def test_divergence_between_agreement_points_ends_all_ranks_like_the_simulation(
    micro_cache: Path, tmp_path: Path, warm: WarmStart
) -> None:
    settings = ["optim.lr=[1e-2,1e-2,1e-2,1e200]", "runtime.sync_every=4", "training.rescue.every_minutes=1e-9"]
    with pytest.raises(DivergedError, match="of update 2 is not finite") as error:
        run(build_overrides(micro_cache, tmp_path, "whole", [*GOSSIP, *settings]))
    args = ["train.py", *build_overrides(micro_cache, tmp_path, "ranks", [*GOSSIP, *settings])]
    processes = warm.start_ranks(args, 2, environment=quiet_environment())
    assert [process.wait() for process in processes] == [1, 1], [process.output() for process in processes]
    status, expected = read_status(tmp_path / "ranks"), read_status(tmp_path / "whole")
    assert (status["state"], status["message"]) == ("diverged", str(error.value))
    assert (status["update"], status["targets"]) == (expected["update"], expected["targets"])
    assert_same_records(tmp_path / "ranks", tmp_path / "whole")
    assert not list((tmp_path / "ranks").rglob("*.pt"))


def train_with_a_held_rank(ranks: Ranks, overrides: list[str], marker: Path) -> int:
    """Hold rank 3 before its second update until rank 0 has finished its fourth. A barrier would never release it."""
    accumulate = DistributedPackedEngine.accumulate

    def hold(engine: DistributedPackedEngine, batch: Any, update: Any) -> None:
        if (ranks.rank, update.number) == (0, 5):
            marker.touch()
        while (ranks.rank, update.number) == (3, 2) and not marker.exists():
            time.sleep(0.01)
        accumulate(engine, batch, update)

    with mock.patch.object(DistributedPackedEngine, "accumulate", hold):
        return run_training(compose_config(overrides))


@pytest.mark.release
def test_ranks_advance_while_a_rank_that_is_not_their_peer_is_held(
    micro_cache: Path, tmp_path: Path, warm: WarmStart
) -> None:
    (pairs := tmp_path / "pairs.json").write_text(
        json.dumps([[0.5 * (i // 2 == j // 2) for j in range(4)] for i in range(4)])
    )
    topology = [*GOSSIP, "topology.name=matrix", f"topology.matrix_file={pairs}", "runtime.sync_every=10"]
    overrides = build_overrides(micro_cache, tmp_path, "held", topology, epochs=1)
    assert warm.call_on_ranks(4, train_with_a_held_rank, overrides, tmp_path / "advanced") == [0] * 4
    training = rows(tmp_path / "held", "train")
    assert [row["update"] for row in training] == [1, 2, 3, 4, 5] and all(math.isfinite(r["loss"]) for r in training)


def test_memory_estimate_counts_the_workers_of_a_rank_and_its_receive_buffers() -> None:
    def estimate(*overrides: str) -> int:
        common = ["model=20m", "data=markov", "topology=packed8_awc", "training.batch_tokens=32768"]
        return estimate_run_memory(compose_config([*common, *overrides]), "cpu")

    # Each worker has weights, gradients and two moments. A rank with two workers receives up to two rows.
    simulation, four_ranks, two_ranks = estimate(), estimate("runtime.processes=4"), estimate("runtime.processes=2")
    row_bytes = (two_ranks - four_ranks) / (2 * 4 + 2)
    assert row_bytes == pytest.approx(4 * 20e6, rel=0.1)
    assert simulation - four_ranks == (6 * 4 - 2) * row_bytes
