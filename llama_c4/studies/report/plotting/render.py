"""Render figures as standalone files (PNG, SVG, PDF) and as inline SVG for the HTML report.

Inline SVG keeps text as text and uses CSS variables for colours (`var(--ink)`), so one drawing serves both the light
and the dark theme. matplotlib's global state is left unchanged.
"""

from __future__ import annotations

import io
import re
import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import cache

from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.font_manager import FontEntry, FontProperties, findfont, fontManager, get_font
from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullFormatter, NullLocator

from llama_c4.config.formatting import escape_control_characters, format_tick
from llama_c4.studies.report.markup import Markup, element
from llama_c4.studies.report.plotting.axes import CurvePainter, add_legend, list_legend_labels
from llama_c4.studies.report.plotting.curves import MAX_POINTS, Line, build_lines
from llama_c4.studies.report.plotting.palette import LIGHT_COLORS
from llama_c4.studies.report.plotting.spec import (
    BYTES_AXIS_LABEL,
    PAPER_LAYOUT,
    POINTS_PER_INCH,
    TARGETS_AXIS_LABEL,
    WIDE_LAYOUT,
    Layout,
    Plot,
)
from llama_c4.studies.results.run_summary import RunSummary

MIN_POINTS, POINTS_PER_FIGURE = 150, 6000
"""Curves share about `POINTS_PER_FIGURE` points, but each may keep at least `MIN_POINTS`."""
MAX_LINEAR_BUDGET_RATIO = 30
"""Above this ratio of the runs' token budgets, a linear x axis would squeeze the short runs into its left edge."""
PNG_DPI = 2 * POINTS_PER_INCH
FORMATS = ("png", "svg", "pdf")
DEFAULT_FONT = "DejaVu Sans"
"""Bundled with matplotlib, so figures look the same on every machine."""
_NO_METADATA = {
    "png": {"Software": None},
    "svg": dict.fromkeys(("Date", "Creator", "Format", "Type")),
    "pdf": {"CreationDate": None},
}


def render_figure_file(plot: Plot, runs: Sequence[RunSummary], file_format: str) -> bytes:
    """Render a standalone figure of one or more runs, with a legend. The output is deterministic.

    Args:
        plot: The figure's specification.
        runs: The runs to plot. Their order determines the colours.
        file_format: `png` is 1200 pixels wide with a title, for slides. `svg` and `pdf` are one paper column wide, with
            selectable text and embedded fonts.
    """
    lines, layout = build_lines(runs), WIDE_LAYOUT if file_format == "png" else PAPER_LAYOUT
    texts = [escape_control_characters(text) for text in list_legend_labels(plot, lines)]
    families, missing_glyphs = select_font_families(texts)
    if file_format != "svg":  # the viewer renders an SVG's text with its own fonts
        texts = [
            "".join(char.encode("unicode_escape").decode() if char in missing_glyphs else char for char in text)
            for text in texts
        ]
    rc_params = {"font.family": families, "pdf.fonttype": 42, "svg.fonttype": "none", "svg.hashsalt": "fixed"}
    image = io.BytesIO()
    with style.context(["default", _build_rc_params(layout, LIGHT_COLORS) | rc_params]), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # for SVG, matplotlib only measures the text
        figure = _draw(plot, lines, layout, LIGHT_COLORS)
        if file_format == "png":
            figure.suptitle(plot.title, fontsize=layout.font + 1)
        above = (2.4 if file_format == "png" else 0.5) * layout.font
        _set_margins(figure, layout, above=above, below=add_legend(figure, plot, lines, layout, texts))
        figure.savefig(image, format=file_format, dpi=PNG_DPI, metadata=_NO_METADATA[file_format])
    return image.getvalue()


def render_custom_png(title: str, draw: Callable[[Axes], None]) -> bytes:
    """Render a custom figure as a PNG in the report's style."""
    image = io.BytesIO()
    with style.context(["default", _build_rc_params(WIDE_LAYOUT, LIGHT_COLORS)]):
        figure = Figure(layout="constrained")
        FigureCanvasAgg(figure)
        axes = figure.add_subplot()
        draw(axes)
        if axes.get_legend() is None:
            axes.legend(frameon=False)
        figure.suptitle(title, fontsize=WIDE_LAYOUT.font + 1)
        figure.savefig(image, format="png", dpi=PNG_DPI, metadata=_NO_METADATA["png"])
    return image.getvalue()


