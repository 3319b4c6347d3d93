"""Render figures as standalone files (PNG, SVG, PDF), as matplotlib figures, and as inline SVG for the HTML report.

Inline SVG keeps text as text and uses CSS variables for colours (`var(--ink)`), so one drawing serves both the light
and the dark theme. matplotlib's global state is left unchanged.
"""

import io
import math
import os
import re
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cache
from typing import Any

from llama_c4.runtime.process_state import override_environment

# A notebook exports its backend to every `!command`, and importing matplotlib fails in an environment without it. Our
# figures need no backend, so it is selected only if it exists, for the user's own figures.
if "matplotlib" not in sys.modules and os.environ.get("MPLBACKEND"):
    with override_environment({"MPLBACKEND": None}):
        from matplotlib import rcParams
    with suppress(ValueError):
        rcParams["backend"] = os.environ["MPLBACKEND"]

import numpy as np
from matplotlib import rc_context, style
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.font_manager import FontEntry, FontProperties, findfont, fontManager, get_font
from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullFormatter, NullLocator, ScalarFormatter

from llama_c4.config.formatting import escape_control_characters, format_tick
from llama_c4.results.document import Markup
from llama_c4.results.report.plotting.axes import Painter, add_legend, escape_math
from llama_c4.results.report.plotting.axis_names import name_setting
from llama_c4.results.report.plotting.chart import Chart
from llama_c4.results.report.plotting.curves import MAX_POINTS, Points
from llama_c4.results.report.plotting.forest import draw_forest, set_forest_margins
from llama_c4.results.report.plotting.palette import LIGHT_COLORS
from llama_c4.results.report.plotting.spec import PAPER_LAYOUT, POINTS_PER_INCH, WIDE_LAYOUT, Layout
from llama_c4.results.runs.run_names import elide_middle

MIN_POINTS = 150
"""Number of points that a curve may keep, however many curves there are."""
POINTS_PER_FIGURE = 6000
"""Approximate number of points that the curves of a figure share."""
PNG_DPI = {"wide": 2 * POINTS_PER_INCH, "paper": 400}
NOTEBOOK_DPI = 200
MIN_PANEL_WIDTH = 15
"""In multiples of the font size."""
MIN_TICK_GAP = 0.9
"""The space between the labels of a setting's values, in multiples of the font size."""
FORMATS = ("png", "svg", "pdf")
DEFAULT_FONT = "DejaVu Sans"
"""Bundled with matplotlib, so figures look the same on every machine."""
_NO_METADATA = {
    "png": {"Software": None},
    "svg": dict.fromkeys(("Date", "Creator", "Format", "Type")),
    "pdf": {"CreationDate": None},
}
_FILE_PARAMS: dict[Any, Any] = {"pdf.fonttype": 42, "ps.fonttype": 42, "svg.fonttype": "none", "svg.hashsalt": "fixed"}
"""The rcParams that keep text selectable: embedded TrueType fonts, and no outlines of glyphs in an SVG."""
_SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")


class PaperFigure(Figure):
    """A matplotlib figure that saves with embedded TrueType fonts, and that a notebook displays without pyplot."""

    def savefig(self, *args: Any, **kwargs: Any) -> None:
        """Save the figure as `Figure.savefig` does. A raster image has 400 dpi by default."""
        kwargs.setdefault("dpi", PNG_DPI["paper"])
        with rc_context(_FILE_PARAMS):
            super().savefig(*args, **kwargs)

    def _repr_png_(self) -> bytes:
        image = io.BytesIO()
        self.savefig(image, format="png", dpi=self.dpi)
        return image.getvalue()


def render_figure(chart: Chart) -> PaperFigure:
    """Draw the figure that `render_figure_file` saves as a PDF. Its caption is an invisible text."""
    with _draw_standalone(chart, PAPER_LAYOUT, embeds_fonts=True) as figure:
        figure.set_dpi(NOTEBOOK_DPI)
        figure.text(0.5, 0, chart.standalone_caption, visible=False, parse_math=False, ha="center", va="top", wrap=True)
        return figure


