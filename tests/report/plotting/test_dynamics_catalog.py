"""Figures of the dynamics: of a run that has measured them, beside others, and from damaged files."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from llama_c4.report.html import write_report
from llama_c4.report.plotting.catalog import wanted_plots
from llama_c4.report.plotting.dynamics_catalog import DYNAMICS_PLOTS
from llama_c4.report.plotting.grouping import lines_of
from llama_c4.report.plotting.render import figure_file, svg
from llama_c4.report.plotting.spec import NARROW, WIDE, Plot
from llama_c4.results.dynamics_records import with_dynamics
from llama_c4.results.run_summary import RunSummary, read_run
from tests.fake_runs import BATCH_TOKENS, UPDATES, write_dynamics, write_run

BY_NAME = {plot.name: plot for plot in DYNAMICS_PLOTS}


@pytest.fixture
def run(tmp_path: Path) -> RunSummary:
    folder = write_run(tmp_path, "full-batch")
    write_dynamics(folder)
    return with_dynamics(read_run(folder))


def test_a_run_without_such_files_has_none_of_these_figures(tmp_path: Path, run: RunSummary) -> None:
    plain = with_dynamics(read_run(write_run(tmp_path, "plain")))
    assert not set(wanted_plots([plain])) & set(DYNAMICS_PLOTS)
    assert set(DYNAMICS_PLOTS) <= set(wanted_plots([plain, run]))


@pytest.mark.parametrize("plot", DYNAMICS_PLOTS, ids=lambda plot: plot.name)
def test_quantities_of_one_run_have_looks_of_their_own_and_runs_theirs(
    tmp_path: Path, run: RunSummary, plot: Plot
) -> None:
    looks = [one.look for one in plot.drawn(lines_of([run]))]
    assert looks == sorted(set(looks)) and [look for look, _ in plot.keys(lines_of([run]))] == looks
    other = with_dynamics(read_run(write_run(tmp_path, "plain")))
    assert plot.keys(lines_of([other, run])) == [(1, "full-batch")]
    assert {one.look for one in plot.drawn(lines_of([other, run]))} == {1}
    assert figure_file(plot, [run], "png").startswith(b"\x89PNG") and f">{plot.x_label}</text>" in svg(
        plot, [run, other], NARROW
    )


def test_line_probes_are_spread_over_the_run_and_of_several_runs_the_latest(run: RunSummary) -> None:
    plot = BY_NAME["line_probe"]
    assert [name for _, name in plot.keys(lines_of([run]))] == [f"update {k}" for k in (1, 31, 61, 81, 111)]
    latest = plot.drawn(lines_of([run, run]))
    assert [one.layer.label for one in latest] == ["update 111"] * 2
    assert latest[0].curve.y == pytest.approx([0, -0.5 + 1.11 / 4, -1 + 1.11, -2 + 4 * 1.11])


def test_a_secant_is_drawn_at_the_update_that_it_belongs_to(run: RunSummary) -> None:
    secants, probes = (one.curve for one in BY_NAME["stability"].drawn(lines_of([run]))[:2])
    # Rows 11, 21, … tell the secants of updates 10, 20, …; x is what was consumed before an update.
    assert secants.x.tolist() == [(update - 2) * BATCH_TOKENS for update in range(11, UPDATES + 1, 10)]
    assert probes.x.tolist() == [(update - 1) * BATCH_TOKENS for update in range(1, UPDATES + 1, 10)]


def test_of_several_analyses_of_one_state_the_latest_is_drawn(run: RunSummary) -> None:
    place = run.path / "dynamics" / "analysis" / "update_00000060" / "alignment_seen_ffff0000.json"
    record = {"kind": "alignment_seen", "update": 60, "targets": 60 * 8192, "noise/curvature": 0.7}
    place.write_text(json.dumps(record))
    (noise,) = BY_NAME["alignment"].drawn(lines_of([with_dynamics(read_run(run.path))]))[:1]
    assert noise.curve.y.tolist() == [0.7, 0.5]


def test_a_density_that_a_run_has_measured_itself_stands_beside_those_that_were_analysed(run: RunSummary) -> None:
    with (run.path / "dynamics" / "scalars.jsonl").open("a") as file:
        file.write(json.dumps({"kind": "dynamics", "update": 115, "targets": 9, "spectrum/trace": 3.0}) + "\n")
    grid = np.linspace(-1, 1, 5)
    arrays = {"spectrum/grid": grid, "spectrum/density": np.exp(-(grid**2))}
    np.savez(run.path / "dynamics" / "arrays" / "update_00000115.npz", **arrays)
    keys = BY_NAME["density"].keys(lines_of([with_dynamics(read_run(run.path))]))
    assert [name for _, name in keys] == ["update 115", "update 60", "update 120"]


def test_damage_is_told_and_hides_nothing_else(run: RunSummary, tmp_path: Path) -> None:
    (run.path / "dynamics" / "arrays" / "update_00000031.npz").write_bytes(b"no archive")
    np.savez(run.path / "dynamics" / "arrays" / "update_00000061.npz", other=np.zeros(1))
    found = with_dynamics(read_run(run.path))
    assert [Path(fault.split(":")[0]).name for fault in found.faults] == [f"update_{k:08d}.npz" for k in (31, 61)]
    assert len(BY_NAME["line_probe"].drawn(lines_of([found]))) == 3
    write_report([run.path], tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text()
    assert "update_00000031.npz" in page and "moving average" in page and 'id="stability"' in page


def test_the_threshold_is_drawn_and_named(run: RunSummary) -> None:
    assert ">edge of stability</text>" in svg(BY_NAME["stability"], [run], WIDE)
