"""The user's `lazy` imports run when their module is loaded, and one that fails stays lazy."""

import importlib
import sys

import pytest

from llama_c4.runtime.user_code.lazy_imports import resolve_lazy_imports
from llama_c4.runtime.user_code.snapshot import take_snapshot
from llama_c4.trainer.callbacks.variables import preserve_variables


def load(project, source):
    project.write("mine.py", source)
    module = importlib.import_module("mine")
    resolve_lazy_imports(take_snapshot("mine").modules)
    return module


@pytest.mark.parametrize(
    ("statement", "expression"),
    [
        ("lazy import parts.gain", "parts.gain.GAIN"),
        ("lazy import parts.gain as gain", "gain.GAIN"),
        ("lazy from parts import gain", "gain.GAIN"),
        ("lazy from parts.gain import GAIN", "GAIN"),
        ("__lazy_modules__ = ['parts.gain']\nimport parts.gain", "parts.gain.GAIN"),
        ("import indirect", "indirect.GAIN"),
        ("lazy import indirect", "indirect.GAIN"),
    ],
)
def test_later_edit_does_not_run(project, statement, expression):
    project.write("parts/__init__.py", "")
    project.write("parts/gain.py", "GAIN = 1")
    project.write("indirect.py", "lazy from parts.gain import GAIN")
    module = load(project, f"{statement}\ndef read(): return {expression}")
    project.write("parts/gain.py", "GAIN = 22")
    assert module.read() == 1


def test_import_cycle_is_resolved(project):
    project.write("helper.py", "from mine import BASE\nGAIN = BASE + 1")
    module = load(project, "lazy from helper import GAIN\nBASE = 1")
    assert type(vars(module)["GAIN"]) is int


@pytest.mark.parametrize("source", ["import absent_library", "raise SystemExit(1)", "def broken(:"])
def test_failed_import_is_reported_only_by_its_use(project, source):
    project.write("helper.py", source)
    project.write("gain.py", "")
    module = load(project, "lazy import helper\nlazy import gain\ndef use(): return helper")
    assert "gain" in sys.modules
    with pytest.raises((ImportError, SystemExit, SyntaxError)):
        module.use()


def test_import_in_a_function_is_not_run(project):
    project.write("unused_plots.py", "")
    load(project, "def draw():\n    import unused_plots")
    assert "unused_plots" not in sys.modules


def test_job_leaves_nothing_in_a_lazily_imported_list(project):
    project.write("helper.py", "SEEN = []")
    project.write("mine.py", "lazy from helper import SEEN\ndef update(): SEEN.append(1)")
    module = importlib.import_module("mine")
    with preserve_variables(["mine"]):
        module.update()
    assert module.SEEN == []
