"""The figures of a study: the gain against model size and token budget, and how each searched setting was tuned."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from llama_c4.config.formatting import format_compact
from llama_c4.launch.tune.arm_settings import describe_tuned
from llama_c4.launch.tune.results import ArmResult, TuningResults
from llama_c4.launch.tune.tables import Names, name_budget
from llama_c4.launch.tune.view import describe_hidden_arms
from llama_c4.studies.descriptions import format_confidence
from llama_c4.studies.report.plotting.axis_names import name_setting
from llama_c4.studies.report.plotting.chart import OTHER_STYLE, Chart, Series
from llama_c4.studies.report.plotting.curves import Band, Curve
from llama_c4.studies.report.plotting.encoding import Legend
from llama_c4.studies.report.plotting.notes import describe_omissions
from llama_c4.studies.report.plotting.palette import (
    DASHES,
    MARKERS,
    LineStyle,
    get_line_style,
    get_ordered_style,
)
from llama_c4.studies.report.plotting.spec import Layer, Plot

_POINTS = Layer("", "", marker_size=8, width=1.8, alpha=1.0, is_joined=True)
_LINE_OFFSET = 1.025
"""The factor between the x positions of two lines, so that their intervals do not hide each other."""


class _Point(NamedTuple):
    """A row's value, and the ends of its interval; NaN if it has none."""

    row: ArmResult
    value: float
    low: float = math.nan
    high: float = math.nan


def build_tuning_charts(results: TuningResults, names: Names) -> list[Chart]:
    """Build the figures that have data, the most important first."""
    gains = []
    speedups = []
    for row in results.rows:
        if row.contrast:
            low, high = row.contrast.interval
            gains.append(_Point(row, -row.contrast.difference.mean, -high, -low))
        if row.speedup and row.speedup.ratio:
            speedups.append(_Point(row, row.speedup.ratio, row.speedup.low or math.nan, row.speedup.high or math.nan))

    reference = names[results.reference]
    level = format_confidence([row.contrast for row in results.rows if row.contrast])
    intervals = f"approximate, pointwise {level} CIs"
    caption = f"Loss of {reference} minus each arm's, on new seeds, with {intervals}. Above zero, the arm is better."
    gain = Plot("gain", f"Gain over {reference}", f"loss reduction (nats, {level} CI)", caption, ())
    caption = f"The tokens that {reference} needs for an arm's loss, divided by the arm's, with {intervals}."
    speedup = Plot("speedup", f"Speedup over {reference}", f"speedup in tokens ({level} CI)", caption, ())
    compared = [row for row in results.rows if row.arm != results.reference]
    with_loss = [row for row in compared if row.loss is not None]
    without_loss = [row for row in compared if row.loss is None]
    gain_notes = _describe_missing(results, names, without_loss, gains, "no result")
    gain_notes += _describe_missing(results, names, with_loss, gains, f"no comparison with {reference}")
    gain_notes += _describe_limits(results, names)
    speedup_notes = _describe_missing(results, names, compared, speedups, "no estimate")
    speedup_notes += _describe_limits(results, names)
    charts = [
        _add_reference(_chart_by_size(gain, results, names, gains, gain_notes), 0.0, reference),
        _add_reference(_chart_by_size(speedup, results, names, speedups, speedup_notes), 1.0, reference),
    ]
    if len({name_budget(results, point.row.stage) for point in gains}) > 1:
        by_budget = replace(gain, name="gain-budget", title=f"Gain over {reference} against the token budget")
        charts.insert(0, _add_reference(_chart_by_budget(by_budget, results, names, gains, gain_notes), 0.0, reference))
    for key in results.tuning.search.keys:
        name = name_setting(key)
        optima = []
        for row in results.rows:
            if row.search and key in row.search.optimum:
                optima.append(_Point(row, row.search.optimum[key]))
        caption = "Interpolated between the best tuning run and its neighbors or, if not bracketed, that run's value."
        plot = Plot(f"optimum-{key}", f"Best {name} against model size", f"best {name}", caption, (), log=True)
        notes = _describe_missing(results, names, results.rows, optima, "no estimate")
        charts += [_chart_losses(results, names, key), _chart_by_size(plot, results, names, optima, notes)]
    return [chart for chart in charts if chart.series]


def _describe_limits(results: TuningResults, names: Names) -> list[str]:
    """State what was tuned, which points may move because an optimum is not bracketed, and which arms are hidden."""
    labels = {arm: names[arm] for arm in results.arms}
    notes = [f"Tuned: {describe_tuned(results.study, labels)}."]
    unbracketed = [name_row(results, names, row) for row in results.rows if row.runs and not row.is_bracketed]
    if unbracketed:
        notes.append(f"Not bracketed, so more tuning may lower the loss: {'; '.join(unbracketed)}.")
    return [*notes, *describe_hidden_arms(results)]