def render_figure_file(chart: Chart, file_format: str, layout: Layout | None = None) -> bytes:
    """Render a standalone figure with a legend. The output is deterministic.

    Args:
        file_format: `png`, or `svg` or `pdf`, which have selectable text.
        layout: By default, a PNG is 1200 pixels wide with a title, for slides. The other formats are one paper column
            wide, or two if they have several panels.
    """
    layout = layout or (WIDE_LAYOUT if file_format == "png" else PAPER_LAYOUT)
    image = io.BytesIO()
    with _draw_standalone(chart, layout, embeds_fonts=file_format != "svg") as figure:
        figure.savefig(image, format=file_format, dpi=PNG_DPI[layout.name], metadata=_NO_METADATA[file_format])
    return image.getvalue()


@contextmanager
def _draw_standalone(chart: Chart, layout: Layout, *, embeds_fonts: bool) -> Iterator[PaperFigure]:
    """Draw a figure with its legend, and yield it while its style applies.

    Args:
        embeds_fonts: False for an SVG, whose viewer renders the text with its own fonts.
    """
    plot = chart.plot
    texts = [chart.x_label, chart.y_label, plot.title, *chart.panels]
    texts += [estimate.label for estimate in chart.estimates]
    texts += [label for _, label in chart.legend]
    for x_axis in (chart, *chart.panel_axes):
        texts += (x_axis.x_ticks or {}).values()
    families, missing_glyphs = select_font_families(texts)

    def escape(text: str) -> str:
        """Spell out what no font can show."""
        characters = []
        for character in escape_control_characters(text):
            if embeds_fonts and character in missing_glyphs:
                character = character.encode("unicode_escape").decode()
            characters.append(character)
        return "".join(characters)

    plot = replace(plot, title=escape(plot.title), y_label=escape(plot.y_label))
    chart = replace(chart.map_text(escape), plot=plot, x_name=escape(chart.x_name))
    with _use_style(_build_rc_params(layout, LIGHT_COLORS) | {"font.family": families}):
        figure = _draw(chart, layout, LIGHT_COLORS)
        title_height = 0.0
        if layout is WIDE_LAYOUT:
            fitting_size = 1.8 * layout.width / max(1, len(plot.title))
            figure.suptitle(escape_math(plot.title), fontsize=min(layout.font + 1, fitting_size))
            title_height = 2 * layout.font
        legend_height = add_legend(figure, chart, layout)
        _set_margins(figure, chart, layout, above=title_height, below=legend_height)
        yield figure


@contextmanager
def _use_style(rc_params: Mapping[str, object]) -> Iterator[None]:
    """Apply rcParams to matplotlib's defaults, so that the user's rcParams have no effect."""
    with style.context(["default", dict(rc_params)]), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # for SVG, matplotlib only measures the text
        yield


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
        figure.savefig(image, format="png", dpi=PNG_DPI["wide"], metadata=_NO_METADATA["png"])
    return image.getvalue()


def render_svg(chart: Chart, layout: Layout) -> Markup:
    """Render a figure as an inline SVG element without a legend. The output is deterministic.

    Its colours are CSS variables: --ink, --muted, --grid, --page, and those of the series, such as --s0.
    """
    placeholders = {name: f"#fe{index:04x}" for index, name in enumerate(LIGHT_COLORS)}
    text = io.StringIO()
    with _use_style(_build_rc_params(layout, placeholders)):
        figure = _draw(chart, layout, placeholders)
        _set_margins(figure, chart, layout, above=0, below=0)
        figure.savefig(text, format="svg", transparent=True, metadata=_NO_METADATA["svg"])
    return _to_inline_svg(text.getvalue(), colours=placeholders, prefix=f"{chart.plot.name}-{layout.name}-")


