"""Draw a forest plot: one row per estimate, with its name and numbers on the left and its interval on the right."""

import math
import textwrap
from collections.abc import Mapping

from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator, ScalarFormatter

from llama_c4.results.report.plotting.axes import escape_math
from llama_c4.results.report.plotting.chart import Chart, Estimate
from llama_c4.results.report.plotting.palette import REFERENCE_DASHES
from llama_c4.results.report.plotting.spec import POINTS_PER_INCH, Layout
from llama_c4.results.runs.run_names import elide_middle

_NAME_CHARS = 22
"""A longer name is wrapped, on up to about three lines."""
# Lengths in multiples of the font size.
_LINE_HEIGHT = 1.25
_ROW_GAP = 1.2
_TEXT_GAP = 0.8
_DIRECTION_WIDTH = 4.8
_TOP = 1.8
_BOTTOM = 3.5


def draw_forest(axes: Axes, chart: Chart, layout: Layout, colours: Mapping[str, str]) -> None:
    """Draw a chart's estimates from top to bottom, and fit the figure's height and left margin to their texts.

    The y axis counts font sizes from the top.
    """
    top = 0.0
    for estimate in chart.estimates:
        names = textwrap.wrap(elide_middle(estimate.label, 3 * _NAME_CHARS), _NAME_CHARS)
        lines = [(name, colours["ink"], layout.font) for name in names]
        lines += [(detail, colours["muted"], layout.font - 1) for detail in estimate.details]
        for index, (text, colour, font_size) in enumerate(lines):
            axes.annotate(
                escape_math(text),
                xy=(0, top + _ROW_GAP / 2 + (index + 0.5) * _LINE_HEIGHT),
                xycoords=("axes fraction", "data"),
                xytext=(-_TEXT_GAP * layout.font, 0),
                textcoords="offset points",
                horizontalalignment="right",
                verticalalignment="center_baseline",
                color=colour,
                fontsize=font_size,
            )
        row_height = len(lines) * _LINE_HEIGHT + _ROW_GAP
        _draw_estimate(axes, estimate, top + row_height / 2, colours[estimate.style.colour], layout.scale)
        top += row_height
    axes.set_ylim(top, 0)

    figure = axes.get_figure(root=True)
    assert figure is not None
    figure.set_figheight((_TOP + top + _BOTTOM) * layout.font / POINTS_PER_INCH)
    text_width = max(text.get_window_extent().width for text in axes.texts) * POINTS_PER_INCH / figure.dpi
    left = text_width + 2 * _TEXT_GAP * layout.font
    right = layout.width - 1.2 * layout.font
    figure.subplots_adjust(left=left / layout.width, right=right / layout.width)
    _draw_value_axis(axes, chart, layout, colours["muted"], width=(right - left) / layout.font)


def _draw_estimate(axes: Axes, estimate: Estimate, y: float, colour: str, scale: float) -> None:
    """Draw an interval as a bar with caps. The estimate is a dot, which the caps overtop however close they are."""
    if math.isfinite(estimate.value):
        axes.plot(estimate.value, y, color=colour, marker="o", markersize=7 * scale, markeredgewidth=0, zorder=3)
    if math.isfinite(estimate.low + estimate.high):
        (bar,) = axes.plot([estimate.low, estimate.high], [y, y], color=colour, linewidth=2 * scale, zorder=4)
        bar.set(marker="|", markersize=14 * scale, markeredgewidth=1.5 * scale, solid_capstyle="butt")


def _draw_value_axis(axes: Axes, chart: Chart, layout: Layout, colour: str, *, width: float) -> None:
    """Draw the x axis, which is `width` font sizes wide, and the reference line with the meaning of its two sides."""
    reference = chart.reference
    assert reference is not None
    axes.axvline(reference, color=colour, linewidth=1.2 * layout.scale, linestyle=(0, REFERENCE_DASHES))
    below, above = ("worse", "better") if chart.is_higher_better else ("better", "worse")
    for text, alignment, side in ((f"← {below}", "right", -1), (f"{above} →", "left", 1)):
        axes.annotate(
            text,
            xy=(reference, 1),
            xycoords=("data", "axes fraction"),
            xytext=(0.4 * side * layout.font, 0.4 * layout.font),
            textcoords="offset points",
            horizontalalignment=alignment,
            color=colour,
            fontsize=layout.font - 1,
        )

    # Each side of the reference keeps enough of the axis for its text.
    low, high = axes.get_xlim()
    share = min(0.5, _DIRECTION_WIDTH / width)
    odds = share / (1 - share)
    axes.set_xlim(min(low, reference - odds * (high - reference)), max(high, reference + odds * (reference - low)))
    axes.set_xlim(*chart.plot.y_limits)

    axes.xaxis.set_major_locator(MaxNLocator(max(2, min(7, int(width / 4))), steps=[1, 2, 5, 10]))
    axes.xaxis.set_major_formatter(ScalarFormatter(useOffset=False))
    axes.set_xlabel(escape_math(chart.y_label))
    axes.set_yticks([])
    axes.spines["left"].set_visible(False)


def set_forest_margins(axes: Axes, layout: Layout, *, above: float, below: float) -> None:
    """Set the top and bottom margins, plus `above` and `below` points. The figure already has room for `below`."""
    figure = axes.get_figure(root=True)
    assert figure is not None
    height = figure.get_figheight() * POINTS_PER_INCH + above
    figure.set_figheight(height / POINTS_PER_INCH)
    figure.subplots_adjust(
        top=1 - (above + _TOP * layout.font) / height, bottom=(below + _BOTTOM * layout.font) / height
    )
