"""Build HTML. In every string that is not `Markup`, HTML syntax and control characters are escaped."""

from __future__ import annotations

import html
from collections.abc import Callable, Iterable, Mapping, Sequence

from llama_c4.config.formatting import escape_control_characters
from llama_c4.studies.report.plotting.palette import get_line_style
from llama_c4.studies.report.plotting.spec import LAYOUTS, Layout

_VOID_TAGS = ("meta", "link")
MAX_ROWS = 50


# Outlines of matplotlib's markers in a box of 30 x 12 around (15, 6).
_MARKER_PATHS = {
    "o": "M11 6a4 4 0 1 0 8 0a4 4 0 1 0-8 0z",
    "s": "M11.5 2.5h7v7h-7z",
    "^": "M15 1.5l4.5 8.5h-9z",
    "D": "M15 1l5 5l-5 5l-5-5z",
    "v": "M15 10.5l4.5-8.5h-9z",
    "P": "M13.5 1.5h3v3h3v3h-3v3h-3v-3h-3v-3h3z",
}


class Markup(str):
    """A string of safe HTML, which is inserted without escaping."""

    __slots__ = ()


EMPTY_MARKUP = Markup("")


def element(tag: str, *children: str | Iterable[str], attributes: Mapping[str, str] | None = None) -> Markup:
    """Build an HTML element, escaping attribute values and all children that are not `Markup`.

    Args:
        tag: Name of the element, optionally with a class: `td.number`.
        children: Strings, `Markup`, or iterables of them.
    """
    name, _, css_class = tag.partition(".")
    all_attributes = ({"class": css_class} if css_class else {}) | dict(attributes or {})
    attribute_text = "".join(
        f' {key}="{html.escape(_escape_unprintable(value))}"' for key, value in all_attributes.items()
    )
    if name in _VOID_TAGS:
        return Markup(f"<{name}{attribute_text}>")
    return Markup(f"<{name}{attribute_text}>{join_markup(*children)}</{name}>")


def join_markup(*children: str | Iterable[str]) -> Markup:
    """Concatenate children, escaping plain strings."""
    return Markup("".join(_escape_child(child) for child in children))


def escape_multiline(text: str) -> Markup:
    """Escape only HTML syntax, for text that keeps its line breaks and tabs, such as commands to copy."""
    return Markup(html.escape(text, quote=False))


def render_table(columns: Sequence[tuple[str, str]], rows: Iterable[Sequence[str]], *, noun: str = "") -> Markup:
    """Render a table that scrolls horizontally if it is wider than the page.

    Args:
        columns: Each column's heading and the CSS class of its cells. Without any heading, there is no header row.
        noun: What the rows are, in the plural. If given, a table with more than `MAX_ROWS` rows is collapsed.
    """
    head = [element("th.number" if style == "number" else "th", heading) for heading, style in columns]
    body = [element("tr", [element(f"td.{c[1]}", x) for c, x in zip(columns, row, strict=True)]) for row in rows]
    has_head = any(heading for heading, _ in columns)
    table = render_scrolling_table(element("thead", element("tr", head)) if has_head else "", element("tbody", body))
    is_collapsed = noun and len(body) > MAX_ROWS
    return element("details", element("summary", f"All {len(body):,} {noun}"), table) if is_collapsed else table


def render_scrolling_table(*parts: str | Iterable[str]) -> Markup:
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


def render_figure(
    title: str, draw: Callable[[Layout], Markup], legend: Iterable[tuple[int, str]], caption: str, *, anchor: str = ""
) -> Markup:
    """Render a figure for wide and narrow screens.

    Args:
        draw: Returns the inline SVG for a layout.
        legend: (style index, label) pairs; may be empty.
    """
    drawings = [element(f"div.{layout.name}", draw(layout)) for layout in LAYOUTS]
    items = [element("li", render_legend_key(index), element("span", label)) for index, label in legend]
    parts = element("h3", title), drawings, element("ul.legend", items) if items else "", element("figcaption", caption)
    return element("figure", *parts, attributes={"id": anchor} if anchor else {})


def _escape_child(child: str | Iterable[str]) -> str:
    if isinstance(child, Markup):
        return child
    return html.escape(_escape_unprintable(child), quote=False) if isinstance(child, str) else join_markup(*child)


def _escape_unprintable(text: str) -> str:
    return text if text.isprintable() else escape_control_characters(text)
