"""The legend at the foot of a figure that is a file of its own."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from llama_c4.report.plotting.axes import SPREAD_ALPHA
from llama_c4.report.plotting.grouping import Line
from llama_c4.report.plotting.palette import LIGHT, stroke
from llama_c4.report.plotting.spec import POINTS_PER_INCH, Layout, Plot
from llama_c4.results.labels import elided


def legend_texts(plot: Plot, lines: Sequence[Line]) -> list[str]:
    """What a legend says of runs and quantities, in the order of `Plot.keys`."""
    return [name for _, name in plot.keys(lines)] or [title_of(lines)]


def title_of(lines: Sequence[Line]) -> str:
    """The one line of a figure: its run, or how many seeds it is the mean of."""
    runs = lines[0].runs
    return runs[0].name if len(runs) == 1 else f"mean of {len(runs)} seeds"


def add_legend(figure: Figure, plot: Plot, lines: Sequence[Line], layout: Layout, texts: Sequence[str]) -> float:
    """Put the names of lines or quantities at the foot, in a figure made higher by as much; returns the height in
    points.

    Args:
        texts: Those of `legend_texts`, as this figure can show them.
    """
    letters = int(1.65 * layout.width / layout.font)  # as many fit beside one handle; half of them beside two
    scale = layout.scale
    looks = [stroke(index) for index, _ in plot.keys(lines) or [(0, "")]]
    handles: list[Any] = [
        Line2D([], [], color=LIGHT[look.colour], marker=look.marker, linestyle=(0, look.dashes) if look.dashes else "-")
        for look in looks
    ]
    for handle in handles:
        handle.set(markersize=6 * scale, linewidth=1.5 * scale)
    labels = [elided(text, letters) for text in texts]
    for layer in plot.markers(lines):
        handles.append(Line2D([], [], color=LIGHT["muted"], marker=looks[0].marker, linestyle="none"))
        handles[-1].set(markersize=layer.marker_size * scale, alpha=layer.alpha)
        labels.append(layer.marked)
    for marker, meaning in plot.marks(lines):
        handles.append(Line2D([], [], color=LIGHT["ink"], marker=marker, markersize=8 * scale, linestyle="none"))
        labels.append(meaning)
    if spread := plot.spread(lines):
        handles.append(Patch(color=LIGHT["muted"], alpha=SPREAD_ALPHA, linewidth=0))
        labels.append(spread)
    columns = 2 if max(map(len, labels)) <= letters // 2 else 1
    legend = figure.legend(handles, labels, loc="lower center", ncols=columns, fontsize="small", frameon=False)
    for text in legend.get_texts():
        text.set_parse_math(False)  # a name may hold dollar signs
    height = 1.28 * layout.font * math.ceil(len(labels) / columns) + layout.font
    figure.set_figheight(figure.get_figheight() + height / POINTS_PER_INCH)
    return height
