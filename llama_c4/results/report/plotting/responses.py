"""Fill a chart with final values against a setting: means across seeds, their intervals and the fitted optimum."""

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean, median

import numpy as np

from llama_c4.results.comparability.scales import group_ranked_runs
from llama_c4.results.descriptions import format_list
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.report.plotting.chart import Chart, Series, list_runs
from llama_c4.results.report.plotting.curves import Band, Curve
from llama_c4.results.report.plotting.encoding import (
    SIZE_COLUMNS,
    Legend,
    Rows,
    find_varying_keys,
    format_column_value,
    get_level,
    group_by_level,
    is_number,
    order_levels,
)
from llama_c4.results.report.plotting.palette import NUM_HUES, LineStyle, get_line_style
from llama_c4.results.report.plotting.spec import Layer
from llama_c4.results.rounding import is_long
from llama_c4.results.runs.final_losses import Recipe, get_final_loss, split_by_recipe
from llama_c4.results.runs.run_summary import RunSummary
from llama_c4.results.stats.optimum_fit import choose_scale, fit_optimum

MIN_LOG_RATIO_WITH_ZERO = 20
"""From this ratio of a grid's positive values on, a linear x axis would draw the smallest on top of a zero."""
MAX_SCATTER_TICKS = 6
"""A scatter plot with more values than this gets round ticks instead of the tested values."""
OTHER_STYLE = LineStyle("muted", ".", ())


def get_final_value(run: RunSummary, layer: Layer) -> float | None:
    """Return a metric at the end of a run's budget: NaN if it diverged, and None if it has not got there."""
    if run.is_diverged or (layer.kind, layer.field) == ("final_validation", "loss"):
        return get_final_loss(run)
    values = [record[layer.field] for record in run.get_records(layer.kind) if record.get(layer.field) is not None]
    return values[-1] if values and run.result.get("status") == "finished" else None


def add_responses(chart: Chart, runs: Sequence[RunSummary], rows: Rows) -> Chart:
    """Fill each of the chart's empty series with one point per value of x. `runs` includes those that are not shown."""
    plot = chart.plot
    chart, positions = _add_x_axis(chart, rows)
    is_numeric = all(map(is_number, positions))
    is_numeric_setting = is_numeric and plot.x != "parameters"
    is_ordered = is_numeric or plot.x in SIZE_COLUMNS  # other names have no order
    layer = replace(plot.layers[0], marker_size=8, is_joined=is_ordered)

    # As in `report`, the losses of one ranking share their variance. Other metrics have no such rule.
    groups = group_ranked_runs(runs) if layer.field.endswith("loss") else []
    half_widths = {}
    for group in groups:
        recipe_set = _build_recipe_set(group, layer)
        for run in group:
            num_seeds = len(recipe_set.losses[run.recipe])
            half_widths[run.path, num_seeds] = recipe_set.half_widths.get(run.recipe, math.nan)

    series = []
    for line in chart.series:
        points = {}
        for point_runs in group_by_level(line.runs, rows, [plot.x]):
            value = rows[point_runs[0].path][plot.x]
            points[positions[value]] = point_runs
        line = replace(line, layer=layer)
        series.append(_fill_response(line, plot.x, points, runs, rows, half_widths, has_optimum=is_numeric_setting))

    notes = list(chart.notes)
    if is_numeric_setting:
        varying: list[str] = []
        for line in series:
            finished_rows = [rows[run.path] for run in line.runs if not run.is_diverged]
            varying += find_varying_keys(finished_rows)
        tied = [key for key in dict.fromkeys(varying) if key != plot.x]
        if tied:
            notes.append(f"Changing together with {plot.x}: {format_list(tied)}.")

    legend = chart.legend
    if plot.x == "parameters" and not (plot.hue or plot.style) and len(series) > 1:
        series, legend = _highlight_promoted(series)
    return replace(chart, series=series, legend=legend, notes=notes)


def add_scatter(chart: Chart, rows: Rows) -> Chart:
    """Fill each of the chart's empty series with one point per recipe, without lines, intervals or fits."""
    plot = chart.plot
    chart, positions = _add_x_axis(chart, rows)
    layer = replace(plot.layers[0], marker_size=6, alpha=0.75)
    series = []
    for group in chart.series:
        points = []
        for recipe in _build_recipe_set(group.runs, layer).recipes:
            if recipe.losses:
                points.append((positions[rows[recipe.runs[0].path][plot.x]], fmean(recipe.losses.values())))
        x, y = np.array(sorted(points)).reshape(-1, 2).T
        best = None
        if layer.field.endswith("loss") and np.isfinite(y).sum() > 1:
            best = (float(x[np.nanargmin(y)]), float(np.nanmin(y)))
        series.append(replace(group, layer=layer, curve=Curve(x, y), best=best))
    chart = replace(chart, series=series)

    values = list(positions.values())
    has_round_ticks = len(values) > MAX_SCATTER_TICKS or any(map(is_long, values))
    if not has_round_ticks or not all(map(is_number, positions)):
        return chart
    # Values from a log-uniform distribution crowd the lower end of a linear axis.
    is_x_log = 0 < 8 * values[0] < values[-1] and median(values) < values[-1] / 3
    return replace(chart, x_ticks=None, is_x_log=is_x_log, is_x_near_one=False)