def _add_budget(label: str, results: TuningResults, stage: str) -> str:
    budget = name_budget(results, stage)
    return f"{label}, {budget}" if budget else label


def name_row(results: TuningResults, names: Names, row: ArmResult) -> str:
    """Name an arm at a stage, as in `muon at 20M parameters and 4× tokens`."""
    size = format_compact(results.tuning.stages[row.stage].parameters)
    name = f"{names[row.arm]} at {size} parameters"
    budget = name_budget(results, row.stage)
    return f"{name} and {budget}" if budget else name


def assign_line_styles(
    names: Names, rows: Sequence[ArmResult], variants: Mapping[str, str]
) -> tuple[list[LineStyle], Legend]:
    """Return each row's style, and the legend. An arm has the same colour in all figures and views.

    Args:
        variants: Stage → the label that dashes and markers follow, such as its size.
    """
    arm_styles = {arm: get_line_style(index) for index, arm in enumerate(names)}
    arms = list(dict.fromkeys(row.arm for row in rows))
    labels = list(dict.fromkeys(variants[row.stage] for row in rows))
    if len(labels) < 2:
        return [arm_styles[row.arm] for row in rows], [(arm_styles[arm], names[arm]) for arm in arms]
    colours = {arm_styles[arm].colour for arm in arms}
    if len(colours) < len(arms):  # colours repeat, so the legend needs an entry per line
        lines = [f"{names[row.arm]}, {variants[row.stage]}" for row in rows]
        line_styles = {line: get_line_style(index) for index, line in enumerate(dict.fromkeys(lines))}
        return [line_styles[line] for line in lines], [(style, line) for line, style in line_styles.items()]
    patterns = {
        label: LineStyle("ink", MARKERS[index % len(MARKERS)], DASHES[index % len(DASHES)])
        for index, label in enumerate(labels)
    }
    styles = [replace(patterns[variants[row.stage]], colour=arm_styles[row.arm].colour) for row in rows]
    legend = [(replace(arm_styles[arm], marker=""), names[arm]) for arm in arms]
    legend += [(pattern, label) for label, pattern in patterns.items()]
    return styles, legend


def apply_arm_colours(chart: Chart, results: TuningResults) -> Chart:
    """If each colour of a chart stands for one arm, use the colours of the study's other figures."""
    arm_colours = {arm: get_line_style(index).colour for index, arm in enumerate(results.tuning.definition.arms)}
    pairs = set()
    for series in chart.series:
        pairs |= {(series.style.colour, run.study_role.arm) for run in series.runs if run.study_role is not None}
    colours = {old: arm_colours[arm] for old, arm in pairs if arm in arm_colours}
    is_one_to_one = len(set(colours.values())) == len(pairs) == len({series.style.colour for series in chart.series})
    if not is_one_to_one:
        return chart

    def recolour(style: LineStyle) -> LineStyle:
        return replace(style, colour=colours.get(style.colour, style.colour))

    lines = [replace(series, style=recolour(series.style)) for series in chart.series]
    return replace(chart, series=lines, legend=[(recolour(style), label) for style, label in chart.legend])


def _describe_missing(
    results: TuningResults, names: Names, rows: Sequence[ArmResult], points: Sequence[_Point], reason: str
) -> list[str]:
    drawn = {(point.row.stage, point.row.arm) for point in points}
    missing = [row for row in rows if (row.stage, row.arm) not in drawn]
    return describe_omissions((reason, name_row(results, names, row)) for row in missing)


def _describe_sizes(results: TuningResults, names: Names, points: Sequence[_Point]) -> list[str]:
    """State by how much the arms' models differ from the sizes in a figure, which are the baseline's."""
    rows = [point.row for point in points]
    stages = {row.stage for row in rows}
    reference_rows = [row for row in results.rows if row.arm == results.reference and row.stage in stages]
    excesses: dict[str, list[float]] = {}
    for row in (*reference_rows, *rows):
        size = results.tuning.stages[row.stage].parameters
        if row.parameters is not None and row.parameters != size:
            excesses.setdefault(row.arm, []).append(row.parameters / size - 1)
    differences = []
    for arm, values in excesses.items():
        ends = dict.fromkeys(f"{100 * value:+.3g}%" for value in (min(values), max(values)))
        differences.append(f"{names[arm]} {' to '.join(ends)}")
    if not differences:
        return []
    return [f"Parameters relative to {names[results.tuning.baseline]}: {', '.join(differences)}."]


