"""Replace the drawing of a report's figures, which takes seconds, in tests that do not read them."""

from __future__ import annotations

import itertools

import pytest

from llama_c4.results.report.plotting import render


def fake_figure_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fill each figure file with a different number, so that a replaced file can be detected."""
    numbers = itertools.count()
    monkeypatch.setattr(render, "render_figure_file", lambda *_: str(next(numbers)).encode())


def fake_inline_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the SVG drawings out of the page. Their captions and legends remain."""
    monkeypatch.setattr(render, "render_svg", lambda *_: "")


def fake_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Draw no figure, in the page or in a file."""
    fake_figure_files(monkeypatch)
    fake_inline_figures(monkeypatch)
