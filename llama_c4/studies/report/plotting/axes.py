"""Draw curves, markers and reference lines on matplotlib axes, and the legend of a standalone figure."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from llama_c4.studies.report.plotting.curves import MAX_POINTS, Band, Curve, Line
from llama_c4.studies.report.plotting.palette import LIGHT_COLORS, NUM_HUES, LineStyle, get_line_style
from llama_c4.studies.report.plotting.spec import POINTS_PER_INCH, Layer, Layout, Plot, Series
from llama_c4.studies.results.labels import elide_middle

BAND_ALPHA = 0.2
_NONFINITE_HEIGHT, _ZERO_HEIGHT, _MARK_STEP = 0.96, 0.03, 0.05  # fractions of the axes' height


class CurvePainter:
    """Draws on the axes of one figure in the current line style.

    Attributes:
        style_index: Index of the current colour, marker and dashes.
    """

    def __init__(
        self, axes: Axes, colours: Mapping[str, str], *, log: bool, scale: float = 1.0, max_points: int = MAX_POINTS
    ) -> None:
        """Wrap the axes of a figure.

        Args:
            axes: The axes to draw on.
            colours: Colour name → value.
            log: Whether the y axis is logarithmic.
            scale: Scale factor of line widths and marker sizes.
            max_points: Approximate maximum number of points per curve.
        """
        self.axes = axes
        self.colours = colours
        self.log = log
        self.scale = scale
        self.max_points = max_points
        self.style_index = 0
        self.reference_heights: set[float] = set()

    @property
    def style(self) -> LineStyle:
        return get_line_style(self.style_index)

    @property
    def colour(self) -> str:
        return self.colours[self.style.colour]

    def draw(self, series: Series) -> None:
        """Draw a curve, and mark the values that the axis cannot show."""
        layer, curve = series.layer, series.curve
        visible = curve.mask_undrawable(log=self.log).downsample(self.max_points)
        if series.band is not None:
            self._draw_band(series.band, layer)
        if layer.marker_size:
            self._draw_markers(visible, layer)
        else:
            self._draw_line(visible, layer)
        self._mark_undrawable(curve, shaded=not layer.marker_size)

    def draw_lower_bound(self, height: float, label: str) -> None:
        """Draw a lower bound of the curves, unless that would squeeze them into less than half of the y axis."""
        low, high = self.axes.get_ylim()
        is_near = low**2 <= high * height if self.log else low - height <= high - low
        if is_near:
            self.draw_reference_line(height, label)

    def draw_reference_line(self, height: float, label: str) -> None:
        """Draw a horizontal line labelled at its right end, once per height."""
        if height in self.reference_heights:
            return
        self.reference_heights.add(height)
        self.axes.axhline(height, color=self.colours["muted"], linewidth=1, linestyle=(0, (4, 3)))
        self.axes.annotate(
            label,
            xy=(0.99, height),
            xycoords=("axes fraction", "data"),
            xytext=(0, 5),
            textcoords="offset points",
            horizontalalignment="right",
            color=self.colours["muted"],
            fontsize="small",
        )

    def _draw_band(self, full_band: Band, layer: Layer) -> None:
        """Draw the variation across seeds: a band around a line, or error bars on markers."""
        if layer.marker_size:
            self.axes.vlines(full_band.x, full_band.low, full_band.high, color=self.colour, linewidth=self.scale)
            return
        band = full_band.downsample(self.max_points)
        self.axes.fill_between(band.x, band.low, band.high, color=self.colour, alpha=BAND_ALPHA, linewidth=0)

    def _draw_line(self, visible: Curve, layer: Layer) -> None:
        (line,) = self.axes.plot(visible.x, visible.y, color=self.colour, linestyle=self.style.linestyle)
        line.set(linewidth=layer.width * self.scale, alpha=layer.alpha)
        # A point between two NaNs has no line segment, so it needs a marker.
        is_break = np.concatenate(([True], np.isnan(visible.y), [True]))
        is_isolated = ~is_break[1:-1] & is_break[:-2] & is_break[2:]
        (points,) = self.axes.plot(
            visible.x[is_isolated], visible.y[is_isolated], color=self.colour, linestyle="none", marker="."
        )
        points.set_markersize(4 * self.scale)

    def _draw_markers(self, visible: Curve, layer: Layer) -> None:
        (points,) = self.axes.plot(visible.x, visible.y, color=self.colour, linestyle="none", marker=self.style.marker)
        points.set(
            markersize=layer.marker_size * self.scale,
            markeredgecolor=self.colours["page"],
            markeredgewidth=0.6 * self.scale,
            zorder=4,
        )
        points.set(alpha=layer.alpha)

    def _mark_undrawable(self, curve: Curve, *, shaded: bool) -> None:
        offset = _MARK_STEP * (self.style_index % NUM_HUES)
        for first, last in curve.find_nonfinite_ranges():
            if shaded:
                self.axes.axvspan(first, last, color=self.colour, alpha=0.15, linewidth=0)
            self._draw_marks([first, last], _NONFINITE_HEIGHT - offset, "x")
        for first, last in curve.find_nonpositive_ranges() if self.log else ():
            self._draw_marks([first, last], _ZERO_HEIGHT + offset, "v")

    def _draw_marks(self, x: list[float], height: float, marker: str) -> None:
        transform = self.axes.get_xaxis_transform()
        (mark,) = self.axes.plot(x, [height] * len(x), color=self.colour, linestyle="none", transform=transform)
        mark.set(marker=marker, markersize=8 * self.scale, markeredgewidth=2 * self.scale, clip_on=False, zorder=5)


def list_legend_labels(plot: Plot, lines: Sequence[Line]) -> list[str]:
    """List the labels of the runs or quantities, in the order of `Plot.list_legend_entries`."""
    if labels := [name for _, name in plot.list_legend_entries(lines)]:
        return labels
    runs = lines[0].runs  # the figure's only line
    return [runs[0].name if len(runs) == 1 else f"mean of {len(runs)} {'branches' if runs[0].is_branch else 'seeds'}"]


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
        Line2D([], [], color=LIGHT_COLORS[style.colour], marker=style.marker, linestyle=style.linestyle)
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
