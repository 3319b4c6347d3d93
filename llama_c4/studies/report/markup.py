"""Build a report's figures from drawings and line styles."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from llama_c4.studies.document import (
    Figure,
    Markup,
    element,
    to_html,
)
from llama_c4.studies.report.plotting.palette import get_line_style
from llama_c4.studies.report.plotting.spec import LAYOUTS, Layout

__all__ = ["EMPTY_MARKUP", "Markup", "element"]


# Outlines of matplotlib's markers in a box of 30 x 12 around (15, 6).
_MARKER_PATHS = {
    "o": "M11 6a4 4 0 1 0 8 0a4 4 0 1 0-8 0z",
    "s": "M11.5 2.5h7v7h-7z",
    "^": "M15 1.5l4.5 8.5h-9z",
    "D": "M15 1l5 5l-5 5l-5-5z",
    "v": "M15 10.5l4.5-8.5h-9z",
    "P": "M13.5 1.5h3v3h3v3h-3v3h-3v-3h-3v-3h3z",
}


EMPTY_MARKUP = Markup("")


def render_scrolling_table(*parts: Markup) -> Markup:
    """Wrap a table's head and body, whose cells the caller has rendered."""
    return element("div.scroll", element("table", *parts), attributes={"tabindex": "0"})


def render_legend_key(index: int) -> Markup:
    """Render the legend key (colour, dashes and marker) of a style index."""
    style = get_line_style(index)
    dashes = {"stroke-dasharray": " ".join(f"{2 * dash:g}" for dash in style.dashes)} if style.dashes else {}
    colour = f"var(--{style.colour})"
    line = element("path", attributes={"d": "M0 6h30", "stroke": colour, "stroke-width": "2", **dashes})
    marker = element("path", attributes={"d": _MARKER_PATHS[style.marker], "fill": colour})
    return element("svg.key", line, marker, attributes={"viewBox": "0 0 30 12", "aria-hidden": "true"})


def build_figure(
    title: str, draw: Callable[[Layout], Markup], legend: Iterable[tuple[int, str]], caption: str, *, name: str = ""
) -> Figure:
    """Build a figure for wide and narrow screens.

    Args:
        draw: Returns the inline SVG for a layout.
        legend: (style index, label) pairs; may be empty.
    """
    keys = [(render_legend_key(index), label) for index, label in legend]
    return Figure(title, {layout.name: draw(layout) for layout in LAYOUTS}, caption, keys, name)


def render_figure(
    title: str, draw: Callable[[Layout], Markup], legend: Iterable[tuple[int, str]], caption: str
) -> Markup:
    return to_html(build_figure(title, draw, legend, caption))
