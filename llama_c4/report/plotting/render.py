"""Figures of runs as files for slides and papers, and as drawings of a page.

On a page texts stay text, and colours are variables of the page (`var(--ink)`), so that one drawing serves light and
dark. Nothing of matplotlib's global state is kept.
"""

from __future__ import annotations

import io
import warnings
from collections.abc import Callable, Mapping, Sequence

from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullFormatter, NullLocator

from llama_c4.metrics import formatting
from llama_c4.report.markup import Markup
from llama_c4.report.plotting.axes import Pen
from llama_c4.report.plotting.curves import MAX_POINTS
from llama_c4.report.plotting.fonts import families_for, spelled
from llama_c4.report.plotting.grouping import Line, lines_of
from llama_c4.report.plotting.inline_svg import inline_svg
from llama_c4.report.plotting.legend import add_legend, legend_texts
from llama_c4.report.plotting.palette import LIGHT
from llama_c4.report.plotting.spec import PAPER, POINTS_PER_INCH, TARGETS, WIDE, Layout, Plot
from llama_c4.results.run_summary import RunSummary

MIN_POINTS, ALL_POINTS = 150, 6000
"""Points of a curve at least, and of a figure with many, about."""
MAX_LINEAR_BUDGET_RATIO = 30
"""Above this ratio of training budgets, a linear x axis would squeeze the short runs into its left edge."""
PNG_DPI = 2 * POINTS_PER_INCH
FORMATS = ("png", "svg", "pdf")
_DATES = {
    "png": {"Software": None},
    "svg": dict.fromkeys(("Date", "Creator", "Format", "Type")),
    "pdf": {"CreationDate": None},
}


def figure_file(plot: Plot, runs: Sequence[RunSummary], form: str) -> bytes:
    """A figure of one or more runs as a file of its own, with a legend. The same runs give the same bytes.

    Args:
        runs: In the order of their colours.
        form: `png`: 1200 pixels wide, with a title, for slides. `svg` and `pdf`: as wide as a column of a paper, with
            text that stays text and embedded fonts.
    """
    lines, layout = lines_of(runs), WIDE if form == "png" else PAPER
    texts = [formatting.printable(text) for text in legend_texts(plot, lines)]
    families, missing = families_for(texts)
    if form != "svg":  # whoever shows an SVG draws its text
        texts = [spelled(text, missing) for text in texts]
    settings = {"font.family": families, "pdf.fonttype": 42, "svg.fonttype": "none", "svg.hashsalt": "fixed"}
    image = io.BytesIO()
    with style.context(["default", drawing_settings(layout, LIGHT) | settings]), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # where an SVG measures text that others draw
        figure = _draw(plot, lines, layout, LIGHT)
        if form == "png":
            figure.suptitle(plot.title, fontsize=layout.font + 1)
        above = (2.4 if form == "png" else 0.5) * layout.font
        _set_margins(figure, layout, above=above, below=add_legend(figure, plot, lines, layout, texts))
        figure.savefig(image, format=form, dpi=PNG_DPI, metadata=_DATES[form])
    return image.getvalue()


def png_of(title: str, draw: Callable[[Axes], None]) -> bytes:
    """One figure of numbers that are no run's, as PNG in the look of a report."""
    image = io.BytesIO()
    with style.context(["default", drawing_settings(WIDE, LIGHT)]):
        figure = Figure(layout="constrained")
        FigureCanvasAgg(figure)
        axes = figure.add_subplot()
        draw(axes)
        if axes.get_legend() is None:
            axes.legend(frameon=False)
        figure.suptitle(title, fontsize=WIDE.font + 1)
        figure.savefig(image, format="png", dpi=PNG_DPI, metadata={"Software": None})
    return image.getvalue()


def svg(plot: Plot, runs: Sequence[RunSummary], layout: Layout) -> Markup:
    """A figure as an SVG element for a page, without a legend. The same runs give the same text.

    Its colours are variables of the page: --ink, --muted, --grid, --page, and --s0 to --s5 for the runs.
    """
    lines = lines_of(runs)
    return _svg(lambda colours: _draw(plot, lines, layout, colours), layout, name=plot.name)


def svg_of(
    name: str, draw: Callable[[Axes, Mapping[str, str]], None], layout: Layout, *, titles: Mapping[str, str]
) -> Markup:
    """One figure of numbers that are no run's, as `svg` gives those of runs.

    Args:
        name: Of the figure, in letters, digits and hyphens; no other one of the page has it.
        draw: Gets the axes and the colours by the names of the palette.
        titles: `gid` of something that is drawn → what it says to whoever points at it.
    """

    def drawn(colours: Mapping[str, str]) -> Figure:
        figure = Figure()
        FigureCanvasAgg(figure)
        axes = figure.add_subplot()
        draw(axes, colours)
        _label_y(axes, log=False)
        return figure

    return _svg(drawn, layout, name=name, titles=titles)


