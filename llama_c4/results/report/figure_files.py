"""Recognize the figure files of an earlier report, so that rewriting it removes none of the user's files."""

import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

_COMMENT_START = "<!-- figure files:"
_PAGE_SIGNATURE = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"


def locate_figures(report: Path) -> Path:
    """Return the folder of a report's figure files."""
    return report.with_name(f"{report.stem}_figures")


def format_figure_comment(figures: Mapping[Path, bytes]) -> str:
    """Format the comment with the figure files' digests that ends a report, in HTML or Markdown."""
    digests = [_compute_digest(path, content) for path, content in figures.items()]
    return f"\n{_COMMENT_START} {' '.join(digests)} -->\n"


def find_figure_files(report: Path, folder: Path) -> list[Path]:
    """List the files in a folder that were written with a report, and have not been edited or renamed since."""
    if not _is_readable_file(report):
        return []
    text = report.read_text(encoding="utf-8", errors="replace")
    files = sorted(filter(_is_readable_file, folder.glob("*")))
    _, has_comment, digests = text.rpartition(_COMMENT_START)
    if has_comment:
        return [file for file in files if _compute_digest(file, file.read_bytes()) in digests]
    # Up to version 0.9, a page has no comment. It always came with a PNG of each figure that it shows.
    if _PAGE_SIGNATURE not in text:
        return []
    images = [file for file in files if file.suffix == ".png"]
    return [file for file in images if f'<figure id="{file.stem}"' in text]


def _is_readable_file(path: Path) -> bool:
    return os.access(path, os.R_OK) and path.is_file()


def _compute_digest(path: Path, content: bytes) -> str:
    return hashlib.sha256(os.fsencode(path.name) + content).hexdigest()[:12]
