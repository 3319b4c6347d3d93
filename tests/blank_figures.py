"""Skip the drawing of a report's figures, which takes seconds. The charts, captions and legends are still built."""

from llama_c4.results.document import Markup


def skip_figure_files(patch):
    """Write a placeholder into each figure file. The page keeps its drawings."""
    patch.setattr("llama_c4.results.report.html.render_figure_file", lambda *_: b"figure")


def skip_inline_figures(patch):
    """Put an empty drawing into the page for each figure. The files keep their drawings."""
    patch.setattr("llama_c4.results.report.figures.render_svg", lambda *_: Markup("<svg></svg>"))


def skip_figures(patch):
    """Draw no figure, in the page or in a file."""
    skip_figure_files(patch)
    skip_inline_figures(patch)
