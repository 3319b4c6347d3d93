"""Matrix optimizers in packed runs: packs, checkpoints, sources and ranks, in float64."""

from pathlib import Path

import pytest

from llama_c4.config.pack import compute_pack_key
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.storage.checkpoint.weights import load_optimizer, load_weights
from tests.end_to_end.packed import packs
from tests.end_to_end.packed.on_ranks import assert_close, assert_same_run, build_overrides, train_each
from tests.end_to_end.packed.runs import GOSSIP, IDENTITY, result, run
from tests.end_to_end.runs import StopAt, final_parts, train_pack
from tests.warm_start import WarmStart

pytestmark = pytest.mark.slow

# Rescaling moves the momentum warm-up and the slow momentum's start into these short runs.
ANVIL = ["optim=anvil", "optim.rescaled_from=1194"]
UNTIED = ["model.tie_embeddings=false", "optim.groups.head.lr_ratio=0.2"]
DILOCO = ["topology=diloco", "topology.local_steps=4"]


@pytest.mark.release
def test_lanes_match_ordinary_runs_and_exchange_checkpoints_with_them(micro_cache: Path, tmp_path: Path) -> None:
    lanes = {
        "a": ["optim.lr=0.01"],
        "b": ["optim.weight_decay=0.5", "optim.momentum=0.9", "optim.beta2=0.8", "optim.grad_clip=1", "runtime.seed=7"],
    }
    packs.train_solo(micro_cache, tmp_path / "solo", *ANVIL, *UNTIED, lanes=lanes)
    jobs = packs.jobs(micro_cache, tmp_path / "packed", *ANVIL, *UNTIED, lanes=lanes)
    assert [run_training(job.config, stop=StopAt(5)) for job in jobs] == [75, 75]
    assert train_pack(jobs, stop=StopAt(7)) == {"a": 75, "b": 75}
    assert [run_training(job.config) for job in jobs] == [0, 0]
    for label in lanes:
        actual, expected = (final_parts(tmp_path / folder / label)["engine"] for folder in ("packed", "solo"))
        assert_close(actual, expected, label)


def test_a_pack_shares_the_momentum_schedule() -> None:
    def compute_key(*overrides: str) -> str | None:
        return compute_pack_key(compose_config(["optim=normuon", *overrides]))

    assert compute_key() == compute_key("optim.lr=0.01", "optim.momentum=0.9") is not None
    assert compute_key() != compute_key("optim.momentum_start=0.8")


def test_a_worker_has_the_optimizer_state_of_an_ordinary_run(micro_cache: Path, tmp_path: Path) -> None:
    overrides = build_overrides(micro_cache, tmp_path, "packed", [*IDENTITY, *ANVIL], epochs=1)
    assert run([*overrides, "optim.lr=[0.02,0.01,0.03,0.04]"])[0] == 0
    single = [override for override in overrides if not override.startswith("topology")]
    assert run([*single, "optim.lr=0.01", "run.name=single"])[0] == 0
    actual = load_optimizer(load_weights(tmp_path / "packed" / "final.pt"), 1)
    assert_close(actual, load_optimizer(load_weights(tmp_path / "single" / "final.pt"), None))


@pytest.mark.release
def test_two_ranks_match_the_simulation(micro_cache: Path, tmp_path: Path, warm: WarmStart) -> None:
    parent = [*GOSSIP, "optim=muon", "training.checkpoint_policy=interval"]
    assert run(build_overrides(micro_cache, tmp_path, "parent", parent))[0] == 0
    source = tmp_path / "parent" / "checkpoints" / "epoch-0001"
    cases = {
        "branch": [*parent, f"training.branch_from={source}"],
        "diloco": [*DILOCO, *ANVIL, f"training.init_from={source}"],
        "frozen": [*IDENTITY, "optim=normuon", "optim.lr=[1e-2,2e-2,1e150,3e-3]"],
    }
    runs = {name: build_overrides(micro_cache, tmp_path, name, topology) for name, topology in cases.items()}
    assert warm.call_on_ranks(2, train_each, [(overrides, None) for overrides in runs.values()]) == [[0, 0, 0]] * 2
    assert_close(final_parts(tmp_path / "branch")["engine"], final_parts(tmp_path / "parent")["engine"])
    for name in ("diloco", "frozen"):
        assert run([*runs[name], f"run.name={name}-whole"])[0] == 0
        assert_same_run(tmp_path / name, tmp_path / f"{name}-whole")
    assert result(tmp_path / "frozen")["diverged_workers"] == [2]
