"""What 0.22 stored next to a new file of the package still matches that file, and not an edit of it."""

import json
from dataclasses import replace

import pytest

import llama_c4.optim
from llama_c4.config.errors import ConfigError, DataError
from llama_c4.data.cache_code import check_cache_code
from llama_c4.launch.submitted_code import JOBS_FILE, check_resumed_code
from llama_c4.runtime.user_code.package_files import TRAINING_KEY
from llama_c4.runtime.user_code.record import VERSIONS_FILE, add_versions, find_changes, read_copy
from llama_c4.runtime.user_code.snapshot import ORIGINALS, Snapshot, take_package_snapshot, take_snapshot
from llama_c4.runtime.user_code.syntax import hash_source
from llama_c4.storage.package_edits import read_exported_code, read_package_edits, read_run_versions
from tests.package_state import EDITED_FILE

MINE = "llama_c4/optim/mine.py"
HELPER = "llama_c4/optim/helper.py"
UNUSED = "llama_c4/optim/unused.py"
SOURCES = {MINE: b"from . import helper\n", HELPER: b"RATE = 1\n", UNUSED: b"RATE = 2\n"}
TARGET = Snapshot(target="llama_c4.optim.mine.Mine", files={}, libraries={})


def write_files(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


@pytest.fixture
def package(tmp_path, monkeypatch):
    """The root of the new files, which are importable as if they were in the package."""
    root = tmp_path / "package"
    write_files(root, SOURCES)
    monkeypatch.setattr(llama_c4.optim, "__path__", [*llama_c4.optim.__path__, str(root / "llama_c4/optim")])
    return root


def build_edit(sources):
    hashes = {file: hash_source(source) for file, source in sources.items()}
    return replace(ORIGINALS[TRAINING_KEY], files=hashes, sources=sources)


def store_old_record(folder, **histories):
    record = {}
    for key, history in histories.items():
        for version in history:
            write_files(folder / "code" / version.digest, version.sources)
            fields = {"target": version.target, "files": version.files, "libraries": {}, "provider": None}
            record.setdefault(key, []).append(fields | {"digest": version.digest, "affects_training": True})
    write_files(folder, {VERSIONS_FILE: json.dumps(record).encode()})


def take_current():
    return {"optim": take_snapshot(TARGET.target), TRAINING_KEY: take_package_snapshot(TRAINING_KEY)}


def test_baseline_next_to_new_files_is_unedited(tmp_path):
    store_old_record(tmp_path, llama_c4_training=[ORIGINALS[TRAINING_KEY], build_edit(SOURCES)])
    assert read_run_versions(tmp_path)[TRAINING_KEY] == [ORIGINALS[TRAINING_KEY]]


@pytest.mark.parametrize("has_copies", [True, False], ids=["run", "export"])
@pytest.mark.parametrize("file", [MINE, HELPER, UNUSED])
def test_run_notices_an_edit_of_the_files_that_it_imports(package, tmp_path, file, has_copies):
    edit = build_edit(SOURCES)
    store_old_record(tmp_path, optim=[TARGET], llama_c4_training=[edit if has_copies else replace(edit, sources={})])
    assert find_changes(read_run_versions(tmp_path), take_current()) == []
    assert read_package_edits(tmp_path) == {}

    write_files(package, {file: SOURCES[file] + b"EDIT = 1\n"})
    changes = find_changes(read_run_versions(tmp_path), take_current())
    assert len(changes) == (0 if file == UNUSED else 1)


def test_accepted_versions_and_their_copies_survive_a_resume_and_an_export(package, tmp_path):
    accepted = SOURCES | {HELPER: b"RATE = 3\n"}
    store_old_record(tmp_path, optim=[TARGET], llama_c4_training=[build_edit(SOURCES), build_edit(accepted)])
    assert find_changes(read_run_versions(tmp_path), take_current()) == []
    add_versions(tmp_path, take_current())
    export = tmp_path / "export"
    write_files(export, read_exported_code(tmp_path))
    for folder in (tmp_path, export):
        history = read_run_versions(folder)["optim"]
        helpers = [read_copy(folder, version).sources[HELPER] for version in history]
        assert helpers == [SOURCES[HELPER], accepted[HELPER], SOURCES[HELPER]]
    assert not list(export.rglob("unused.py"))


def test_edit_keeps_the_new_files_that_it_imports(tmp_path):
    store_old_record(tmp_path, llama_c4_training=[build_edit(SOURCES | {EDITED_FILE: b"from . import mine\n"})])
    edit = read_package_edits(tmp_path)[TRAINING_KEY]
    assert read_copy(tmp_path, edit).sources.keys() == {EDITED_FILE, MINE, HELPER}


@pytest.mark.parametrize("file", [MINE, HELPER, UNUSED])
def test_submitted_sweep_notices_an_edit_of_the_files_that_it_imports(package, tmp_path, file):
    edit = build_edit(SOURCES)
    store_old_record(tmp_path / JOBS_FILE.parent, **{TARGET.target: [TARGET]})
    write_files(tmp_path / "copy", SOURCES)
    code = {"digests": {TARGET.target: "", edit.target: edit.digest}, "modules": {}, "copies": {}, "package": "copy"}
    (tmp_path / JOBS_FILE).write_text(json.dumps({"versions": [code], "jobs": {}}))
    check_resumed_code(tmp_path, list(take_current().values()))

    write_files(package, {file: SOURCES[file] + b"EDIT = 1\n"})
    if file == UNUSED:
        check_resumed_code(tmp_path, list(take_current().values()))
    else:
        with pytest.raises(ConfigError, match=TARGET.target):
            check_resumed_code(tmp_path, list(take_current().values()))


@pytest.mark.slow
def test_cache_opens_and_then_notices_an_edit(package, tmp_path):
    store_old_record(tmp_path, data=[TARGET])
    data = llama_c4.compose("data=custom", f"data._target_={TARGET.target}", f"data.cache_dir={tmp_path}").data
    check_cache_code(data, accept=False)
    write_files(package, {HELPER: b"RATE = 30\n"})
    with pytest.raises(DataError, match=HELPER):
        check_cache_code(data, accept=False)