def _add_x_axis(chart: Chart, rows: Rows) -> tuple[Chart, dict[Hashable, float]]:
    """Choose the scale and the ticks of the x axis. Also return each value's position on it, in ascending order."""
    plot = chart.plot
    shown_rows = [rows[run.path] for run in list_runs(chart.series)]
    values = [value for (value,) in order_levels(shown_rows, [plot.x])]
    is_numeric = all(map(is_number, values))
    positions = {value: float(value if is_numeric else index) for index, value in enumerate(values)}

    is_x_near_one = is_numeric and _is_crowded_below_one(values)
    is_x_log = is_numeric and not is_x_near_one and _needs_log_axis(values)
    chart = replace(chart, is_x_log=is_x_log, is_x_near_one=is_x_near_one)
    ticks = {position: format_column_value(plot.x, value) for value, position in positions.items()}
    if is_numeric:
        ticks = {position: label.removesuffix(".0") for position, label in ticks.items()}
    return replace(chart, x_ticks=ticks), positions


def _build_recipe_set(runs: Sequence[RunSummary], layer: Layer) -> RecipeSet:
    recipes = []
    for recipe, seeds in split_by_recipe(runs).items():
        recipes.append(Recipe.from_runs(recipe, seeds, lambda run: get_final_value(run, layer)))
    return RecipeSet(recipes)


def _fill_response(
    line: Series,
    x_key: str,
    points: Mapping[float, Sequence[RunSummary]],
    runs: Sequence[RunSummary],
    rows: Rows,
    half_widths: Mapping[tuple[Path, int], float],
    *,
    has_optimum: bool,
) -> Series:
    """Give a line the mean final value of each point, its 95% CI and, for a loss, the best and the fitted optimum.

    Args:
        points: Position on the x axis → the seeds of one recipe.
        runs: All runs. The fit estimates the seed variance from those of its corpus and model size.
        half_widths: Run folder and number of seeds → half-width of the CI in `report`. Any other point has its own.
        has_optimum: Whether `x_key` is a setting whose optimum can be fitted.
    """
    layer = line.layer
    losses = {}  # x → seed → loss
    half_width = np.full(len(points), np.nan)
    for index, (x, point) in enumerate(points.items()):
        own = _build_recipe_set(point, layer)
        losses[x] = own.losses[point[0].recipe]
        if len(losses[x]) > 1:  # a figure may show each seed separately
            own_width = own.half_widths.get(point[0].recipe, math.nan)
            half_width[index] = half_widths.get((point[0].path, len(losses[x])), own_width)
    means = [np.mean(list(seeds.values())) for seeds in losses.values()]
    curve = Curve(np.array(list(losses)), np.array(means))
    band = Band.around(curve, half_width) if np.isfinite(half_width).any() else None
    line = replace(line, curve=curve, band=band)
    if not layer.field.endswith("loss") or not has_optimum or np.isfinite(curve.y).sum() < 2:
        return line

    best = int(np.nanargmin(curve.y))
    line = replace(line, best=(curve.x[best], curve.y[best]))
    scale = choose_scale(x_key, losses)
    keys = ("corpus", "parameters")
    levels = {get_level(rows[run.path], keys) for run in line.runs}
    alike = [run for run in runs if get_level(rows[run.path], keys) in levels]
    variance = _build_recipe_set(alike, layer).seed_variance
    fitted_losses = {x: seeds for x, seeds in losses.items() if x in scale}
    fit = fit_optimum(fitted_losses, variance, scale=scale)
    if fit and fit.minimum:
        low, high = fit.minimum.interval
        # An open end of the interval is drawn up to the end of the grid.
        left = curve.x[0] if low is None else low
        right = curve.x[-1] if high is None else high
        line = replace(line, optimum=(fit.minimum.optimum, left, right))
    return line


def _is_crowded_below_one(values: Sequence[float]) -> bool:
    """Check whether log(1 - x) puts the closest of some ascending values twice as far apart as a linear axis does."""
    if len(values) < 3 or values[0] < 0 or values[-1] >= 1:
        return False
    linear_gaps = np.diff(values)
    log_gaps = np.diff(-np.log1p(np.negative(values)))
    return bool(log_gaps.min() / log_gaps.sum() > 2 * linear_gaps.min() / linear_gaps.sum())


def _needs_log_axis(values: Sequence[float]) -> bool:
    """Check whether ascending values of a setting, which may start at zero, are easier to read on a log axis."""
    if len(values) < 2 or values[0] < 0:
        return False
    if values[0] == 0:
        return values[-1] >= MIN_LOG_RATIO_WITH_ZERO * values[1]
    return values[-1] >= 3 * values[0]


def _highlight_promoted(series: Sequence[Series]) -> tuple[list[Series], Legend]:
    """Colour the recipes that reached the largest sizes, and draw the many others of a campaign in grey."""
    # The largest size comes first, and then the lowest loss at that size.
    ranked = sorted(series, key=lambda item: (-item.curve.x[-1], np.nan_to_num(item.curve.y[-1], nan=math.inf)))
    smallest_size = min(item.curve.x[0] for item in series)
    promoted = [item for item in ranked if item.curve.x[-1] > smallest_size]
    highlighted = (promoted or ranked)[:NUM_HUES]

    coloured: list[Series] = []
    others = []
    for item in series:
        if item in highlighted:
            coloured.append(replace(item, style=get_line_style(len(coloured))))
        else:
            others.append(replace(item, style=OTHER_STYLE))
    legend = [(item.style, item.label) for item in coloured]
    if others:
        legend.append((OTHER_STYLE, "other recipes"))
    return [*others, *coloured], legend
