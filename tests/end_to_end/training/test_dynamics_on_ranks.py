"""Data-parallel runs record the dynamics of a single process, also across stops and changes of the world size."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from llama_c4.dynamics.recording import statistics
from llama_c4.dynamics.recording.progress import MeasurementProgress
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS, Ranks
from llama_c4.trainer.full_batch import FullBatchEngine
from tests.custom_models import FULL_BATCH, select
from tests.end_to_end.runs import StopAt, final_parts
from tests.end_to_end.training.dynamics_comparison import FOLDERS, assert_close, read_files
from tests.end_to_end.training.micro_speedrun import LENGTH, find_output_dir, overrides
from tests.end_to_end.training.recorded_dynamics import EVERYTHING, without_times
from tests.warm_start import WarmStart

__all__ = ["overrides"]  # a fixture

# Nine micro-batches: on four ranks, the last micro-step has only one. Updates 1 and 4 have every statistic.
SIZES = [
    *(f"data.fixed_tokens={9 * LENGTH}", "training.micro_batch_size=1", "dynamics.probe_sequences=5"),
    *("training.total_updates=4", "training.epoch_updates=2", "runtime.precision=float64"),
    *(f"dynamics.{name}=3" for name in ("line", "curvature", "singular_values", "token_losses")),
    *("dynamics.sharpness=100", "training.rescue.every_minutes=null"),
]


def train(ranks: Ranks, arguments: list[str], stop_in: int | str | None = None) -> int:
    """Train with short eigenvalue searches, and stop after one micro-step of the given update or inside a "search"."""
    stop, accumulate = StopAt(None), FullBatchEngine.accumulate

    def count_product(progress: MeasurementProgress) -> None:
        if stop_in == "search":
            stop.k = 0

    def accumulate_and_stop(engine: FullBatchEngine, batch: Any, update: Any) -> None:
        accumulate(engine, batch, update)
        if update.number == stop_in:
            stop.k = 0

    with (
        patch.object(FullBatchEngine, "accumulate", accumulate_and_stop),
        patch.object(MeasurementProgress, "step", count_product),
        patch.object(statistics, "MAX_PRODUCTS", 2),
    ):
        return run_training(compose_config(arguments), stop=stop)


@pytest.mark.release
def test_published_full_batch_experiment_on_four_ranks_matches_one_process(
    overrides: list[str],
    warm: WarmStart,
) -> None:
    single, spread = ([*overrides, *SIZES, f"run.name={name}"] for name in ("single", "spread"))
    assert train(SINGLE_PROCESS, single) == 0
    assert warm.call_on_ranks(2, train, spread, "search") == [75] * 2  # in the sharpness of update 1
    assert warm.call_on_ranks(4, train, spread, 2) == [75] * 4  # after 4 micro-batches of update 2
    assert train(SINGLE_PROCESS, spread, 3) == 75  # after 1 of update 3
    assert warm.call_on_ranks(4, train, spread) == [0] * 4

    expected_dir, actual_dir = (find_output_dir(overrides) / name for name in ("single", "spread"))
    expected = read_files(expected_dir)
    assert {Path(name).parts[0] for name in expected} == set(FOLDERS)
    rows = expected["dynamics/scalars.jsonl"]
    assert [row["gns/micro_batches"] for row in rows] == [9] * 4 and not any("failed" in row for row in rows)
    assert "extremes/top_1" in rows[0] and {"gns/anti_aligned", "line/a_star", "curv/update"} <= rows[3].keys()
    assert_close(read_files(actual_dir), expected)
    assert_close(final_parts(actual_dir)["engine"], final_parts(expected_dir)["engine"])
    actual_records, expected_records = (
        [{key: value for key, value in row.items() if key != "bytes_sent"} for row in without_times(run_dir)]
        for run_dir in (actual_dir, expected_dir)
    )
    assert_close(actual_records, expected_records)
    result = json.loads((actual_dir / "result.json").read_text())
    # The updates ended on 2, 1, 4 and 4 ranks. A ring all-reduce sends 2 (R - 1) / R times the 8-byte sums.
    assert result["bytes_sent"] == (1 + 0 + 1.5 + 1.5) * 8 * result["num_parameters"] and result["wait_seconds"] > 0


def train_all(ranks: Ranks, runs: list[list[str]]) -> list[int]:
    return [train(ranks, arguments) for arguments in runs]


@pytest.mark.release
def test_exact_hessians_and_custom_models_on_two_ranks_match_one_process(
    micro: list[str], tmp_path: Path, warm: WarmStart
) -> None:
    common = [*EVERYTHING, "dynamics.probe_batch_size=1", "runtime.precision=float64", "logging.progress=off"]
    common += ["evaluation.full_at_end=false", "dynamics.blocks=null", "dynamics.on_event=[noise]"]
    custom = [argument for argument in micro if not argument.startswith(("model", "training."))]
    cases = {
        "muon": [*micro, "optim=muon", "training.total_tokens=168", "data.fixed_tokens=320"],
        "irregular": [*custom, *select("Irregular"), *FULL_BATCH, "trainer.accumulator=int64", "dynamics.noise=2"],
    }
    single, spread = (
        [[*common, *arguments, f"run.name={name}-{kind}"] for name, arguments in cases.items()]
        for kind in ("single", "spread")
    )
    assert [train_all(SINGLE_PROCESS, single), *warm.call_on_ranks(2, train_all, spread)] == [[0, 0]] * 3
    for name in cases:
        expected, actual = (read_files(tmp_path / "runs" / f"{name}-{kind}") for kind in ("single", "spread"))
        assert not any("failed" in row for row in expected["dynamics/scalars.jsonl"])
        assert_close(actual, expected, name)


def test_unscaled_experiment_is_valid_on_four_ranks() -> None:
    assert compose_config(["experiment=speedrun_full_batch", "runtime.processes=4"]).dynamics.noise == 1
