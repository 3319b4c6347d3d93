"""The code records of other Python versions still match the same code, and not an edit of it."""

import json
import sys
from dataclasses import replace
from types import ModuleType

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.launch.submitted_code import JOBS_FILE, check_resumed_code
from llama_c4.runtime.user_code.llama_files import read_llama_sources
from llama_c4.runtime.user_code.record import add_versions, find_changes, read_copy, read_versions
from llama_c4.runtime.user_code.snapshot import LLAMA_KEY, take_llama_snapshot, take_snapshot
from llama_c4.storage.package_edits import read_exported_code, read_package_edits, read_run_versions

SCRIPT = """
from fractions import Fraction
from decimal import Decimal
WIDTHS = range(len([index for index in range(3)]))
class Model:
    sizes = {seed: 1 for seed in WIDTHS}
    def forward(self):
        self.total: Fraction = 0
        count: Decimal = len({rate for rate in WIDTHS})
for index, seed, rate in [(1, 2, 3), (4, 5, 6)]:
    train()
"""
SCRIPT_DIGEST = "998e554b6f02"
"""As 0.23.0 computed it on Python 3.11."""

# The hashes that 0.23.0 computed on Python 3.15.
MINE_HASHES = {
    "helper.py": "76b6bdb5144b9f20551221c7150a0d28e74fe3ad16244934edcbb89ec8d898ed",
    "mine.py": "1f877db7ec5663751db297f2eedfc3e7d47b1b4cceef7c25e96292ef4d3ed152",
}
LLAMA_HASHES = {
    "llama_c4/model/initialization.py": "544870e751e7c8381d2dc6f78efab6db449926fb2207bf02f4954fe3181fffdb",
    "llama_c4/model/llama.py": "6019e9e182d349a5f0da36ae40b94859df2d72147c1909d1b3d8ce1badcb7971",
    "llama_c4/model/rope.py": "b563f0b824159a0badaf7adc5941cfa54c22cc7367a8d77d095967ba6fbbeb18",
}


def test_script_has_the_digest_of_python_3_11(monkeypatch):
    digests = []
    main = ModuleType("__main__")
    main._ih = [SCRIPT]
    main.train = lambda: digests.append(take_snapshot("__main__.Model").digest)
    monkeypatch.setitem(sys.modules, "__main__", main)
    exec(SCRIPT, vars(main))
    assert digests == [SCRIPT_DIGEST, SCRIPT_DIGEST]


def take_current():
    return {"optim": take_snapshot("mine.Mine"), LLAMA_KEY: take_llama_snapshot()}


@pytest.fixture
def stored(project):
    """The snapshots that 0.23.0 took on Python 3.15."""
    project.write("helper.py", "import math\n\nRATE = math.e\n")
    project.write("mine.py", "from helper import RATE\n\nclass Mine: ...\n")
    current = take_current()
    return {
        "optim": replace(current["optim"], files=MINE_HASHES),
        LLAMA_KEY: replace(current[LLAMA_KEY], files=LLAMA_HASHES, sources=read_llama_sources()),
    }


@pytest.mark.parametrize("is_export", [False, True])
def test_record_of_0_23_on_python_3_15_matches_until_an_edit(project, stored, tmp_path, is_export):
    folder = tmp_path / "run"
    folder.mkdir()
    add_versions(folder, stored)
    if is_export:
        files = read_exported_code(folder)
        folder = tmp_path / "export"
        for name, content in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)

    versions = read_run_versions(folder)
    assert not find_changes(versions, take_current())
    assert not read_package_edits(folder)
    assert read_copy(folder, versions["optim"][-1]).sources == stored["optim"].sources

    project.edit("helper.py", "math.e", "math.pi")
    (change,) = find_changes(versions, take_current())
    assert change.endswith(": helper.py")


def test_edited_copy_is_not_taken_for_the_recorded_code(project, stored, tmp_path):
    add_versions(tmp_path, stored)
    project.edit("helper.py", "math.e", "math.pi")
    (copy,) = tmp_path.glob("code/*/helper.py")
    copy.write_text((project.path / "helper.py").read_text())
    assert find_changes(read_versions(tmp_path), take_current())


def test_submission_of_0_23_on_python_3_15_matches_until_an_edit(project, stored, tmp_path):
    digests = {snapshot.target: snapshot.digest for snapshot in stored.values()}
    code = {"digests": digests, "modules": {}, "copies": {}, "follows_new_files": True}
    (tmp_path / JOBS_FILE).parent.mkdir()
    (tmp_path / JOBS_FILE).write_text(json.dumps({"versions": [code], "jobs": {}}))
    check_resumed_code(tmp_path, list(take_current().values()))

    project.edit("helper.py", "math.e", "math.pi")
    with pytest.raises(ConfigError, match=r"mine\.Mine"):
        check_resumed_code(tmp_path, list(take_current().values()))
