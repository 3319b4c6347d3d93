"""Draw the legend at the bottom of a standalone figure file."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from llama_c4.studies.report.plotting.axes import BAND_ALPHA
from llama_c4.studies.report.plotting.grouping import Line
from llama_c4.studies.report.plotting.palette import LIGHT_COLORS, get_line_style
from llama_c4.studies.report.plotting.spec import POINTS_PER_INCH, Layout, Plot
from llama_c4.studies.results.labels import elide_middle


def list_legend_labels(plot: Plot, lines: Sequence[Line]) -> list[str]:
    """List the labels of the runs or quantities, in the order of `Plot.list_legend_entries`."""
    return [name for _, name in plot.list_legend_entries(lines)] or [_label_single_line(lines)]


def _label_single_line(lines: Sequence[Line]) -> str:
    """Label a figure's only line with its run name or its number of seeds."""
    runs = lines[0].runs
    if len(runs) == 1:
        return runs[0].name
    return f"mean of {len(runs)} {'branches' if runs[0].is_branch else 'seeds'}"


def add_legend(figure: Figure, plot: Plot, lines: Sequence[Line], layout: Layout, texts: Sequence[str]) -> float:
    """Add the legend at the bottom, enlarge the figure to fit it, and return the added height in points.

    Args:
        figure: The figure to modify.
        plot: The figure's specification.
        lines: The plotted groups of runs.
        layout: Figure and font size.
        texts: The labels from `list_legend_labels`, escaped for the figure's fonts.
    """
    max_chars = int(1.65 * layout.width / layout.font)  # per label in a one-column legend
    scale = layout.scale
    styles = [get_line_style(index) for index, _ in plot.list_legend_entries(lines) or [(0, "")]]
    handles: list[Any] = [
        Line2D(
            [],
            [],
            color=LIGHT_COLORS[style.colour],
            marker=style.marker,
            linestyle=(0, style.dashes) if style.dashes else "-",
        )
        for style in styles
    ]
    for handle in handles:
        handle.set(markersize=6 * scale, linewidth=1.5 * scale)
    labels = [elide_middle(text, max_chars) for text in texts]
    for layer in plot.list_marker_layers(lines):
        handles.append(Line2D([], [], color=LIGHT_COLORS["muted"], marker=styles[0].marker, linestyle="none"))
        handles[-1].set(markersize=layer.marker_size * scale, alpha=layer.alpha)
        labels.append(layer.marker_label)
    for marker, meaning in plot.list_undrawable_marks(lines):
        handles.append(Line2D([], [], color=LIGHT_COLORS["ink"], marker=marker, markersize=8 * scale, linestyle="none"))
        labels.append(meaning)
    if band_description := plot.describe_bands(lines):
        handles.append(Patch(color=LIGHT_COLORS["muted"], alpha=BAND_ALPHA, linewidth=0))
        labels.append(band_description)
    num_columns = 2 if max(map(len, labels)) <= max_chars // 2 else 1
    legend = figure.legend(handles, labels, loc="lower center", ncols=num_columns, fontsize="small", frameon=False)
    for text in legend.get_texts():
        text.set_parse_math(False)  # a name may contain dollar signs
    height = 1.28 * layout.font * math.ceil(len(labels) / num_columns) + layout.font
    figure.set_figheight(figure.get_figheight() + height / POINTS_PER_INCH)
    return height
