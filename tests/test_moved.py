"""Released module paths keep working."""

import importlib
import pickle
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest

import llama_c4
from llama_c4._moved import MOVED
from llama_c4.launch.campaign.select import select_slot
from llama_c4.results.runs.run_summary import RunSummary
from llama_c4.storage.study_roles import StudyRole


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_both_paths_name_one_module(old, new):
    assert importlib.import_module(old) is importlib.import_module(new)
    assert sys.modules[new].__spec__.name == new


def test_the_package_imports_only_current_paths():
    """The layer check cannot see through a released path, which may lead to a higher layer."""
    statement = re.compile(rf"^ *(from|import) ({'|'.join(map(re.escape, MOVED))})\b", re.MULTILINE)
    files = Path(llama_c4.__file__).parent.rglob("*.py")
    assert [file for file in files if statement.search(file.read_text())] == []


def test_the_package_of_studies_does_not_hide_the_function_tune():
    importlib.import_module("llama_c4.launch.tune.jobs")
    assert llama_c4.tune is llama_c4.api.tune


def test_names_in_job_folders_resolve_to_the_current_function():
    assert pkgutil.resolve_name("llama_c4.campaign.select:select_slot") is select_slot
    assert pickle.loads(b"cllama_c4.campaign.select\nselect_slot\n.") is select_slot


def test_pickled_summaries_of_a_study_find_their_classes():
    assert pickle.loads(b"cllama_c4.studies.results.run_summary.record\nRunSummary\n.") is RunSummary
    assert pickle.loads(b"cllama_c4.studies.results.study_roles\nStudyRole\n.") is StudyRole


def test_a_missing_submodule_is_reported_under_the_requested_name():
    with pytest.raises(ModuleNotFoundError, match=r"llama_c4\.benchmark\.nothing"):
        importlib.import_module("llama_c4.benchmark.nothing")


@pytest.mark.slow
def test_python_m_runs_a_moved_module():
    command = [sys.executable, "-m", "llama_c4.physics.crossed_seeds", "--help"]
    process = subprocess.run(command, capture_output=True, text=True)
    assert (process.returncode, process.stderr) == (0, "") and "usage:" in process.stdout
