"""Training dynamics figures: for one run, with other runs, and from corrupt files."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from llama_c4.results.report.html import write_report
from llama_c4.results.report.plotting.catalog import select_plots
from llama_c4.results.report.plotting.chart_builder import build_chart
from llama_c4.results.report.plotting.dynamics_catalog import DYNAMICS_PLOTS
from llama_c4.results.report.plotting.render import render_figure_file, render_svg
from llama_c4.results.report.plotting.spec import NARROW_LAYOUT, WIDE_LAYOUT, Plot
from llama_c4.results.runs.dynamics_records import load_dynamics
from llama_c4.results.runs.run_summary import RunSummary, read_run
from tests.blank_figures import skip_inline_figures
from tests.fake_runs import BATCH_TOKENS, UPDATES, write_dynamics, write_run
from tests.tiers import release_after_first_case

BY_NAME = {plot.name: plot for plot in DYNAMICS_PLOTS}


@pytest.fixture
def run(tmp_path: Path) -> RunSummary:
    folder = write_run(tmp_path, "full-batch")
    write_dynamics(folder)
    return load_dynamics(read_run(folder))


@pytest.mark.slow
def test_run_without_measurements_has_no_dynamics_figures(tmp_path: Path, run: RunSummary) -> None:
    plain = load_dynamics(read_run(write_run(tmp_path, "plain")))
    assert not set(select_plots([plain])) & set(DYNAMICS_PLOTS)
    assert set(DYNAMICS_PLOTS) <= set(select_plots([plain, run]))


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("plot", DYNAMICS_PLOTS, ids=lambda plot: plot.name)
def test_styles_distinguish_quantities_of_one_run_or_several_runs(tmp_path: Path, run: RunSummary, plot: Plot) -> None:
    alone = build_chart(plot, [run])
    styles = [series.style for series in alone.series]
    assert len(set(styles)) == len(styles) and [style for style, _ in alone.legend] == styles
    other = load_dynamics(read_run(write_run(tmp_path, "plain")))
    together = build_chart(plot, [other, run])
    assert together.legend == [(style, "full-batch") for style in {series.style for series in together.series}]
    assert render_figure_file(build_chart(plot, [run]), "png").startswith(
        b"\x89PNG"
    ) and f">{alone.x_label}</text>" in render_svg(build_chart(plot, [run, other]), NARROW_LAYOUT)


def test_line_probes_are_subsampled_for_one_run_and_latest_only_for_several(run: RunSummary) -> None:
    plot = BY_NAME["line_probe"]
    assert [name for _, name in build_chart(plot, [run]).legend] == [f"update {k}" for k in (1, 31, 61, 81, 111)]
    latest = build_chart(plot, [run, replace(run, path=run.path / "copy")]).series
    assert [series.layer.label for series in latest] == ["update 111"] * 2
    assert latest[0].curve.y == pytest.approx([0, -0.5 + 1.11 / 4, -1 + 1.11, -2 + 4 * 1.11])


def test_a_secant_is_drawn_at_the_update_that_it_belongs_to(run: RunSummary) -> None:
    secants, probes = (series.curve for series in build_chart(BY_NAME["stability"], [run]).series[:2])
    # Rows 11, 21, … hold the secants of updates 10, 20, …; x is the targets consumed before an update.
    assert secants.x.tolist() == [(update - 2) * BATCH_TOKENS for update in range(11, UPDATES + 1, 10)]
    assert probes.x.tolist() == [(update - 1) * BATCH_TOKENS for update in range(1, UPDATES + 1, 10)]


def test_newest_analysis_of_a_checkpoint_is_drawn(run: RunSummary) -> None:
    path = run.path / "dynamics" / "analysis" / "update_00000060" / "alignment_seen_ffff0000.json"
    record = {"kind": "alignment_seen", "update": 60, "targets": 60 * 8192, "noise/curvature": 0.7}
    path.write_text(json.dumps(record))
    (noise,) = build_chart(BY_NAME["alignment"], [load_dynamics(read_run(run.path))]).series[:1]
    assert noise.curve.y.tolist() == [0.7, 0.5]


def test_online_and_posthoc_densities_share_a_figure(run: RunSummary) -> None:
    with (run.path / "dynamics" / "scalars.jsonl").open("a") as file:
        file.write(json.dumps({"kind": "dynamics", "update": 115, "targets": 9, "spectrum/trace": 3.0}) + "\n")
    grid = np.linspace(-1, 1, 5)
    arrays = {"spectrum/grid": grid, "spectrum/density": np.exp(-(grid**2))}
    np.savez(run.path / "dynamics" / "arrays" / "update_00000115.npz", **arrays)
    keys = build_chart(BY_NAME["density"], [load_dynamics(read_run(run.path))]).legend
    assert [name for _, name in keys] == ["update 115", "update 60", "update 120"]


@pytest.mark.slow
def test_corrupt_arrays_are_reported_and_the_rest_is_drawn(
    run: RunSummary, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    skip_inline_figures(monkeypatch)  # every chart is still drawn for its PNG file
    (run.path / "dynamics" / "arrays" / "update_00000031.npz").write_bytes(b"no archive")
    np.savez(run.path / "dynamics" / "arrays" / "update_00000061.npz", other=np.zeros(1))
    reloaded = load_dynamics(read_run(run.path))
    assert [Path(error.split(":")[0]).name for error in reloaded.errors] == [f"update_{k:08d}.npz" for k in (31, 61)]
    assert len(build_chart(BY_NAME["line_probe"], [reloaded]).series) == 3
    write_report([run.path], tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text()
    assert "update_00000031.npz" in page and "moving average" in page and 'id="stability"' in page


@pytest.mark.slow
def test_the_threshold_is_drawn_and_named(run: RunSummary) -> None:
    assert ">edge of stability</text>" in render_svg(build_chart(BY_NAME["stability"], [run]), WIDE_LAYOUT)
