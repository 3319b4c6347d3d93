"""The recorded diff restores the package's modules, and holds nothing else."""

import subprocess

from llama_c4.runtime.package_diff import (
    DIFF_FILE,
    list_differing_files,
    read_recorded_diff,
    read_uncommitted_diff,
    record_package_diff,
)
from tests.package_state import format_diff, set_package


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


def test_run_keeps_the_diffs_of_earlier_attempts_and_follows_no_link(tmp_path, monkeypatch):
    diffs = [format_diff("first"), format_diff("first"), format_diff("second"), None]
    for diff in diffs:
        set_package(monkeypatch, "hash", diff)
        record_package_diff(tmp_path)
        assert read_recorded_diff(tmp_path) == diff
    assert [path.read_text() for path in sorted(tmp_path.iterdir())] == diffs[1:3]
    (tmp_path / DIFF_FILE).symlink_to(f"{DIFF_FILE}.old-1")
    assert read_recorded_diff(tmp_path) is None
