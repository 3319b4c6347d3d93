"""Escaped text is checked against a real Markdown renderer."""

import html
import random

import pytest
from markdown_it import MarkdownIt

from llama_c4.results.document import (
    Bullets,
    Code,
    Facts,
    Figure,
    Markup,
    Paragraph,
    Section,
    Span,
    Table,
    element,
    to_html,
    to_markdown,
)


@pytest.mark.slow
def test_escaped_text_renders_literally():
    renderer, rng = MarkdownIt("commonmark").enable(["table", "strikethrough"]), random.Random(0)
    fragments = [*"\\`*_[]()<>|~&#-+=!. \n1a", "<unk>", "&amp;", "1. ", "---", "[1, 2]", ": "]
    for _ in range(1000):
        text = " ".join("".join(rng.choices(fragments, k=rng.randint(1, 8))).split()) or "a"
        assert renderer.render(to_markdown(Paragraph(text))) == f"<p>{html.escape(text)}</p>\n"
        assert renderer.render(to_markdown(Paragraph(Span(text)))) == f"<p><code>{html.escape(text)}</code></p>\n"


def test_ordinary_names_and_numbers_are_unchanged():
    text = "-0.5 at optim.weight_decay=1e-3, 95% CI [-0.6, +0.4], p < 0.01"
    assert to_markdown(Paragraph(text)) == f"{text}\n"


@pytest.mark.parametrize(
    ("child", "shown"), [("<b>", "&lt;b&gt;"), (Markup("<b>"), "<b>"), (["<", Markup("<hr>")], "&lt;<hr>")]
)
def test_element_escapes_text_and_attributes(child, shown):
    assert element("p", child) == f"<p>{shown}</p>"
    assert element("p", attributes={"title": '"<'}) == '<p title="&quot;&lt;"></p>'


def test_both_formats_show_the_text_of_every_block_literally():
    name = "<i>$a_$ | *b* ``` \x1b"
    blocks = [
        Paragraph((name, " ", Span(name, "strong"))),
        Bullets([name]),
        Facts([(name, name, name)]),
        Table([name], [[Span(name)]], [name]),
        Figure("Loss", {}, name, file="my figures/loss.png"),
        Code(name.replace("\x1b", "\\x1b")),
        None,
    ]
    document = Section(name, [Section(name, blocks)])
    rendered = MarkdownIt().enable("table").render(to_markdown(document))
    for page in (to_html(document), rendered):
        assert page.count("&lt;i&gt;$a_$ | *b* ``` \\x1b") == 13
        assert page.count("<h1>") == page.count("<h2>") == 1 and "<i>" not in page
    assert 'src="my%20figures/loss.png"' in rendered
