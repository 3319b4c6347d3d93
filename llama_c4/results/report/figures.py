"""Build a report's figures from charts and drawings."""

from llama_c4.results.document import Figure, Markup, element
from llama_c4.results.report.interactive import chart_to_json
from llama_c4.results.report.plotting.chart import Chart
from llama_c4.results.report.plotting.palette import LineStyle
from llama_c4.results.report.plotting.spec import LAYOUTS, WIDE_LAYOUT
lazy from llama_c4.results.report.plotting.render import render_svg

# Outlines of matplotlib's markers in a box of 30 x 12 around (15, 6).
_MARKER_PATHS = {
    "o": "M11 6a4 4 0 1 0 8 0a4 4 0 1 0-8 0z",
    "s": "M11.5 2.5h7v7h-7z",
    "^": "M15 1.5l4.5 8.5h-9z",
    "D": "M15 1l5 5l-5 5l-5-5z",
    "v": "M15 10.5l4.5-8.5h-9z",
    "P": "M13.5 1.5h3v3h3v3h-3v3h-3v-3h-3v-3h3z",
}


def render_legend_key(style: LineStyle) -> Markup:
    """Render a legend key: colour, dashes and marker."""
    colour = f"var(--{style.colour})"
    line_attributes = {"d": "M0 6h30", "stroke": colour, "stroke-width": "2"}
    if style.dashes:
        line_attributes["stroke-dasharray"] = " ".join(f"{2 * dash:g}" for dash in style.dashes)
    line = element("path", attributes=line_attributes)
    marker = element("path", attributes={"d": _MARKER_PATHS.get(style.marker, ""), "fill": colour})
    return element("svg.key", line, marker, attributes={"viewBox": "0 0 30 12", "aria-hidden": "true"})


def build_chart_figure(chart: Chart, file: str = "") -> Figure:
    """Build a chart's figure. Loss curves are interactive, with one drawing for print and for browsers without scripts.

    Args:
        file: Relative URL of the chart's image file, if it has one.
    """
    data = chart_to_json(chart)
    layouts = {"any": WIDE_LAYOUT} if data else {layout.name: layout for layout in LAYOUTS}
    drawings = {screen: render_svg(chart, layout) for screen, layout in layouts.items()}
    legend = [] if chart.plot.is_heat_map else [(render_legend_key(style), label) for style, label in chart.legend]
    return Figure(chart.plot.title, drawings, chart.caption, legend, chart.plot.name, file, data)
