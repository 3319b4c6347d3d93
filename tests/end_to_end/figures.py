"""Skip the drawing of a report's figures, which takes seconds. The charts, captions and legends are still built."""

import pytest

RENDER = "llama_c4.results.report.plotting.render"


def skip_figure_files(patch: pytest.MonkeyPatch) -> None:
    """Write a placeholder into each figure file. The page keeps its drawings."""
    patch.setattr(f"{RENDER}.render_figure_file", lambda *_: b"figure")


def skip_figures(patch: pytest.MonkeyPatch) -> None:
    """Draw neither the figure files nor the figures in the page."""
    skip_figure_files(patch)
    patch.setattr(f"{RENDER}.render_svg", lambda *_: "")