def render_svg(plot: Plot, runs: Sequence[RunSummary], layout: Layout) -> Markup:
    """Render a figure as an inline SVG element without a legend. The output is deterministic.

    Its colours are CSS variables: --ink, --muted, --grid, --page, and --s0 to --s5 for the runs.
    """
    lines = build_lines(runs)
    return _render_inline_svg(lambda colours: _draw(plot, lines, layout, colours), layout, name=plot.name)


def render_custom_svg(
    name: str, draw: Callable[[Axes, Mapping[str, str]], None], layout: Layout, *, titles: Mapping[str, str]
) -> Markup:
    """Render a custom figure as an inline SVG element, like `render_svg`.

    Args:
        name: A name that is unique within the page, made of letters, digits and hyphens.
        draw: Called with the axes and the palette (colour name → value).
        layout: Figure and font size.
        titles: Artist `gid` → tooltip text.
    """

    def build_figure(colours: Mapping[str, str]) -> Figure:
        figure = Figure()
        FigureCanvasAgg(figure)
        axes = figure.add_subplot()
        draw(axes, colours)
        _format_y_ticks(axes, log=False)
        return figure

    return _render_inline_svg(build_figure, layout, name=name, titles=titles)


def _render_inline_svg(
    draw: Callable[[Mapping[str, str]], Figure], layout: Layout, *, name: str, titles: Mapping[str, str] | None = None
) -> Markup:
    placeholders = {name: f"#fe{index:04x}" for index, name in enumerate(LIGHT_COLORS)}
    rc_params = _build_rc_params(layout, placeholders) | {"svg.fonttype": "none", "svg.hashsalt": "fixed"}
    text = io.StringIO()
    with style.context(["default", rc_params]):
        figure = draw(placeholders)
        _set_margins(figure, layout, above=0.5 * layout.font, below=0)
        figure.savefig(text, format="svg", transparent=True, metadata=_NO_METADATA["svg"])
    return _to_inline_svg(text.getvalue(), colours=placeholders, prefix=f"{name}-{layout.name}-", titles=titles or {})


def _to_inline_svg(svg_text: str, *, colours: Mapping[str, str], prefix: str, titles: Mapping[str, str]) -> Markup:
    """Convert a matplotlib SVG file to an element without a prologue, style sheet, font or fixed size.

    Args:
        svg_text: Contents of the file. They are not escaped, so they must not contain untrusted text.
        colours: CSS variable name → its placeholder colour in the file.
        prefix: Prepended to every id, since ids must be unique within the page.
        titles: Group id → tooltip text, which is escaped.
    """
    drawing = svg_text[svg_text.index("<svg") :]
    drawing = re.sub(r"<defs>\s*<style.*?</style>\s*</defs>", "", drawing, flags=re.DOTALL)
    drawing = re.sub(r"font-family: [^;\"]*;?\s*", "", drawing)
    drawing = re.sub(r'(\bid="|xlink:href="#|url\(#)', rf"\g<1>{prefix}", drawing)
    for name, colour in colours.items():
        drawing = drawing.replace(colour, f"var(--{name})")
    for group, title in titles.items():
        start = f'<g id="{prefix}{group}">'
        drawing = drawing.replace(start, start + element("title", title))
    return Markup(
        re.sub(r'<svg [^>]*?viewBox="([^"]*)"[^>]*>', r'<svg viewBox="\1" aria-hidden="true">', drawing, count=1)
    )


