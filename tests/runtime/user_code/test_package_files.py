"""An edit of the package's models or training code is the user's code, and an upgrade is not."""

import json
import subprocess
import sys

import pytest

from llama_c4.config.shipped_files import DIGESTS_FILE
from llama_c4.runtime.user_code import llama_files, new_files, package_files
from llama_c4.runtime.user_code.package_files import (
    MODELS_KEY,
    TRACKED_PATHS,
    TRAINING_KEY,
    format_digests,
    read_edited_sources,
)
from llama_c4.runtime.user_code.record import VERSIONS_FILE, find_changes
from llama_c4.runtime.user_code.snapshot import ORIGINALS, take_package_snapshot
from llama_c4.storage.package_edits import read_package_edits, read_run_versions
from tests.checkout import ROOT
from tests.clone import Clone
from tests.package_state import EDITED_FILE, edit_package


def test_shipped_digests_are_current():
    # The README has users add their configs to conf/, so a config counts only once git tracks it.
    command = ["git", "ls-files", "--others", "conf"]
    untracked = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.splitlines()
    lines = [line for line in format_digests().splitlines() if line.removesuffix(":") not in untracked]
    is_current = DIGESTS_FILE.read_text().splitlines() == lines
    assert is_current, (
        "A module or config was added or removed, or a file in TRACKED_PATHS has changed. For an experiment, "
        "ignore this test: runs then record your code. For a contribution, run `python scripts/record_digests.py`."
    )


@pytest.mark.parametrize(
    ("file", "line", "key"),
    [
        (EDITED_FILE, "IDEA = 1", TRAINING_KEY),
        ("llama_c4/config/budget.py", "IDEA = 1", TRAINING_KEY),
        ("llama_c4/trainer/callbacks/runner.py", "IDEA = 1", TRAINING_KEY),
        ("llama_c4/run/build.py", "IDEA = 1", TRAINING_KEY),
        ("llama_c4/runtime/seeding.py", "IDEA = 1", TRAINING_KEY),
        ("llama_c4/config/param_groups.py", "IDEA = 1", TRAINING_KEY),
        ("llama_c4/config/parametrization.py", "IDEA = 1", TRAINING_KEY),
        ("llama_c4/config/workers.py", "IDEA = 1", TRAINING_KEY),
        ("llama_c4/model/fused_llama.py", "IDEA = 1", MODELS_KEY),
        (EDITED_FILE, "# an idea", None),
        ("llama_c4/optim/.ipynb_checkpoints/muon-checkpoint.py", "IDEA = 1", None),
        ("llama_c4/model/llama.py", "IDEA = 1", None),  # it has a key of its own
        ("llama_c4/results/document.py", "IDEA = 1", None),
        ("llama_c4/commands/main.py", "IDEA = 1", None),
        ("llama_c4/run/published/export.py", "IDEA = 1", None),
        ("llama_c4/run/build.py", "# an idea", None),
    ],
)
def test_only_the_code_of_tracked_files_counts(monkeypatch, file, line, key):
    edit_package(monkeypatch, line, file)
    for tracked_key in TRACKED_PATHS:
        assert list(read_edited_sources(tracked_key)) == ([file] if tracked_key == key else [])


@pytest.mark.parametrize(
    ("importer", "key", "is_importer_recorded"),
    [
        (EDITED_FILE, TRAINING_KEY, True),
        ("llama_c4/model/fused_llama.py", MODELS_KEY, True),
        ("llama_c4/model/llama.py", MODELS_KEY, False),  # it has a key of its own
    ],
)
def test_new_file_counts_only_through_a_tracked_importer(monkeypatch, tmp_path, importer, key, is_importer_recorded):
    helper = "llama_c4/results/my_style.py"
    line = "from llama_c4.results import my_style"
    sources = {helper: b"COLOR = 'red'\n", "llama_c4/results/table_formats.py": line.encode()}
    (tmp_path / helper).parent.mkdir(parents=True)
    for file, source in sources.items():
        (tmp_path / file).write_bytes(source)
    monkeypatch.setattr(new_files, "IMPORT_ROOT", tmp_path)
    monkeypatch.setattr(new_files, "list_new_files", lambda: (helper,))
    monkeypatch.setattr(package_files, "list_module_files", lambda: list(sources))
    monkeypatch.setattr(package_files, "read_source", sources.get)
    assert take_package_snapshot(key) == ORIGINALS[key]

    if importer in llama_files.LLAMA_DIGEST:
        monkeypatch.setattr(llama_files, "read_llama_sources", lambda: {importer: line.encode()})
    else:
        edit_package(monkeypatch, line, importer)
    expected = {importer, helper} if is_importer_recorded else {helper}
    for tracked_key in TRACKED_PATHS:
        assert take_package_snapshot(tracked_key).files.keys() == (expected if tracked_key == key else set())


def test_recorded_edit_of_a_file_that_has_moved_stays_an_edit(tmp_path):
    moved = "llama_c4/trainer/callback_runner.py"
    assert not (ROOT / moved).exists()
    version = {"target": ORIGINALS[TRAINING_KEY].target, "libraries": {}, "provider": None, "affects_training": True}
    current = {TRAINING_KEY: take_package_snapshot(TRAINING_KEY)}
    (tmp_path / VERSIONS_FILE).parent.mkdir()
    for files in ({}, {moved: "0" * 64}):
        (tmp_path / VERSIONS_FILE).write_text(json.dumps({TRAINING_KEY: [version | {"files": files}]}))
        changes = find_changes(read_run_versions(tmp_path), current)
        assert [moved in change for change in changes] == [True] * len(files)
        assert list(read_package_edits(tmp_path)) == [TRAINING_KEY] * len(files)


LIST_EDITS = """
from llama_c4.runtime.user_code.package_files import TRAINING_KEY, read_edited_sources
print(list(read_edited_sources(TRAINING_KEY)))
"""
EDIT_WHILE_RUNNING = f"""
import importlib
import llama_c4.training_plan
{LIST_EDITS}
for name in ("training_plan.py", "optim/muon.py"):  # only the first is imported
    with open(f"llama_c4/{{name}}", "a") as file:
        file.write("IDEA = 1\\n")
{LIST_EDITS}
importlib.reload(llama_c4.training_plan)
{LIST_EDITS}
"""


@pytest.mark.slow
def test_clone_records_the_code_that_runs_until_new_digests_make_it_an_upgrade(tmp_path, monkeypatch):
    clone = Clone(tmp_path)
    output = clone._call(sys.executable, "-c", EDIT_WHILE_RUNNING, code=1)
    assert output.startswith(f"[]\n{[EDITED_FILE]}\n")
    assert "The imported version runs" in output and "ConfigError" in output

    clone.commit()
    assert clone._call(sys.executable, "-c", LIST_EDITS) == f"{[EDITED_FILE, 'llama_c4/training_plan.py']}\n"
    monkeypatch.delenv("LLAMA_C4_TEST_DIGESTS", raising=False)
    clone._call(sys.executable, "-c", (ROOT / "scripts/record_digests.py").read_text())
    assert clone._call(sys.executable, "-c", LIST_EDITS) == "[]\n"
