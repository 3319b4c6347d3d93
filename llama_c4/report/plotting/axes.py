"""Draw curves, markers and reference lines on matplotlib axes."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from matplotlib.axes import Axes
from numpy.typing import NDArray

from llama_c4.report.plotting.curves import MAX_POINTS, Curve, Points, Spread
from llama_c4.report.plotting.palette import NUM_HUES, Stroke, stroke
from llama_c4.report.plotting.spec import Drawn, Layer

SPREAD_ALPHA = 0.2
_NONFINITE_HEIGHT, _ZERO_HEIGHT, _MARK_STEP = 0.96, 0.03, 0.05


class Pen:
    """Draws on the axes of one figure in the current line style.

    Attributes:
        style_index: Index of the current colour, marker and dashes.
    """

    def __init__(
        self, axes: Axes, colours: Mapping[str, str], *, log: bool, scale: float = 1.0, max_points: int = MAX_POINTS
    ) -> None:
        """Wrap the axes of a figure.

        Args:
            scale: Scale factor of line widths and marker sizes.
            max_points: Approximate maximum number of points per curve.
        """
        self.axes = axes
        self.colours = colours
        self.log = log
        self.scale = scale
        self.max_points = max_points
        self.index = 0
        self.levels: set[float] = set()

    @property
    def look(self) -> Stroke:
        return stroke(self.index)

    @property
    def colour(self) -> str:
        return self.colours[self.look.colour]

    def draw(self, series: Drawn) -> None:
        """Draw a curve, and mark the values that the axis cannot show."""
        layer, measured = series.layer, series.curve
        visible = measured.drawable(log=self.log).thinned(self.max_points)
        if series.spread is not None:
            self._spread(series.spread, layer)
        if layer.marker_size:
            self._points(visible, layer)
        else:
            self._line(visible, layer)
        self._mark(measured, shaded=not layer.marker_size)

    def floor(self, height: float, label: str) -> None:
        """Draw a lower bound of the curves, unless that would squeeze them into less than half of the y axis."""
        low, high = self.axes.get_ylim()
        is_near = low**2 <= high * height if self.log else low - height <= high - low
        if is_near:
            self.level(height, label)

    def level(self, height: float, label: str) -> None:
        """Draw a horizontal line labelled at its right end, once per height."""
        if height in self.levels:
            return
        self.levels.add(height)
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

    def _spread(self, spread: Spread, layer: Layer) -> None:
        """Draw the variation across seeds: a band around a line, or error bars on markers."""
        if layer.marker_size:
            self.axes.vlines(spread.x, spread.low, spread.high, color=self.colour, linewidth=self.scale)
            return
        band = spread.thinned(self.max_points)
        self.axes.fill_between(band.x, band.low, band.high, color=self.colour, alpha=SPREAD_ALPHA, linewidth=0)

    def _line(self, visible: Curve, layer: Layer) -> None:
        dashes = (0, self.look.dashes) if self.look.dashes else "solid"
        (line,) = self.axes.plot(visible.x, visible.y, color=self.colour, linestyle=dashes)
        line.set(linewidth=layer.width * self.scale, alpha=layer.alpha)
        # A point between two NaNs has no line segment, so it needs a marker.
        is_isolated = _find_isolated_points(visible.y)
        (points,) = self.axes.plot(
            visible.x[is_isolated], visible.y[is_isolated], color=self.colour, linestyle="none", marker="."
        )
        points.set_markersize(4 * self.scale)

    def _points(self, visible: Curve, layer: Layer) -> None:
        (points,) = self.axes.plot(visible.x, visible.y, color=self.colour, linestyle="none", marker=self.look.marker)
        points.set(
            markersize=layer.marker_size * self.scale,
            markeredgecolor=self.colours["page"],
            markeredgewidth=0.6 * self.scale,
            zorder=4,
        )
        points.set(alpha=layer.alpha)

    def _mark(self, measured: Curve, *, shaded: bool) -> None:
        step = _MARK_STEP * (self.index % NUM_HUES)
        for first, last in measured.gaps():
            if shaded:
                self.axes.axvspan(first, last, color=self.colour, alpha=0.15, linewidth=0)
            self._mark_at([first, last], _NONFINITE_HEIGHT - step, "x")
        for first, last in measured.below_log_axis() if self.log else ():
            self._mark_at([first, last], _ZERO_HEIGHT + step, "v")

    def _mark_at(self, x: list[float], height: float, marker: str) -> None:
        transform = self.axes.get_xaxis_transform()
        (mark,) = self.axes.plot(x, [height] * len(x), color=self.colour, linestyle="none", transform=transform)
        mark.set(marker=marker, markersize=8 * self.scale, markeredgewidth=2 * self.scale, clip_on=False, zorder=5)


def _find_isolated_points(y: Points) -> NDArray[np.bool_]:
    """Return a mask of the finite values that have no finite neighbour."""
    is_break = np.concatenate(([True], np.isnan(y), [True]))
    return ~is_break[1:-1] & is_break[:-2] & is_break[2:]
