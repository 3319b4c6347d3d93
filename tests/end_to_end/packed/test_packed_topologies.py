"""Whole runs with a complete graph, a single worker and a matrix file. `tests/combinations` trains every graph."""

import json
from pathlib import Path

import pytest
import torch

from llama_c4.commands.train import train_main
from llama_c4.storage.checkpoint.weights import load_weights
from tests.end_to_end.packed.runs import GOSSIP, packed_overrides, rows, run

pytestmark = pytest.mark.slow

HALF = [[0.5, 0.5, 0.0], [0.0, 0.5, 0.5], [0.5, 0.0, 0.5]]


def topology_overrides(name: str, workers: int, cache: Path, folder: Path, *extra: str) -> list[str]:
    inputs = []
    if name == "matrix":
        (folder / "w.json").write_text(json.dumps(HALF))
        inputs = [f"topology.matrix_file={folder / 'w.json'}"]
    topology = [*GOSSIP, f"topology.name={name}", *inputs, *extra]
    return packed_overrides(cache, folder / "runs", topology, workers=workers, epochs=2)


def test_complete_graph_equalizes_workers_with_atc_but_not_awc(micro_cache: Path, tmp_path: Path) -> None:
    for scheme in ("awc", "atc"):
        overrides = topology_overrides("complete", 4, micro_cache, tmp_path, f"topology.scheme={scheme}")
        assert run([*overrides, f"run.name={scheme}"])[0] == 0
        workers = load_weights(tmp_path / "runs" / scheme).workers
        are_equal = all(torch.equal(weights["norm.weight"], workers[0]["norm.weight"]) for weights in workers.values())
        distances = [row["consensus_distance"] for row in rows(tmp_path / "runs" / scheme, "train")]
        assert are_equal == (scheme == "atc")
        assert all(distance == 0 for distance in distances) == (scheme == "atc")


@pytest.mark.parametrize("topology", [["topology=packed4_awc"], ["topology=packed4_atc"], ["topology=identity"]])
def test_single_worker_matches_an_unpacked_run(topology: list[str], micro_cache: Path, tmp_path: Path) -> None:
    same = ["optim.lr=0.004", "optim.beta1=0.9", "optim.beta2=0.98", "runtime.precision=float64"]
    overrides = [*packed_overrides(micro_cache, tmp_path / "runs", topology, workers=1, epochs=2), *same]
    assert run(overrides)[0] == 0
    assert run([*(override for override in overrides if not override.startswith("topology")), "run.name=sync"])[0] == 0
    packed, sync = tmp_path / "runs" / "micro", tmp_path / "runs" / "sync"
    for kind in ("train", "validation", "final_validation"):
        ours, theirs = ([row["loss"] for row in rows(folder, kind)] for folder in (packed, sync))
        assert ours == pytest.approx(theirs, rel=1e-12)
    weights = load_weights(packed).weights
    for name, expected in load_weights(sync).weights.items():
        torch.testing.assert_close(weights[name], expected, rtol=1e-10, atol=1e-12)


def test_resuming_with_a_changed_matrix_file_is_rejected(
    micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = topology_overrides("matrix", 3, micro_cache, tmp_path)
    assert run(overrides, stop_at=9)[0] == 75
    (tmp_path / "w.json").write_text(json.dumps([HALF[0], HALF[2], HALF[1]]))
    assert train_main(overrides) == 2
    stderr = capsys.readouterr().err
    assert "topology.matrix_file" in stderr and "Traceback" not in stderr
    (tmp_path / "w.json").write_text(json.dumps(HALF))
    assert train_main(overrides) == 0
