"""Whole runs with local steps and an outer optimizer: records, resuming, extending, trunks and sources."""

import json
from pathlib import Path

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError
from llama_c4.results.report.plotting.catalog import select_plots
from llama_c4.results.report.plotting.chart_builder import build_chart
from llama_c4.results.runs.run_summary import read_run
from tests.end_to_end.packed.runs import packed_overrides, result, rows, run
from tests.end_to_end.runs import assert_same, final_parts, records

pytestmark = pytest.mark.slow

DILOCO = ["topology=diloco", "topology.local_steps=3", "lr_schedule=constant"]


def diloco(cache: Path, runs: Path, *overrides: str, epochs: int = 2) -> list[str]:
    """Return the overrides of a run with five updates per epoch, in rounds of three."""
    return [*packed_overrides(cache, runs, DILOCO, epochs=epochs), *overrides]


@pytest.fixture(scope="module")
def finished(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    runs = tmp_path_factory.mktemp("diloco")
    assert run(diloco(micro_cache, runs))[0] == 0
    return runs / "micro"


def test_records_count_the_bytes_of_each_round_and_training_ends_mixed(finished: Path) -> None:
    per_round = 1.5 * 4 * result(finished)["num_parameters"]
    train = {row["update"]: row for row in rows(finished, "train")}
    assert {update: row["bytes_sent"] / per_round for update, row in train.items()} == {2: 0, 4: 1, 6: 2, 8: 2, 10: 4}
    assert [update for update, row in train.items() if row["consensus_distance"] == 0] == [6, 10]
    assert [row["bytes_sent"] / per_round for row in rows(finished, "validation")] == [1, 4]
    assert (result(finished)["bytes_sent"], result(finished)["wait_seconds"]) == (4 * per_round, 0)


def test_figure_has_the_latest_loss_at_each_byte_count(finished: Path) -> None:
    summary, train = read_run(finished), {row["update"]: row for row in rows(finished, "train")}
    (plot,) = (plot for plot in select_plots([summary]) if plot.name == "loss_communication")
    curve = build_chart(plot, [summary]).series[0].curve
    assert list(zip(curve.x, curve.y, strict=True)) == [(train[u]["bytes_sent"], train[u]["loss"]) for u in (4, 8, 10)]


def test_run_stopped_within_rounds_resumes_bitwise(finished: Path, micro_cache: Path, tmp_path: Path) -> None:
    stopped_at = set()
    for _ in range(20):
        if run(diloco(micro_cache, tmp_path), stop_at=4)[0] == 0:
            break
        stopped_at.add(json.loads((tmp_path / "micro" / "status.json").read_text())["update"])
    assert any(update > 3 and update % 3 for update in stopped_at)  # mid-round, with outer momentum
    assert records(tmp_path / "micro") == records(finished)
    assert_same(final_parts(tmp_path / "micro"), final_parts(finished))


def test_only_a_run_of_whole_rounds_can_be_extended(finished: Path, micro_cache: Path, tmp_path: Path) -> None:
    before = {name: (finished / name).read_bytes() for name in ("final.pt", "result.json", "config.yaml")}
    with pytest.raises(CheckpointError, match=r"not a multiple of topology\.local_steps.*training\.branch_from"):
        run(diloco(micro_cache, finished.parent, "training.extend=true", epochs=3))
    assert before == {name: (finished / name).read_bytes() for name in before}

    whole_rounds = "topology.local_steps=5"
    for overrides, epochs in ([], 1), (["training.extend=true"], 2), (["run.name=whole"], 2):
        assert run(diloco(micro_cache, tmp_path, whole_rounds, *overrides, epochs=epochs))[0] == 0
    assert_same(final_parts(tmp_path / "micro")["engine"], final_parts(tmp_path / "whole")["engine"])


def test_a_run_that_ends_inside_an_interval_is_branched_instead_of_extended(micro_cache: Path, tmp_path: Path) -> None:
    overrides = [*diloco(micro_cache, tmp_path, "topology.local_steps=1"), "training.total_tokens=200"]
    assert run(overrides)[0] == 0
    folder = tmp_path / "micro"
    before = {name: (folder / name).read_bytes() for name in ("status.json", "result.json", "config.yaml")}
    overrides.append("training.total_tokens=400")
    with pytest.raises(CheckpointError, match=r"training\.branch_from=CHECKPOINT training\.epoch_tokens=192"):
        run([*overrides, "training.extend=true"])
    assert before == {name: (folder / name).read_bytes() for name in before}
    assert run([*overrides, f"training.branch_from={folder}", "training.epoch_tokens=192", "run.name=branch"])[0] == 0


def test_longer_run_from_a_trunk_equals_the_run_from_scratch(finished: Path, micro_cache: Path, tmp_path: Path) -> None:
    """Without a decay, the trunk is as long as it can be: all but the update with the early mixing."""
    wsd = ["lr_schedule=wsd", "lr_schedule.decay_fraction=0", "lr_schedule.warmup_steps=2"]
    for name, epochs in ("short", 1), ("long", 2):
        assert run(diloco(micro_cache, tmp_path, *wsd, f"run.name={name}", epochs=epochs))[0] == 0
    assert "starting from the trunk" in (tmp_path / "long" / "run.log").read_text()
    assert records(tmp_path / "long") == records(finished)
    assert_same(final_parts(tmp_path / "long")["engine"], final_parts(finished)["engine"])


def test_branch_after_a_short_round_warns_and_continues_the_bytes(
    finished: Path, micro_cache: Path, tmp_path: Path
) -> None:
    assert run(diloco(micro_cache, tmp_path, f"training.branch_from={finished}", epochs=3))[0] == 0
    assert "in the middle of a round" in (tmp_path / "micro" / "run.log").read_text()
    assert result(tmp_path / "micro")["bytes_sent"] == result(finished)["bytes_sent"] * 6 / 4  # updates 12 and 15


def test_anchor_starts_at_the_initial_weights(finished: Path, micro_cache: Path, tmp_path: Path) -> None:
    """With an inner learning rate of 0, any other anchor would move the weights."""
    overrides = diloco(micro_cache, tmp_path, f"training.init_from={finished}", "optim.lr=0", epochs=1)
    assert run(overrides)[0] == 0
    before, after = (final_parts(folder)["engine"]["parameters"] for folder in (finished, tmp_path / "micro"))
    torch.testing.assert_close(after, before, rtol=1e-6, atol=0)


@pytest.mark.usefixtures("blank_figures")
def test_exported_dataset_keeps_the_communication(finished: Path, tmp_path: Path) -> None:
    assert main(["export", str(finished), "--as", "dataset", "--to", str(tmp_path / "dataset")]) == 0
    assert main(["report", str(tmp_path / "dataset"), "--out", str(tmp_path / "r.html")]) == 0
    assert '<figure id="loss_communication"' in (tmp_path / "r.html").read_text()
