"""Build HTML with automatic escaping: every string that is not `Markup` is escaped."""

from __future__ import annotations

import html
from collections.abc import Iterable, Mapping, Sequence

_VOID_TAGS = ("meta", "link")
MAX_ROWS = 50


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
    attribute_text = "".join(f' {key}="{html.escape(value, quote=True)}"' for key, value in all_attributes.items())
    if name in _VOID_TAGS:
        return Markup(f"<{name}{attribute_text}>")
    return Markup(f"<{name}{attribute_text}>{join_markup(*children)}</{name}>")


def join_markup(*children: str | Iterable[str]) -> Markup:
    """Concatenate children, escaping plain strings."""
    return Markup("".join(_escape_child(child) for child in children))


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


def _escape_child(child: str | Iterable[str]) -> str:
    if isinstance(child, Markup):
        return child
    return html.escape(child, quote=False) if isinstance(child, str) else join_markup(*child)
