"""Compile LaTeX with the real pdflatex."""

import shutil
import subprocess

import pytest


def compile_latex(body, folder):
    """Compile an article, and fail on an error or on anything wider than the text. Skips the test without LaTeX."""
    if shutil.which("pdflatex") is None:
        pytest.skip("pdflatex is not installed; see .ci/packages")
    lines = [r"\documentclass{article}", r"\usepackage{booktabs}", r"\begin{document}", body, r"\end{document}"]
    (folder / "paper.tex").write_text("\n".join(lines), encoding="utf-8")
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "paper.tex"]
    process = subprocess.run(command, cwd=folder, capture_output=True, text=True, errors="replace", check=False)
    assert process.returncode == 0, process.stdout
    assert "Overfull" not in process.stdout
