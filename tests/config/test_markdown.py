"""Escaped text is checked against a real Markdown renderer."""

import html
import random

from markdown_it import MarkdownIt

from llama_c4.config.formatting import escape_markdown


def test_escaped_text_renders_literally():
    renderer, rng = MarkdownIt("commonmark").enable(["table", "strikethrough"]), random.Random(0)
    fragments = [*"\\`*_[]()<>|~&#-+=!. \n1a", "<unk>", "&amp;", "1. ", "---"]
    for _ in range(1000):
        text = " ".join("".join(rng.choices(fragments, k=rng.randint(1, 8))).split()) or "a"
        assert renderer.render(escape_markdown(text)) == f"<p>{html.escape(text)}</p>\n"


def test_ordinary_names_and_numbers_are_unchanged():
    assert escape_markdown("-0.5 at optim.weight_decay=1e-3") == "-0.5 at optim.weight_decay=1e-3"