def _to_inline_svg(svg_text: str, *, colours: Mapping[str, str], prefix: str) -> Markup:
    """Convert a matplotlib SVG file to an element without a prologue, style sheet, font or fixed size.

    Args:
        svg_text: Contents of the file. matplotlib has escaped its text, and only the tags are changed here.
        colours: CSS variable name → its placeholder colour in the file.
        prefix: Prepended to every id, since ids must be unique within the page.
    """
    drawing = svg_text[svg_text.index("<svg") :]
    drawing = re.sub(r"<defs>\s*<style.*?</style>\s*</defs>", "", drawing, flags=re.DOTALL)
    names = {colour: name for name, colour in colours.items()}

    def convert(match: re.Match[str]) -> str:
        tag = re.sub(r"font-family: [^;\"]*;?\s*", "", match[0])
        tag = re.sub(r'(\bid="|xlink:href="#|url\(#)', rf"\g<1>{prefix}", tag)
        return re.sub("#fe[0-9a-f]{4}", lambda colour: f"var(--{names[colour[0]]})", tag)

    drawing = re.sub("<[^>]*>", convert, drawing)
    # Of the root's attributes, keep only the viewBox.
    drawing = re.sub(r'<svg [^>]*?viewBox="([^"]*)"[^>]*>', r'<svg viewBox="\1" aria-hidden="true">', drawing, count=1)
    return Markup(drawing)


def _build_rc_params(layout: Layout, colours: Mapping[str, str]) -> dict[str, object]:
    """Build matplotlib's rcParams for a layout and a palette."""
    ink = colours["ink"]
    muted = colours["muted"]
    line_width = 0.8 * layout.scale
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
        "axes.titlesize": layout.font,
        "axes.titlepad": 0.5 * layout.font,
        "grid.linewidth": line_width,
        "axes.linewidth": line_width,
        "xtick.major.width": line_width,
        "ytick.major.width": line_width,
    }


def _draw(chart: Chart, layout: Layout, colours: Mapping[str, str]) -> PaperFigure:
    """Draw a chart's panels in a grid, without a legend or margins."""
    plot = chart.plot
    panels = chart.panels
    width = layout.width
    if layout is PAPER_LAYOUT and len(panels) > 1:
        width *= 2
    min_panel_width = MIN_PANEL_WIDTH * layout.font
    if plot.is_heat_map:
        min_panel_width *= 2
    elif not chart.is_y_shared:
        min_panel_width += 5 * layout.font
    max_columns = max(1, int(width / min_panel_width))
    num_rows = math.ceil(len(panels) / max_columns)
    num_columns = math.ceil(len(panels) / num_rows)
    height = layout.height * (0.2 + 0.8 * num_rows)
    figure = PaperFigure(figsize=(width / POINTS_PER_INCH, height / POINTS_PER_INCH))
    FigureCanvasAgg(figure)
    if chart.estimates:
        draw_forest(figure.add_subplot(), chart, layout, colours)
        return figure

    points_per_series = POINTS_PER_FIGURE // max(1, len(chart.series))
    max_points = min(MAX_POINTS, max(MIN_POINTS, points_per_series))
    panel_width = (width - 6 * layout.font) / num_columns
    x_axes = chart.panel_axes or [chart] * len(panels)
    for index, title in enumerate(panels):
        first = figure.axes[0] if index else None
        shared_x = first if chart.is_x_shared else None
        shared_y = first if chart.is_y_shared else None
        axes = figure.add_subplot(num_rows, num_columns, index + 1, sharex=shared_x, sharey=shared_y)
        _set_x_scale(axes, x_axes[index])
        axes.set_yscale("log" if plot.log else "linear")

        painter = Painter(axes, chart, colours, layout.scale, max_points)
        series = [item for item in chart.series if item.panel == title]
        if plot.is_heat_map:
            num_cells = len(chart.x_ticks) if chart.x_ticks else 1
            cell_width = panel_width / num_cells
            painter.draw_heat_map(series, font_size=min(layout.font - 1, cell_width / 3.8))
            title = ": ".join(filter(None, (title, plot.y_label)))
        else:
            painter.draw_lines(series)

        y_label = name_setting(plot.hue) if plot.is_heat_map else chart.y_label
        max_title_chars = int(1.8 * panel_width / layout.font)
        is_bottom = index + num_columns >= len(panels)
        is_left = index % num_columns == 0
        if chart.panel_axes:
            axes.set_xlabel(escape_math(elide_middle(x_axes[index].x_label, max_title_chars + 4)))
        else:
            axes.set_xlabel(escape_math(chart.x_label) if is_bottom else "")
        if not plot.searched:
            axes.set_title(escape_math(elide_middle(title, max_title_chars)))
        axes.set_ylabel(escape_math(y_label) if is_left else "")
        # This also creates the first ticks, whose style those of a later drawing copy.
        axes.tick_params(which="both", labelleft=is_left or not chart.is_y_shared)

    if not plot.is_heat_map:
        for axes, x_axis in zip(figure.axes, x_axes, strict=True):
            axes.set_ylim(*plot.y_limits)
            _format_x_ticks(axes, x_axis, panel_width / layout.font)
            _format_y_ticks(axes, log=plot.log)
    return figure


