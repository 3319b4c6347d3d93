"""Build a report's figures from drawings and line styles."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from llama_c4.studies.document import (
    Figure,
    Markup,
    element,
)
from llama_c4.studies.report.plotting.palette import LineStyle
from llama_c4.studies.report.plotting.spec import LAYOUTS, Layout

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
    dashes = {"stroke-dasharray": " ".join(f"{2 * dash:g}" for dash in style.dashes)} if style.dashes else {}
    colour = f"var(--{style.colour})"
    line = element("path", attributes={"d": "M0 6h30", "stroke": colour, "stroke-width": "2", **dashes})
    marker = element("path", attributes={"d": _MARKER_PATHS.get(style.marker, ""), "fill": colour})
    return element("svg.key", line, marker, attributes={"viewBox": "0 0 30 12", "aria-hidden": "true"})


def build_figure(
    title: str,
    draw: Callable[[Layout], Markup],
    legend: Iterable[tuple[LineStyle, str]],
    caption: str,
    *,
    name: str = "",
) -> Figure:
    """Build a figure for wide and narrow screens.

    Args:
        draw: Returns the inline SVG for a layout.
        legend: (style, label) pairs; may be empty.
    """
    keys = [(render_legend_key(style), label) for style, label in legend]
    return Figure(title, {layout.name: draw(layout) for layout in LAYOUTS}, caption, keys, name)