def _svg(
    draw: Callable[[Mapping[str, str]], Figure], layout: Layout, *, name: str, titles: Mapping[str, str] | None = None
) -> Markup:
    stand_ins = {name: f"#fe{index:04x}" for index, name in enumerate(LIGHT)}
    settings = drawing_settings(layout, stand_ins) | {"svg.fonttype": "none", "svg.hashsalt": "fixed"}
    text = io.StringIO()
    with style.context(["default", settings]):
        figure = draw(stand_ins)
        _set_margins(figure, layout, above=0.5 * layout.font, below=0)
        no_metadata = dict.fromkeys(("Date", "Creator", "Format", "Type"))
        figure.savefig(text, format="svg", transparent=True, metadata=no_metadata)
    return inline_svg(text.getvalue(), colours=stand_ins, prefix=f"{name}-{layout.name}-", titles=titles or {})


def drawing_settings(layout: Layout, colours: Mapping[str, str]) -> dict[str, object]:
    """matplotlib's settings for a figure: size, letters, and the colours by the names of the palette."""
    ink, muted = colours["ink"], colours["muted"]
    return {
        "figure.figsize": (layout.width / POINTS_PER_INCH, layout.height / POINTS_PER_INCH),
        "figure.facecolor": colours["page"],
        "axes.facecolor": colours["page"],
        "font.family": "sans-serif",
        "font.size": layout.font,
        "axes.labelsize": layout.font,
        "xtick.labelsize": layout.font - 1,
        "ytick.labelsize": layout.font - 1,
        "text.color": ink,
        "axes.labelcolor": ink,
        "axes.edgecolor": muted,
        "xtick.color": muted,
        "ytick.color": muted,
        "xtick.labelcolor": ink,
        "ytick.labelcolor": ink,
        "axes.spines.top": False,
        "axes.spines.right": False,
        "axes.grid": True,
        "axes.axisbelow": True,
        "grid.color": colours["grid"],
        "grid.linewidth": 0.8,
    }


def _draw(plot: Plot, lines: Sequence[Line], layout: Layout, colours: Mapping[str, str]) -> Figure:
    figure = Figure()
    FigureCanvasAgg(figure)
    axes = figure.add_subplot()
    if plot.log:
        axes.set_yscale("log")
    drawn = plot.drawn(lines)
    max_points = min(MAX_POINTS, max(MIN_POINTS, ALL_POINTS // max(1, len(drawn))))
    pen = Pen(axes, colours, log=plot.log, scale=layout.scale, max_points=max_points)
    for one in drawn:
        pen.index = one.look
        pen.draw(one)
    for level in filter(None, (plot.level(run) for line in lines for run in line.runs)):
        pen.level(*level)
    for floor in plot.floors(lines):
        pen.floor(*floor)
    axes.set(xlabel=plot.x_label, ylabel=plot.y_label)
    budgets = [run.total_targets for line in lines for run in line.runs if run.total_targets]
    has_wide_range = bool(budgets) and max(budgets) > MAX_LINEAR_BUDGET_RATIO * min(budgets)
    if plot.x_label == TARGETS and has_wide_range and len({one.look for one in drawn if one.curve.x.any()}) > 1:
        axes.set_xscale("log", nonpositive="mask")
        axes.set_xlabel(f"{TARGETS} (log scale)")
    else:
        axes.xaxis.set_major_locator(MaxNLocator(7 if layout is WIDE else 5))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: formatting.tick(value)))
    if plot.from_zero:
        axes.set_ylim(bottom=0)
    _label_y(axes, log=plot.log)
    return figure


def _label_y(axes: Axes, *, log: bool) -> None:
    """Plain numbers at the ticks; a log axis over less than a decade gets evenly spaced ones, or it would have none."""
    low, high = axes.get_ylim()
    if not log or high < 8 * low:
        axes.yaxis.set_major_locator(MaxNLocator(6))
        axes.yaxis.set_minor_locator(NullLocator())
    elif high < 1000 * low:
        axes.yaxis.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0)))
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: formatting.tick(value)))
    axes.yaxis.set_minor_formatter(NullFormatter())


def _set_margins(figure: Figure, layout: Layout, *, above: float, below: float) -> None:
    """Leave room for ticks and labels, above the axes and below them, in points.

    By arithmetic: matplotlib's layout engine would draw every figure twice, and make the axes of each another width.
    """
    axes = figure.axes[0]
    tick_letters = max(5, *(len(formatting.tick(value)) for value in axes.get_yticks()))
    width, height = (size * POINTS_PER_INCH for size in figure.get_size_inches())
    left = (0.64 * tick_letters + 2.4) * layout.font  # a digit of the font is 0.64 of its size wide
    figure.subplots_adjust(
        left=left / width,
        right=1 - 1.2 * layout.font / width,
        top=1 - above / height,
        bottom=(3.3 * layout.font + below) / height,
    )
    axes.yaxis.set_label_coords(-(left - 1.5 * layout.font) / (width - left - 1.2 * layout.font), 0.5)