def _set_x_scale(axes: Axes, chart: Chart) -> None:
    """Set the scale of the x axis. On a log axis, a zero is one average step of the grid from the next value."""
    if not (chart.is_x_log or chart.is_x_near_one) or chart.plot.is_heat_map:
        return
    if chart.is_x_near_one:
        axes.set_xscale("function", functions=(_to_log_complement, _from_log_complement))
        return
    if 0 not in (chart.x_ticks or ()):
        axes.set_xscale("log")
        return
    _, *positive = sorted(chart.x_ticks or ())
    decades_per_step = math.log10(positive[-1] / positive[0]) / (len(positive) - 1)
    axes.set_xscale("symlog", linthresh=positive[0], linscale=0.9 * decades_per_step)  # matplotlib divides by 0.9


def _to_log_complement(x: Points) -> Points:
    """Compute -ln(1 - x). It is finite at 1, where the default range of an axis ends."""
    return -np.log(np.maximum(1 - x, np.finfo(float).eps))


def _from_log_complement(position: Points) -> Points:
    return -np.expm1(-position)


def _format_x_ticks(axes: Axes, chart: Chart, width: float) -> None:
    """Label the x axis, which is `width` font sizes wide. A setting gets those of its tested values that fit."""
    axes.xaxis.set_minor_locator(NullLocator())
    if not chart.x_ticks:
        _format_progress_ticks(axes, chart, width)
        return
    values = sorted(chart.x_ticks)
    scale = axes.xaxis.get_transform()
    scaled = scale.transform(np.array(values)).tolist()
    span = scaled[-1] - scaled[0]

    # From left to right, keep each label that does not touch the previous label. Positions are in font sizes.
    ticks = []
    first_free_position = -math.inf
    last_free_position = math.inf
    if len(chart.panels) > 1:  # the first label of the next panel
        last_free_position = 1.1 * width - 0.29 * len(chart.x_ticks[values[0]])
    for value, scaled_value in zip(values, scaled, strict=True):
        position = 0.85 * width * (scaled_value - scaled[0]) / (span or 1)
        half_width = 0.29 * len(chart.x_ticks[value])
        if position - half_width > first_free_position and position + half_width < last_free_position:
            ticks.append(value)
            first_free_position = position + half_width + MIN_TICK_GAP
    axes.set_xticks(ticks, [escape_math(chart.x_ticks[value]) for value in ticks])

    if len(values) > 1:  # a value at which all runs diverged has no point that would extend the axis
        pad = (0.07 if len(values) > 2 else 0.25) * span
        ends = np.array([scaled[0] - pad, scaled[-1] + pad])
        for series in chart.series:  # a point may be next to its tick
            positions = scale.transform(series.curve.x)
            ends[0] = positions.min(initial=ends[0] + 0.04 * span) - 0.04 * span
            ends[1] = positions.max(initial=ends[1] - 0.04 * span) + 0.04 * span
        axes.set_xlim(*scale.inverted().transform(ends))


def _format_progress_ticks(axes: Axes, chart: Chart, width: float) -> None:
    format_x = {"bytes": _format_bytes_tick, "flops": _format_power_tick}.get(chart.plot.x, format_tick)
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: format_x(value)))
    low, high = axes.get_xlim()
    if not chart.is_x_log:
        tick_width = 5.5 if chart.plot.x == "flops" else 3.5
        max_ticks = min(7, int(width / tick_width))
        axes.xaxis.set_major_locator(MaxNLocator(max_ticks, steps=[1, 2, 2.5, 5, 10]))
    elif chart.plot.is_response:  # labels such as 0.0003 need room
        num_powers = math.floor(math.log10(high)) - math.floor(math.log10(low))
        axes.xaxis.set_major_locator(LogLocator(subs=(1.0,) if num_powers > 1 else (1.0, 3.0)))
    elif high < 100 * low:  # the powers of ten may give only one tick
        multiples = (1.0, 3.0) if high > 20 * low else (1.0, 2.0, 5.0)
        axes.xaxis.set_major_locator(LogLocator(subs=multiples))