def _build_rc_params(layout: Layout, colours: Mapping[str, str]) -> dict[str, object]:
    """Build matplotlib's rcParams for a layout and a palette."""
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
    all_series = plot.build_series(lines)
    max_points = min(MAX_POINTS, max(MIN_POINTS, POINTS_PER_FIGURE // max(1, len(all_series))))
    painter = CurvePainter(axes, colours, log=plot.log, scale=layout.scale, max_points=max_points)
    for series in all_series:
        painter.style_index = series.style_index
        painter.draw(series)
    for reference_line in filter(None, (plot.reference_line(run) for line in lines for run in line.runs)):
        painter.draw_reference_line(*reference_line)
    for lower_bound in plot.find_lower_bounds(lines):
        painter.draw_lower_bound(*lower_bound)
    axes.set(xlabel=plot.x_label, ylabel=plot.y_label)
    is_bytes = plot.x_label == BYTES_AXIS_LABEL
    x_ends = [value for series in all_series for value in (*series.curve.x[:1], *series.curve.x[-1:])]
    token_budgets = [run.total_targets for line in lines for run in line.runs if run.total_targets]
    has_wide_range = bool(token_budgets) and max(token_budgets) > MAX_LINEAR_BUDGET_RATIO * min(token_budgets)
    if (
        plot.x_label == TARGETS_AXIS_LABEL
        and has_wide_range
        and len({series.style_index for series in all_series if series.curve.x.any()}) > 1
    ):
        axes.set_xscale("log", nonpositive="mask")
        axes.set_xlabel(f"{TARGETS_AXIS_LABEL} (log scale)")
    elif is_bytes and x_ends and max(x_ends) > MAX_LINEAR_BUDGET_RATIO * min(x_ends):
        axes.set_xscale("log")
        axes.set_xlabel(f"{BYTES_AXIS_LABEL} (log scale)")
    else:
        axes.xaxis.set_major_locator(MaxNLocator(7 if layout is WIDE_LAYOUT else 5))
    format_x = _format_bytes_tick if is_bytes else format_tick
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: format_x(value)))
    if plot.from_zero:
        axes.set_ylim(bottom=0)
    _format_y_ticks(axes, log=plot.log)
    return figure


def _format_bytes_tick(value: float) -> str:
    """Format a byte count with a decimal unit, as in 1.5GB. `format_tick` writes billions as B."""
    return f"{format_tick(value).replace('B', 'G')}B"


def _format_y_ticks(axes: Axes, *, log: bool) -> None:
    """Label y ticks with plain numbers. A log axis that spans less than a decade gets evenly spaced ticks."""
    low, high = axes.get_ylim()
    if not log or high < 8 * low:
        axes.yaxis.set_major_locator(MaxNLocator(6))
        axes.yaxis.set_minor_locator(NullLocator())
    elif high < 1000 * low:
        axes.yaxis.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0)))
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: format_tick(value)))
    axes.yaxis.set_minor_formatter(NullFormatter())


def _set_margins(figure: Figure, layout: Layout, *, above: float, below: float) -> None:
    """Set the margins for ticks and labels, plus `above` and `below` points of extra space.

    matplotlib's layout engine would draw every figure twice and give each figure's axes a different width.
    """
    axes = figure.axes[0]
    tick_chars = max(5, *(len(format_tick(value)) for value in axes.get_yticks()))
    width, height = (size * POINTS_PER_INCH for size in figure.get_size_inches())
    left = (0.64 * tick_chars + 2.4) * layout.font  # a digit is 0.64 em wide
    figure.subplots_adjust(
        left=left / width,
        right=1 - 1.2 * layout.font / width,
        top=1 - above / height,
        bottom=(3.3 * layout.font + below) / height,
    )
    axes.yaxis.set_label_coords(-(left - 1.5 * layout.font) / (width - left - 1.2 * layout.font), 0.5)


# --- fallback fonts ---------------------------------------------------------------------------------------------------


def select_font_families(texts: Sequence[str]) -> tuple[list[str], set[str]]:
    """Return the font families that cover the texts, default font first, and the characters that no font covers."""
    missing = {char for text in texts for char in text} - _read_charset(findfont(FontProperties(family=[DEFAULT_FONT])))
    families = [DEFAULT_FONT]
    for name, path in sorted({(font.name, font.fname) for font in fontManager.ttflist if _is_regular(font)}):
        if missing and (covered := missing & _read_charset(path)):
            families.append(name)
            missing -= covered
    return families, missing


def _is_regular(font: FontEntry) -> bool:
    """Check whether a font is its family's regular face. Last Resort is excluded: its glyphs are placeholders."""
    return font.style == "normal" and font.weight == 400 and not font.name.startswith("Last Resort")


@cache
def _read_charset(path: str) -> set[str]:
    return {chr(code) for code in get_font(path).get_charmap()}