def _chart_by_size(
    plot: Plot, results: TuningResults, names: Names, points: Sequence[_Point], notes: Sequence[str]
) -> Chart:
    """Chart values against the size, with a line per arm and token budget."""
    sizes = {name: stage.parameters for name, stage in results.stages.items()}
    budgets = {name: name_budget(results, name) or "1× tokens" for name in sizes}
    chart = _chart_points(replace(plot, x="parameters"), names, points, positions=sizes, variants=budgets)
    return replace(chart, notes=[*notes, *_describe_sizes(results, names, points)])


def _chart_by_budget(
    plot: Plot, results: TuningResults, names: Names, points: Sequence[_Point], notes: Sequence[str]
) -> Chart:
    """Chart values against the token budget, in the unit of the study's settings, with a line per arm and size."""
    stages = results.stages
    ratios = {}
    for name in stages:
        training = results.study.templates[name, results.tuning.baseline].start.training
        if training.tokens_per_parameter is not None:
            ratios[name] = training.tokens_per_parameter
    budgets: Mapping[str, float] = ratios
    key = "training.tokens_per_parameter"
    if len(ratios) < len(stages):
        budgets = {name: stage.tokens for name, stage in stages.items()}
        key = "training.total_tokens"
    sizes = {name: f"{format_compact(stage.parameters)} parameters" for name, stage in stages.items()}
    points = sorted(points, key=lambda point: stages[point.row.stage].parameters)
    chart = _chart_points(replace(plot, x=key), names, points, positions=budgets, variants=sizes)
    return replace(chart, notes=[*notes, *_describe_sizes(results, names, points)])


def _chart_points(
    plot: Plot, names: Names, points: Sequence[_Point], *, positions: Mapping[str, float], variants: Mapping[str, str]
) -> Chart:
    """Chart values with a line per arm and variant. `positions` and `variants` map a stage to its x and its variant."""
    styles, legend = assign_line_styles(names, [point.row for point in points], variants)
    has_variants = len({variants[point.row.stage] for point in points}) > 1
    lines: dict[tuple[str, LineStyle], list[tuple[float, ...]]] = {}
    for (row, value, low, high), style in zip(points, styles, strict=True):
        label = f"{names[row.arm]}, {variants[row.stage]}" if has_variants else names[row.arm]
        lines.setdefault((label, style), []).append((positions[row.stage], value, low, high))
    series = []
    for index, ((label, style), line) in enumerate(lines.items()):
        x, y, lows, highs = np.array(sorted(line)).T
        band = None
        if np.isfinite(lows).any():
            x *= _LINE_OFFSET ** (index - (len(lines) - 1) / 2)
            band = Band(x, lows, highs)
        series.append(Series(label, style, _POINTS, Curve(x, y), band))
    ticks = {float(position): format_compact(position) for position in positions.values()}
    return Chart(plot, series, legend, name_setting(plot.x), is_x_log=True, x_ticks=ticks)


def _add_reference(chart: Chart, height: float, label: str) -> Chart:
    if not chart.series:
        return chart
    positions = sorted(chart.x_ticks or ())
    style = replace(OTHER_STYLE, marker="", dashes=(4, 3))
    curve = Curve(np.array([positions[0] / 1.5, positions[-1] * 1.5]), np.full(2, height))
    line = Series(label, style, Layer("", ""), curve)
    return replace(chart, series=[line, *chart.series], legend=[(style, label), *chart.legend])


def _chart_losses(results: TuningResults, names: Names, key: str) -> Chart:
    """Chart the tuning runs' losses against one setting, with a panel per arm and a line per stage."""
    stages = results.tuning.stages
    series = []
    legend = {}
    ticks: dict[float, str] = {}
    for row in results.rows:
        if row.search is None or row.search.best is None or key not in row.settings:
            continue
        best = row.search.best.settings
        points = []
        for run, loss in row.search.losses.items():
            is_on_axis = run.settings | {key: best[key]} == best
            if is_on_axis and loss is not None:
                points.append((run.settings[key], loss))
        curve = Curve(*np.array(sorted(points)).T)
        label = _add_budget(f"{format_compact(stages[row.stage].parameters)} parameters", results, row.stage)
        style = get_ordered_style(list(stages).index(row.stage), max(2, len(stages)))
        lowest = (best[key], float(curve.y.min()))
        series.append(Series(label, style, _POINTS, curve, panel=names[row.arm], best=lowest))
        legend[label] = (style, label)
        ticks |= {float(x): f"{x:.10g}" for x in curve.x}
    name = name_setting(key)
    caption = "Tuning runs, on one seed, with the other searched settings at their best values."
    plot = Plot(f"loss-{key}", f"Final loss against {name}", "final validation loss", caption, (), x=key)
    return Chart(plot, series, list(legend.values()), name, is_x_log=True, x_ticks=ticks)
