"""Convert SVG files to inline elements that use the page's colours and fonts and do not clash with each other."""

from __future__ import annotations

import re
from collections.abc import Mapping

from llama_c4.studies.report.markup import Markup, element


def inline_svg(svg_text: str, *, colours: Mapping[str, str], prefix: str, titles: Mapping[str, str]) -> Markup:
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
