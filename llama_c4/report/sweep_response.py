"""Losses over what was swept: the response to one setting as a line chart, to two as a shaded table.

A measurement that is missing is shown as such: a × at the top of the chart, a dash in the table.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

from llama_c4.metrics import formatting
from llama_c4.report.markup import NOTHING, Markup, element, together
from llama_c4.report.plotting.palette import NUM_HUES, stroke
from llama_c4.report.plotting.spec import LAYOUTS, Layout
from llama_c4.report.run_details import look_key, scrolling
from llama_c4.stats.optimum_fit import Valley, response
from llama_c4.stats.seed_variance import moderated

DARKEST_PERCENT = 60
"""Of colour in the cell of the least loss."""


@dataclass(frozen=True, kw_only=True)
class SweepPoint:
    """One point of a sweep.

    Attributes:
        recipe: Key → value of what varies.
        loss: Nats per target, the mean over seeds; None where there is none.
        losses: Seed → its loss.
        reach: The true mean lies within loss ± reach in 95% of studies; None where nothing says it.
        reason: Why there is none.
    """

    recipe: Mapping[str, Any]
    loss: float | None
    losses: Mapping[Any, float] = field(default_factory=dict)
    reach: float | None = None
    reason: str = ""


def varying(points: Sequence[SweepPoint]) -> list[str]:
    """Keys that have more than one value, in the order of the recipe."""
    keys = points[0].recipe if points else ()
    return [key for key in keys if len({formatting.setting(point.recipe[key]) for point in points}) > 1]


# --- one setting ------------------------------------------------------------------------------------------------------


def response_chart(points: Sequence[SweepPoint], key: str, *, title: str) -> Markup:
    """Loss over a numeric setting on a log axis, a line for each combination of the others, and where its optimum lies
    if a valley can be fitted.

    Empty where it has fewer than two values above zero.
    """
    points = [p for p in points if isinstance(p.recipe.get(key), (int, float)) and p.recipe[key] > 0]
    if len({p.recipe[key] for p in points}) < 2 or not any(p.loss is not None for p in points):
        return NOTHING
    series: dict[str, list[SweepPoint]] = {}
    others = [other for other in varying(points) if other != key]
    for point in sorted(points, key=lambda p: p.recipe[key]):
        name = " ".join(f"{other}={formatting.setting(point.recipe[other])}" for other in others)
        series.setdefault(name, []).append(point)
    valleys = _valleys(list(series.values()), key)
    drawn = [
        element(f"div.{layout.name}", _chart(list(series.values()), valleys, key, layout, title)) for layout in LAYOUTS
    ]
    names = [element("li", together(look_key(i), element("span", name))) for i, name in enumerate(series)]
    legend = element("ul.legend", names) if len(series) > 1 else NOTHING
    has_bars = any(p.reach for p in points)
    caption = "Final loss over the whole validation split" + (
        ", mean over seeds; bars: its 95% interval. " if has_bars else ". "
    )
    caption += "× at the top: no loss, see the ranking. " if any(p.loss is None for p in points) else ""
    caption += "At the bottom: the fitted optimum with its 95% interval." if any(valleys) else ""
    return element("figure", element("h3", title), drawn, legend, element("figcaption", caption))


def _valleys(series: Sequence[Sequence[SweepPoint]], key: str) -> list[Valley | None]:
    """That of each line, judged by the noise of all."""
    noise = moderated({str(at): point.losses for at, point in enumerate(chain.from_iterable(series))})
    lost: Mapping[Any, float] = {None: math.nan}
    cells = [{p.recipe[key]: p.losses if p.loss is not None else lost for p in points} for points in series]
    found = [response(own, noise) if noise else None for own in cells]
    return [None if one is None else one.valley for one in found]


def _chart(
    series: Sequence[Sequence[SweepPoint]], valleys: Sequence[Valley | None], key: str, layout: Layout, title: str
) -> Markup:
    from llama_c4.report.plotting.render import svg_of  # matplotlib takes a second, which only a report should pay

    titles: dict[str, str] = {}

    def draw(axes: Any, colours: Mapping[str, str]) -> None:
        axes.set_xscale("log")
        for index, points in enumerate(series):
            look = stroke(index)
            colour = colours[look.colour]
            losses = [math.nan if point.loss is None else point.loss for point in points]
            dashes = (0, look.dashes) if look.dashes else "-"
            axes.plot([point.recipe[key] for point in points], losses, color=colour, linestyle=dashes)
            for point in points:
                x, gid = point.recipe[key], f"point-{len(titles)}"
                if point.loss is None:
                    titles[gid] = formatting.printable(point.reason)
                    mark = {"transform": axes.get_xaxis_transform(), "markersize": 8, "markeredgewidth": 2}
                    axes.plot(x, 0.97 - 0.05 * (index % NUM_HUES), "x", color=colour, gid=gid, **mark)
                    continue
                titles[gid] = f"{x:g}: {point.loss:.6f}"
                axes.plot(x, point.loss, look.marker, color=colour, markersize=7, gid=gid)
                if point.reach:
                    axes.vlines(x, point.loss - point.reach, point.loss + point.reach, color=colour)
            if valley := valleys[index]:
                low, high = valley.interval
                ends = [points[0].recipe[key] if low is None else low, points[-1].recipe[key] if high is None else high]
                height, gid = 0.03 + 0.05 * (index % NUM_HUES), f"point-{len(titles)}"
                titles[gid] = f"optimum {valley.optimum:.3g}, 95% CI [{ends[0]:.3g}, {ends[1]:.3g}]"
                place = {"transform": axes.get_xaxis_transform(), "color": colour}
                axes.plot(ends, [height, height], linewidth=2, **place)
                axes.plot(valley.optimum, height, "D", markersize=7, gid=gid, **place)
        shown = _apart(sorted({float(point.recipe[key]) for points in series for point in points}), layout)
        axes.set_xticks(shown, [formatting.tick(value) for value in shown])
        axes.set_xticks([], minor=True)
        axes.set(xlabel=key, ylabel="nats per target")

    return svg_of(re.sub(r"[^\w.-]+", "-", title), draw, layout, titles=titles)


def _apart(values: Sequence[float], layout: Layout) -> list[float]:
    """Values of a log axis whose labels do not touch the one before."""
    shown: list[float] = []
    free = -math.inf
    for value in values:
        place = 0.75 * layout.width * math.log(value / values[0]) / math.log(values[-1] / values[0])
        half = 0.33 * layout.font * len(formatting.tick(value))
        if place - half > free:
            shown.append(value)
            free = place + half + 4
    return shown


# --- two settings -----------------------------------------------------------------------------------------------------


def heat_map(points: Sequence[SweepPoint], *, title: str) -> Markup:
    """Loss over the two settings that vary first, darker where it is lower; of further ones the best counts.

    Empty where fewer than two vary.
    """
    keys = varying(points)
    finite = [p.loss for p in points if p.loss is not None]
    if len(keys) < 2 or not finite:
        return NOTHING
    down, across = keys[:2]
    rows, columns = _values(points, down), _values(points, across)
    best_of: dict[tuple[str, str], SweepPoint] = {}
    for point in points:
        cell = (formatting.setting(point.recipe[down]), formatting.setting(point.recipe[across]))
        best_of[cell] = min(best_of.get(cell, point), point, key=lambda p: math.inf if p.loss is None else p.loss)
    head = element("tr", element("th", f"{down} ↓  {across} →"), [element("th", column) for column in columns])
    cells = [
        element(
            "tr",
            element("th", row),
            [_cell(best_of.get((row, column)), min(finite), max(finite)) for column in columns],
        )
        for row in rows
    ]
    rest = f" Best over {', '.join(keys[2:])}." if keys[2:] else ""
    caption = f"Final loss over the whole validation split, nats per target; the darker the lower.{rest}"
    table = scrolling(element("thead", head), element("tbody", cells))
    return element("figure", element("h3", title), table, element("figcaption", caption))


def _values(points: Sequence[SweepPoint], key: str) -> list[str]:
    """The values of a setting: numbers in their order, others as they come."""
    found = [p.recipe[key] for p in points]
    if all(isinstance(value, (int, float)) for value in found):
        found = sorted(found)
    return list(dict.fromkeys(formatting.setting(value) for value in found))


def _cell(point: SweepPoint | None, best: float, worst: float) -> Markup:
    if point is None or point.loss is None:
        return element(
            "td.cell",
            formatting.MISSING,
            attributes={"title": formatting.printable(point.reason if point else "not run")},
        )
    share = 1.0 if worst == best else (worst - point.loss) / (worst - best)
    shade = f"background: color-mix(in srgb, var(--s0) {DARKEST_PERCENT * share:.0f}%, transparent)"
    tag = "td.cell best" if point.loss == best else "td.cell"
    return element(tag, formatting.loss(point.loss), attributes={"style": shade})
