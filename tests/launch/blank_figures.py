"""Skip the drawing of figures, which takes most of a report's time, in tests that read only its text."""

from llama_c4.results.document import Markup

RENDER_MODULE = "llama_c4.results.report.plotting.render"


def use_blank_figures(monkeypatch):
    """Let reports build their charts as usual, but write empty images of them."""
    monkeypatch.setattr(f"{RENDER_MODULE}.render_figure_file", lambda *_: b"")
    monkeypatch.setattr(f"{RENDER_MODULE}.render_svg", lambda *_: Markup("<svg></svg>"))
