"""The recorded diff restores the package's modules, and holds nothing else."""

import os
import shutil
import subprocess
import sys

import pytest

from llama_c4.runtime.code_version import PACKAGE_DIR, read_git_state, read_uncommitted_diff
from llama_c4.storage.checkpoint.paths import DIFF_FILE
from llama_c4.storage.package_edits import list_differing_files, read_recorded_diff, record_package_diff
from tests.package_state import format_diff, set_package


@pytest.mark.slow
def test_diff_restores_edited_new_and_deleted_modules_and_omits_other_files(tmp_path):
    def git(*arguments, text=None):
        settings = ["-c", "user.name=n", "-c", "user.email=e@example.org", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", "-C", tmp_path, *settings, *arguments], input=text, text=True, check=True)

    def write(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)

    write({"llama_c4/optim/a.py": "a = 1\n\n", "llama_c4/gone.py": "b = 1\n", "train.py": "", ".gitignore": "key.py"})
    assert read_uncommitted_diff(tmp_path) == ""
    write({"llama_c4/conf.py": ""})  # as in a checkout without git
    assert read_uncommitted_diff(tmp_path) is None
    git("init", "-q")
    assert read_uncommitted_diff(tmp_path) is None
    git("config", "diff.noprefix", "true")
    git("config", "color.ui", "always")
    git("add", ".")
    git("commit", "-q", "-m", "one")
    assert read_uncommitted_diff(tmp_path) == ""

    modules = {"llama_c4/optim/a.py": "a = 2\n\n", "llama_c4/new/__init__.py": "", "llama_c4/new/c.py": "c = 1\nd = 2"}
    write(modules | dict.fromkeys(["train.py", "llama_c4/notes.txt", "llama_c4/key.py"], "private"))
    (tmp_path / "llama_c4/link.py").symlink_to(tmp_path / "train.py")
    (tmp_path / "llama_c4/gone.py").unlink()
    diff = read_uncommitted_diff(tmp_path)
    assert list_differing_files("", diff) == sorted([*modules, "llama_c4/gone.py"]) and "private" not in diff
    git("add", "llama_c4/new")
    assert list_differing_files(diff, read_uncommitted_diff(tmp_path)) == []

    git("reset", "-q", "--hard")
    git("apply", text=diff)
    assert {name: (tmp_path / name).read_text() for name in modules} == modules
    assert not (tmp_path / "llama_c4/gone.py").exists()


def test_git_status_does_not_write_the_index(tmp_path):
    (tmp_path / "a.py").write_text("")
    for arguments in (["init", "-q"], ["add", "."], ["commit", "-q", "-m", "one"]):
        settings = ["-c", "user.name=n", "-c", "user.email=e@example.org", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", "-C", tmp_path, *settings, *arguments], check=True)
    os.utime(tmp_path / "a.py", (1, 1))  # a status that takes the lock stores the new time
    index = (tmp_path / ".git/index").read_bytes()
    assert read_git_state(tmp_path)["dirty"] is False
    assert (tmp_path / ".git/index").read_bytes() == index


def test_run_keeps_the_diffs_of_earlier_attempts_and_follows_no_link(tmp_path, monkeypatch):
    diffs = [format_diff("first"), format_diff("first"), format_diff("second"), None]
    for diff in diffs:
        set_package(monkeypatch, "hash", diff)
        record_package_diff(tmp_path)
        assert read_recorded_diff(tmp_path) == diff
    assert [path.read_text() for path in sorted(tmp_path.iterdir())] == diffs[1:3]
    (tmp_path / DIFF_FILE).symlink_to(f"{DIFF_FILE}.old-1")
    assert read_recorded_diff(tmp_path) is None


EDIT_AND_RECORD = """
from pathlib import Path
from llama_c4.runtime import code_version
from llama_c4.storage import package_edits
for name in ("log.py", "model/llama.py"):  # only the first is imported
    with open(f"llama_c4/{name}", "a") as file:
        file.write("EDITED = True\\n")
code_version.warn_about_stale_modules()
package_edits.record_package_diff(Path())
Path("environment.json").write_text('{"modules_hash": "%s"}' % code_version.hash_package())
"""
LIST_EDITS = """
from pathlib import Path
from llama_c4.runtime.code_version import warn_about_stale_modules
from llama_c4.storage.package_edits import list_package_edits
warn_about_stale_modules()
print(*list_package_edits(Path()))
"""


@pytest.mark.slow
def test_edit_of_an_imported_module_is_not_recorded_as_trained(tmp_path):
    def run(*command):
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)

    shutil.copytree(PACKAGE_DIR, tmp_path / "llama_c4", ignore=shutil.ignore_patterns("__pycache__"))
    run("git", "init", "-q")
    run("git", "add", ".")
    run("git", "-c", "user.name=n", "-c", "user.email=e@example.org", "-c", "commit.gpgsign=false", "commit", "-m", "a")
    assert "restart Python" in run(sys.executable, "-c", EDIT_AND_RECORD).stderr
    assert read_recorded_diff(tmp_path).count("+EDITED") == 1

    restarted = run(sys.executable, "-c", LIST_EDITS)
    assert (restarted.stdout, restarted.stderr) == ("llama_c4/log.py\n", "")
    run("git", "checkout", "llama_c4")
    run("git", "apply", DIFF_FILE)
    assert list_differing_files("", read_uncommitted_diff(tmp_path)) == ["llama_c4/model/llama.py"]
    assert run(sys.executable, "-c", LIST_EDITS).stdout == "llama_c4/log.py\n"  # an earlier edit may have been trained
