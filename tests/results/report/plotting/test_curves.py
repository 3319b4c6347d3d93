from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from llama_c4.results.report.plotting.catalog import TRAIN_LOSS_PLOT
from llama_c4.results.report.plotting.curves import Curve, extract_curve
from llama_c4.results.runs.run_summary import read_run
from tests.fake_runs import BATCH_TOKENS, inf_at_60, nan_at_5_to_9, write_run


def make_curve(*values: float) -> Curve:
    return Curve(np.arange(1.0, len(values) + 1), np.array(values))


def test_nonfinite_ranges_are_found() -> None:
    assert make_curve(np.nan, 1, np.inf, -np.inf, np.nan, 2, np.nan).find_nonfinite_ranges() == [(1, 1), (3, 5), (7, 7)]
    assert make_curve(1, 2).find_nonfinite_ranges() == make_curve().find_nonfinite_ranges() == []


def test_zero_is_below_a_log_axis_and_is_not_a_gap() -> None:
    measured = make_curve(0.0, 1, -1, 0, np.nan)
    assert measured.find_nonpositive_ranges() == [(1, 1), (3, 4)]
    assert measured.find_nonfinite_ranges() == [(5, 5)]


@pytest.mark.parametrize(("log", "breaks"), [(True, [0, 2, 3]), (False, [2, 3])])
def test_undrawable_values_become_nan(log: bool, breaks: list[int]) -> None:
    masked = make_curve(0.0, 1, np.nan, np.inf, 2).mask_undrawable(log=log)
    assert np.flatnonzero(np.isnan(masked.y)).tolist() == breaks


def test_the_records_of_a_run_with_nan_at_updates_5_to_9_have_that_gap(tmp_path: Path) -> None:
    run = read_run(write_run(tmp_path, "run", loss=nan_at_5_to_9))
    assert extract_curve(run, "train", "loss").find_nonfinite_ranges() == [(5 * BATCH_TOKENS, 9 * BATCH_TOKENS)]


def test_an_infinite_loss_is_a_gap_too(tmp_path: Path) -> None:
    run = read_run(write_run(tmp_path, "run", loss=inf_at_60))
    assert extract_curve(run, "train", "loss").find_nonfinite_ranges() == [(60 * BATCH_TOKENS, 60 * BATCH_TOKENS)]


def test_downsampling_keeps_every_peak_and_gap() -> None:
    y = np.sin(np.linspace(0, 300, 100_000))
    y[12_345], y[54_321], y[77_777] = 50, -50, np.nan
    downsampled = Curve(np.arange(100_000.0), y).downsample(1000)
    assert len(downsampled.x) <= 1000
    assert (downsampled.y[downsampled.x == 12_345], downsampled.y[downsampled.x == 54_321]) == (50, -50)
    assert np.isnan(downsampled.y[downsampled.x == 77_777])
    assert (np.diff(downsampled.x) > 0).all()


def test_short_curve_is_not_downsampled() -> None:
    measured = make_curve(*range(1000))
    assert measured.downsample(1000) is measured


def test_trimming_keeps_the_start_point(tmp_path: Path) -> None:
    run = read_run(write_run(tmp_path, "run"))
    (_, curve), *_ = replace(TRAIN_LOSS_PLOT, start_fraction=0.5).extract_curves(run)
    assert 2 * curve.x[0] == curve.x[-1] == run.total_targets