def _format_power_tick(value: float) -> str:
    """Format a number with its power of ten, as in 2.5×10¹⁵."""
    if value == 0:
        return "0"
    mantissa, _, exponent = f"{value:e}".partition("e")
    power = "10" + str(int(exponent)).translate(_SUPERSCRIPTS)
    return power if float(mantissa) == 1 else f"{float(mantissa):g}×{power}"


def _format_bytes_tick(value: float) -> str:
    """Format a byte count with a decimal unit, as in 1.5GB. `format_tick` writes billions as B."""
    return f"{format_tick(value).replace('B', 'G')}B"


def _format_y_ticks(axes: Axes, *, log: bool) -> None:
    """Label y ticks with plain numbers. A log axis that spans less than a decade gets evenly spaced ticks."""
    low, high = axes.get_ylim()
    is_evenly_spaced = not log or high < 8 * low
    if is_evenly_spaced:
        axes.yaxis.set_major_locator(MaxNLocator(6, steps=[1, 2, 2.5, 5, 10]))
        axes.yaxis.set_minor_locator(NullLocator())
    elif high < 1000 * low:
        axes.yaxis.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0)))
    plain = ScalarFormatter(useOffset=False)  # gives all ticks the same number of decimals
    is_plain = is_evenly_spaced and 0.01 < max(-low, high) < 1000
    axes.yaxis.set_major_formatter(plain if is_plain else FuncFormatter(lambda value, _: format_tick(value)))
    axes.yaxis.set_minor_formatter(NullFormatter())


def _set_margins(figure: Figure, chart: Chart, layout: Layout, *, above: float, below: float) -> None:
    """Set the margins for ticks and labels, plus `above` and `below` points of extra space.

    matplotlib's layout engine would draw every figure twice and give each figure's axes a different width.
    """
    axes = figure.axes[0]
    if chart.estimates:
        set_forest_margins(axes, layout, above=above, below=below)
        return
    tick_labels = axes.yaxis.get_major_formatter().format_ticks(axes.get_yticks().tolist())
    tick_chars = max(4 if chart.is_y_shared else 6, *map(len, tick_labels))
    width, height = figure.get_size_inches() * POINTS_PER_INCH
    title_height = (1.8 if axes.get_title() else 0.5) * layout.font
    left = (0.58 * tick_chars + 2.4) * layout.font  # a digit is 0.58 em of the labels' font wide
    figure.subplots_adjust(
        left=left / width,
        right=1 - 1.2 * layout.font / width,
        top=1 - (above + title_height) / height,
        bottom=(3.5 * layout.font + below) / height,
        wspace=0.2 if chart.panel_axes else 0.1,
        hspace=0.4,
    )
    if not chart.is_y_shared:  # every panel has a title and labels on both axes
        figure.subplots_adjust(wspace=0.3, hspace=0.55)


# --- fallback fonts ---------------------------------------------------------------------------------------------------


def select_font_families(texts: Sequence[str]) -> tuple[list[str], set[str]]:
    """Return the font families that cover the texts, default font first, and the characters that no font covers."""
    default_font = findfont(FontProperties(family=[DEFAULT_FONT]))
    missing = set("".join(texts)) - _read_charset(default_font)
    families = [DEFAULT_FONT]
    regular_fonts = {(font.name, font.fname) for font in fontManager.ttflist if _is_regular(font)}
    for name, path in sorted(regular_fonts):
        if not missing:
            break
        covered = missing & _read_charset(path)
        if covered:
            families.append(name)
            missing -= covered
    return families, missing


def _is_regular(font: FontEntry) -> bool:
    """Check whether a font is its family's regular face. Last Resort is excluded: its glyphs are placeholders."""
    return font.style == "normal" and font.weight == 400 and not font.name.startswith("Last Resort")


@cache
def _read_charset(path: str) -> set[str]:
    return {chr(code) for code in get_font(path).get_charmap()}
