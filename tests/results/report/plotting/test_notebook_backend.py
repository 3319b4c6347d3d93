"""A notebook exports its matplotlib backend to commands. matplotlib reads it on import, so these use new processes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.fake_runs import write_run

pytestmark = pytest.mark.slow


def run_python(*arguments: str, backend: str) -> str:
    environment = os.environ | {"MPLBACKEND": backend}
    done = subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_command_draws_without_the_backend_of_the_notebook(tmp_path: Path) -> None:
    run = write_run(tmp_path, "base", updates=8)
    report = tmp_path / "base.html"
    script = """
import runpy
from llama_c4.results.report import html
html.select_plots = lambda runs: []  # draw only the opening figure
runpy.run_module("llama_c4", run_name="__main__")
"""
    arguments = ["-c", script, "report", str(run), "--out", str(report)]
    run_python(*arguments, backend="module://matplotlib_inline.backend_inline")
    assert "<svg" in report.read_text()


def test_a_backend_that_exists_stays_selected() -> None:
    script = """
import os, llama_c4.results.report.plotting.render, matplotlib
print(matplotlib.get_backend(), os.environ["MPLBACKEND"])
"""
    backend = "module://matplotlib.backends.backend_svg"
    assert run_python("-c", script, backend=backend).split() == [backend, backend]
