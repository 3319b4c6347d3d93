"""Plot the losses of a sweep: a line chart for one setting, and a heat map for two.

A missing loss appears as a × at the top of the chart and as a dash in the heat map.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any

from llama_c4.config.formatting import MISSING_VALUE_TEXT, format_loss, format_setting, format_tick
from llama_c4.studies.report.markup import (
    EMPTY_MARKUP,
    Markup,
    element,
    render_figure,
    render_scrolling_table,
)
from llama_c4.studies.report.plotting.palette import NUM_HUES, get_line_style
from llama_c4.studies.report.plotting.spec import Layout
from llama_c4.studies.stats.optimum_fit import FittedMinimum, fit_optimum
from llama_c4.studies.stats.seed_variance import estimate_moderated_variance

DARKEST_PERCENT = 60
"""Colour intensity of the heat map cell with the lowest loss."""


@dataclass(frozen=True, kw_only=True)
class SweepPoint:
    """One recipe of a sweep, with its losses across seeds.

    Attributes:
        recipe: Swept key → value.
        loss: Mean across seeds, in nats per token; None if missing.
        losses: Seed → loss.
        half_width: Half-width of the mean's 95% confidence interval; None if unknown.
        reason: Why the loss is missing.
    """

    recipe: Mapping[str, Any]
    loss: float | None
    losses: Mapping[Any, float] = field(default_factory=dict)
    half_width: float | None = None
    reason: str = ""


def find_swept_keys(points: Sequence[SweepPoint]) -> list[str]:
    """List the keys that have more than one value, in the order of `SweepPoint.recipe`."""
    keys = points[0].recipe if points else ()
    return [key for key in keys if len({format_setting(point.recipe[key]) for point in points}) > 1]


# --- one setting ------------------------------------------------------------------------------------------------------


def render_response_chart(points: Sequence[SweepPoint], key: str, *, title: str) -> Markup:
    """Plot the loss against a numeric setting on a log axis, with one line per combination of the other settings.

    Fitted optima are marked. The result is empty if the setting has fewer than two positive values.
    """
    points = [p for p in points if isinstance(p.recipe.get(key), (int, float)) and p.recipe[key] > 0]
    if len({p.recipe[key] for p in points}) < 2 or not any(p.loss is not None for p in points):
        return EMPTY_MARKUP
    series: dict[str, list[SweepPoint]] = {}
    other_keys = [other for other in find_swept_keys(points) if other != key]
    for point in sorted(points, key=lambda p: p.recipe[key]):
        name = " ".join(f"{other}={format_setting(point.recipe[other])}" for other in other_keys)
        series.setdefault(name, []).append(point)
    minima = _fit_minima(list(series.values()), key)
    has_bars = any(p.half_width for p in points)
    caption = "Final loss on the full validation split" + (", mean across seeds; bars: 95% CI. " if has_bars else ". ")
    caption += "× at the top: no loss, see the ranking. " if any(p.loss is None for p in points) else ""
    caption += "At the bottom: the fitted optimum with its 95% CI." if any(minima) else ""
    draw = partial(_draw_chart, list(series.values()), minima, key, title)
    return render_figure(title, draw, enumerate(series) if len(series) > 1 else (), caption)


def _fit_minima(series: Sequence[Sequence[SweepPoint]], key: str) -> list[FittedMinimum | None]:
    """Fit the minimum of each line, using the seed variance estimated from all lines."""
    seed_variance = estimate_moderated_variance(
        {str(index): point.losses for index, point in enumerate(chain.from_iterable(series))}
    )
    diverged: Mapping[Any, float] = {None: math.nan}
    losses_by_line = [
        {p.recipe[key]: p.losses if p.loss is not None else diverged for p in points} for points in series
    ]
    fits = [fit_optimum(losses, seed_variance) if seed_variance else None for losses in losses_by_line]
    return [None if fit is None else fit.minimum for fit in fits]


def _draw_chart(
    series: Sequence[Sequence[SweepPoint]], minima: Sequence[FittedMinimum | None], key: str, title: str, layout: Layout
) -> Markup:
    from llama_c4.studies.report.plotting.render import render_custom_svg  # imports matplotlib, which takes a second

    tooltips: dict[str, str] = {}

    def draw(axes: Any, colours: Mapping[str, str]) -> None:
        axes.set_xscale("log")
        for index, points in enumerate(series):
            style = get_line_style(index)
            colour = colours[style.colour]
            losses = [math.nan if point.loss is None else point.loss for point in points]
            axes.plot([point.recipe[key] for point in points], losses, color=colour, linestyle=style.linestyle)
            for point in points:
                x, gid = point.recipe[key], f"point-{len(tooltips)}"
                if point.loss is None:
                    tooltips[gid] = point.reason
                    mark = {"transform": axes.get_xaxis_transform(), "markersize": 8, "markeredgewidth": 2}
                    axes.plot(x, 0.97 - 0.05 * (index % NUM_HUES), "x", color=colour, gid=gid, **mark)
                    continue
                tooltips[gid] = f"{x:g}: {point.loss:.6f}"
                axes.plot(x, point.loss, style.marker, color=colour, markersize=7, gid=gid)
                if point.half_width:
                    axes.vlines(x, point.loss - point.half_width, point.loss + point.half_width, color=colour)
            if minimum := minima[index]:
                low, high = minimum.interval
                bounds = [
                    points[0].recipe[key] if low is None else low,
                    points[-1].recipe[key] if high is None else high,
                ]
                height, gid = 0.03 + 0.05 * (index % NUM_HUES), f"point-{len(tooltips)}"
                tooltips[gid] = f"optimum {minimum.optimum:.3g}, 95% CI [{bounds[0]:.3g}, {bounds[1]:.3g}]"
                plot_args = {"transform": axes.get_xaxis_transform(), "color": colour}
                axes.plot(bounds, [height, height], linewidth=2, **plot_args)
                axes.plot(minimum.optimum, height, "D", markersize=7, gid=gid, **plot_args)
        ticks = _select_ticks(sorted({float(point.recipe[key]) for points in series for point in points}), layout)
        axes.set_xticks(ticks, [format_tick(value) for value in ticks])
        axes.set_xticks([], minor=True)
        axes.set(xlabel=key, ylabel="nats per token")

    return render_custom_svg(re.sub(r"[^\w.-]+", "-", title), draw, layout, titles=tooltips)


def _select_ticks(values: Sequence[float], layout: Layout) -> list[float]:
    """Select ticks for a log axis so that their labels do not overlap."""
    ticks: list[float] = []
    next_free_position = -math.inf
    for value in values:
        position = 0.75 * layout.width * math.log(value / values[0]) / math.log(values[-1] / values[0])
        half_width = 0.33 * layout.font * len(format_tick(value))
        if position - half_width > next_free_position:
            ticks.append(value)
            next_free_position = position + half_width + 4
    return ticks


# --- two settings -----------------------------------------------------------------------------------------------------


def render_heat_map(points: Sequence[SweepPoint], *, title: str) -> Markup:
    """Render the loss over the first two swept settings, minimized over any others. Darker cells have lower losses.

    The result is empty if fewer than two settings vary.
    """
    keys = find_swept_keys(points)
    finite = [p.loss for p in points if p.loss is not None]
    if len(keys) < 2 or not finite:
        return EMPTY_MARKUP
    row_key, column_key = keys[:2]
    rows, columns = _list_values(points, row_key), _list_values(points, column_key)
    best_by_cell: dict[tuple[str, str], SweepPoint] = {}
    for point in points:
        cell = (format_setting(point.recipe[row_key]), format_setting(point.recipe[column_key]))
        best_by_cell[cell] = min(
            best_by_cell.get(cell, point), point, key=lambda p: math.inf if p.loss is None else p.loss
        )
    head = element("tr", element("th", f"{row_key} ↓  {column_key} →"), [element("th", column) for column in columns])
    cells = [
        element(
            "tr",
            element("th", row),
            [_render_cell(best_by_cell.get((row, column)), min(finite), max(finite)) for column in columns],
        )
        for row in rows
    ]
    rest = f" Best over {', '.join(keys[2:])}." if keys[2:] else ""
    caption = f"Final loss on the full validation split, in nats per token; darker is lower.{rest}"
    table = render_scrolling_table(element("thead", head), element("tbody", cells))
    return element("figure", element("h3", title), table, element("figcaption", caption))


def _list_values(points: Sequence[SweepPoint], key: str) -> list[str]:
    """List a setting's distinct formatted values: sorted if numeric, otherwise in order of appearance."""
    values = [p.recipe[key] for p in points]
    if all(isinstance(value, (int, float)) for value in values):
        values = sorted(values)
    return list(dict.fromkeys(format_setting(value) for value in values))


def _render_cell(point: SweepPoint | None, best: float, worst: float) -> Markup:
    if point is None or point.loss is None:
        return element(
            "td.cell",
            MISSING_VALUE_TEXT,
            attributes={"title": point.reason if point else "not run"},
        )
    intensity = 1.0 if worst == best else (worst - point.loss) / (worst - best)
    shade = f"background: color-mix(in srgb, var(--s0) {DARKEST_PERCENT * intensity:.0f}%, transparent)"
    tag = "td.cell best" if point.loss == best else "td.cell"
    return element(tag, format_loss(point.loss), attributes={"style": shade})
