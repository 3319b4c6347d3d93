"""Every topology through the whole way, against the words of its definition."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from llama_c4.checkpoint.weights import load_weights
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from tests.end_to_end.packed.runs import GOSSIP, packed_overrides, result, rows, run
from tests.end_to_end.runs import assert_same, final_parts, records

NAMES = {
    "complete": 4,
    "one_peer_ring": 5,
    "one_peer_exponential": 6,
    "reciprocal_ring": 6,
    "reciprocal_exponential": 4,
    "static_ring": 5,
    "static_exponential": 5,
    "random_matching": 5,
    "matrix": 3,
    "identity": 4,
}
HALF = [[0.5, 0.5, 0.0], [0.0, 0.5, 0.5], [0.5, 0.0, 0.5]]


def words_of(name: str, workers: int, cache: Path, folder: Path, *more: str) -> list[str]:
    inputs = []
    if name == "random_matching":
        inputs = ["topology.matching_seed=7"]
    elif name == "matrix":
        (folder / "w.json").write_text(json.dumps(HALF))
        inputs = [f"topology.matrix_file={folder / 'w.json'}"]
    topology = [*GOSSIP, f"topology.name={name}", *inputs, *more]
    return packed_overrides(cache, folder / "runs", topology, workers=workers)


@pytest.mark.parametrize("scheme", ["awc", "atc"])
@pytest.mark.parametrize("name", NAMES)
def test_every_topology_trains_stops_goes_on_and_ends_lower(
    name: str, scheme: str, micro_cache: Path, tmp_path: Path
) -> None:
    words = words_of(name, NAMES[name], micro_cache, tmp_path, f"topology.scheme={scheme}")
    assert run([*words, "run.name=whole"])[0] == 0
    assert run(words, stop_at=17)[0] == 75
    assert run(words)[0] == 0
    whole, ours = tmp_path / "runs" / "whole", tmp_path / "runs" / "micro"
    assert records(ours) == records(whole)
    assert_same(final_parts(ours), final_parts(whole))
    trained = rows(whole, "train")
    assert trained[-1]["loss"] < trained[0]["loss"]
    assert result(whole)["loss"] < rows(whole, "validation")[0]["loss"]


def test_complete_atc_leaves_all_workers_alike_and_complete_awc_parts_them_by_one_step(
    micro_cache: Path, tmp_path: Path
) -> None:
    for scheme in ("awc", "atc"):
        words = words_of("complete", 4, micro_cache, tmp_path, f"topology.scheme={scheme}")
        assert run([*words, f"run.name={scheme}"])[0] == 0
        workers = load_weights(tmp_path / "runs" / scheme).workers
        are_alike = all(torch.equal(own["norm.weight"], workers[0]["norm.weight"]) for own in workers.values())
        distances = [row["consensus_distance"] for row in rows(tmp_path / "runs" / scheme, "train")]
        assert are_alike == (scheme == "atc")
        assert all(distance == 0 for distance in distances) == (scheme == "atc")


@pytest.mark.parametrize("topology", [["topology=packed4_awc"], ["topology=packed4_atc"], ["topology=identity"]])
def test_one_worker_is_the_run_of_one_model(topology: list[str], micro_cache: Path, tmp_path: Path) -> None:
    same = ["optim.lr=0.004", "optim.beta1=0.9", "optim.beta2=0.98", "runtime.precision=float64"]
    words = [*packed_overrides(micro_cache, tmp_path / "runs", topology, workers=1), *same]
    assert run(words)[0] == 0
    assert run([*(word for word in words if not word.startswith("topology")), "run.name=sync"])[0] == 0
    packed, sync = tmp_path / "runs" / "micro", tmp_path / "runs" / "sync"
    for kind in ("train", "validation", "final_validation"):
        ours, theirs = ([row["loss"] for row in rows(place, kind)] for place in (packed, sync))
        assert ours == pytest.approx(theirs, rel=1e-12)
    weights = load_weights(packed).weights
    for name, expected in load_weights(sync).weights.items():
        torch.testing.assert_close(weights[name], expected, rtol=1e-10, atol=1e-12)


def test_a_matrix_file_that_has_changed_does_not_continue_a_run(
    micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = words_of("matrix", 3, micro_cache, tmp_path)
    assert run(words, stop_at=9)[0] == 75
    (tmp_path / "w.json").write_text(json.dumps([HALF[0], HALF[2], HALF[1]]))
    assert train_main(words) == 2
    said = capsys.readouterr().err
    assert "topology.matrix_file" in said and "Traceback" not in said
    (tmp_path / "w.json").write_text(json.dumps(HALF))
    assert train_main(words) == 0


def test_a_packed_run_with_a_constant_rate_extends_to_the_one_that_was_longer(
    micro_cache: Path, tmp_path: Path
) -> None:
    flat = ["lr_schedule=constant", "lr_schedule.warmup_steps=2"]
    words = [*packed_overrides(micro_cache, tmp_path / "runs", GOSSIP), *flat]
    longer = [*words, "training.total_tokens=3456"]
    assert run([*longer, "run.name=long"])[0] == 0
    assert run(words)[0] == 0
    assert run([*longer, "training.extend=true"])[0] == 0
    ours, theirs = (final_parts(tmp_path / "runs" / name)["engine"] for name in ("micro", "long"))
    assert_same(ours, theirs)
    assert main(["evaluate", str(tmp_path / "runs" / "micro")]) == 0
