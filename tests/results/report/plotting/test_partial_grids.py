"""Figures of ablations, partial grids and searches credit a difference only to the settings that caused it."""

import itertools
import math
import random
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from llama_c4.results.report.plotting.chart import Chart
from llama_c4.results.report.plotting.render import render_figure
from llama_c4.results.report.plotting.request import PlotRequest, chart_runs
from llama_c4.results.runs.run_summary import RunSummary, read_run
from tests.fake_runs import write_run

LR = "optim.lr"
DECAY = "optim.weight_decay"
BETA2 = "optim.beta2"
QK_NORM = "model.qk_norm"
BASELINE = {LR: 0.001, DECAY: 0.1, BETA2: 0.95, QK_NORM: False}
ABLATION: list[dict[str, Any]] = [{}, {LR: 0.004}, {DECAY: 0.2}, {BETA2: 0.99}, {QK_NORM: True}]


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> RunSummary:
    overrides = tuple(f"{key}={value}" for key, value in BASELINE.items())
    return read_run(write_run(tmp_path_factory.mktemp("runs"), "run", overrides=overrides))


def chart_changes(template: RunSummary, changes: list[dict[str, Any]], **options: Any) -> Chart:
    """Chart one run per change. Only the rate and QK norm affect the loss, and rates above 0.02 diverge."""
    runs = []
    for index, change in enumerate(changes):
        settings = {**template.settings, **BASELINE, **change}
        loss = 3.5 + 0.05 * math.log2(settings[LR] / 0.004) ** 2
        if settings[QK_NORM]:
            loss -= 0.03
        result = {**template.result, "loss": math.nan if settings[LR] > 0.02 else loss}
        runs.append(replace(template, path=template.path.with_name(str(index)), settings=settings, result=result))
    return chart_runs(runs, PlotRequest(**options))


def test_an_ablation_shows_the_effect_of_each_change(template: RunSummary) -> None:
    chart = chart_changes(template, [*ABLATION, {LR: 0.1}])
    expected = {"lr=0.004": -0.2, "qk_norm=true": -0.03, "weight_decay=0.2": 0, "beta2=0.99": 0, "lr=0.1": math.nan}
    assert {estimate.label: estimate.value for estimate in chart.estimates} == pytest.approx(expected, nan_ok=True)


def test_a_legend_names_what_else_differs_unless_the_values_were_crossed(template: RunSummary) -> None:
    chart = chart_changes(template, ABLATION, hue="beta2")
    assert [label for _, label in chart.legend] == ["beta2=0.95 lr=0.004", "beta2=0.99 lr=0.001"]
    chart = chart_changes(template, [*ABLATION, {LR: 0.004, BETA2: 0.99}], hue="beta2")
    assert [label for _, label in chart.legend] == ["beta2=0.95", "beta2=0.99"]


@pytest.mark.parametrize("hue", ["", BETA2, QK_NORM])
def test_lines_against_a_setting_without_an_effect_are_flat(template: RunSummary, hue: str) -> None:
    grid = itertools.product((0.001, 0.002, 0.004), (0.1, 0.2, 0.3), (0.95, 0.99), (False, True))
    cells = [dict(zip(BASELINE, values, strict=True)) for values in grid]
    rng = random.Random(0)
    for count in (2, 4, 8, 16):
        chart = chart_changes(template, rng.sample(cells, count), x=DECAY, hue=hue)
        assert all(series.layer.is_joined and np.ptp(series.curve.y) == 0 for series in chart.series)


@pytest.mark.parametrize("change", [{QK_NORM: True}, {QK_NORM: True, LR: 0.004}, {"model.num_layers": 3}])
def test_a_line_across_sizes_names_all_that_changes_except_dimensions(template: RunSummary, change: dict) -> None:
    larger = replace(template, path=template.path.with_name("larger"), settings={**template.settings, **change})
    larger = replace(larger, result={**larger.result, "num_parameters": template.num_parameters + 32})
    notes = " ".join(chart_runs([template, larger], PlotRequest(x="parameters")).notes)
    assert [key in notes for key in (QK_NORM, LR, "together")] == [QK_NORM in change, LR in change, QK_NORM in change]


def test_a_heat_map_needs_comparable_cells(template: RunSummary) -> None:
    grid = itertools.product((0.001, 0.002, 0.004), (0.1, 0.2, 0.3))
    cells: list[dict[str, Any]] = [{LR: lr, DECAY: decay} for lr, decay in grid]
    assert chart_changes(template, cells[1:]).plot.is_heat_map
    cells[0][BETA2] = 0.99
    assert not chart_changes(template, cells).plot.is_heat_map


def test_a_search_gets_a_scatter_panel_per_setting(template: RunSummary) -> None:
    rng = random.Random(0)
    trials = [{LR: 10 ** rng.uniform(-4, -1), DECAY: rng.random(), QK_NORM: index < 5} for index in range(10)]
    chart = chart_changes(template, trials)
    assert set(chart.panels) == {LR, DECAY, QK_NORM}
    assert set(chart.symbols) == {"○", "×"}
    for series in (*chart.series, *chart_changes(template, trials, x=DECAY).series):
        assert len(series.curve.x) == len(trials)
        assert not series.layer.is_joined
    scales = {key: axes.get_xscale() for key, axes in zip(chart.panels, render_figure(chart).axes, strict=True)}
    assert scales == {LR: "log", DECAY: "linear", QK_NORM: "linear"}

    labels = [label for _, label in chart_changes(template, trials, x="tokens").legend]
    assert any(f"lr={trials[1][LR]:.4g}" in label.split() for label in labels)
