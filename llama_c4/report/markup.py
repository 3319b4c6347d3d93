"""Build HTML with automatic escaping: every string that is not `Markup` is escaped."""

from __future__ import annotations

import html
from collections.abc import Iterable, Mapping

_VOID_TAGS = ("meta", "link")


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


def _escape_child(child: str | Iterable[str]) -> str:
    if isinstance(child, Markup):
        return child
    return html.escape(child, quote=False) if isinstance(child, str) else join_markup(*child)
