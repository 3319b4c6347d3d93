"""What 0.22 or 0.23 stored next to a new file of the package still matches that file, and not an edit of it."""

import hashlib
import json
from dataclasses import replace

import pytest

import llama_c4.optim
from llama_c4.config.errors import ConfigError, DataError
from llama_c4.data.cache_code import check_cache_code
from llama_c4.launch.submitted_code import JOBS_FILE, check_queued_code, check_resumed_code
from llama_c4.runtime.user_code.package_files import TRAINING_KEY
from llama_c4.runtime.user_code.record import VERSIONS_FILE, add_versions, find_changes, read_copy
from llama_c4.runtime.user_code.snapshot import ORIGINALS, Snapshot, take_package_snapshot, take_snapshot
from llama_c4.runtime.user_code.syntax import hash_source
from llama_c4.storage.package_edits import read_exported_code, read_package_edits, read_run_versions
from tests.package_state import EDITED_FILE

MINE = "llama_c4/optim/mine.py"
HELPER = "llama_c4/optim/helper.py"
UNUSED = "llama_c4/optim/unused.py"
STYLE = "llama_c4/results/my_style.py"
BUILDER = "llama_c4/run/build.py"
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


def store_old_record(folder, *, is_0_23=False, **histories):
    record = {}
    for key, history in histories.items():
        for version in history:
            write_files(folder / "code" / version.digest, version.sources)
            fields = {"target": version.target, "files": version.files, "libraries": {}, "provider": None}
            if is_0_23:
                fields["follows_new_files"] = True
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


@pytest.mark.parametrize(
    ("sources", "kept"),
    [
        ({STYLE: b"RED = 1\n"}, []),
        ({STYLE: b"RED = 1\n", EDITED_FILE: b"IDEA = 1\n"}, [EDITED_FILE]),
        ({STYLE: b"RED = 1\n", EDITED_FILE: b"from llama_c4.results import my_style\n"}, [EDITED_FILE, STYLE]),
        ({UNUSED: b"RATE = 2\n"}, [UNUSED]),  # an unrecorded edit of run/ may have imported it
    ],
)
def test_run_of_0_23_loses_only_the_helpers_of_reports(tmp_path, sources, kept):
    store_old_record(tmp_path, is_0_23=True, llama_c4_training=[build_edit(sources)])
    expected = build_edit({file: sources[file] for file in kept})
    (version,) = read_run_versions(tmp_path)[TRAINING_KEY]
    assert version.digest == expected.digest
    assert read_copy(tmp_path, version).sources == expected.sources


@pytest.mark.parametrize("release", ["0.22", "0.23", "today"])
def test_queued_jobs_match_the_edits_that_they_were_submitted_with(tmp_path, release):
    original = b"RATE = 1\n"
    digests = f"{hashlib.sha256(original).hexdigest()[:16]} {hash_source(original)[:16]}"
    builder_lines = {"0.22": "", "0.23": f"{BUILDER}:\n", "today": f"{BUILDER}: {digests}\n"}
    digests_text = f"{EDITED_FILE}: {digests}\n{builder_lines[release]}"
    edits = {EDITED_FILE: b"from . import helper\n", HELPER: SOURCES[HELPER], BUILDER: b"RATE = 4\n"}
    files = edits | {STYLE: b"RED = 1\n", "llama_c4/runtime/user_code/package_digests.yaml": digests_text.encode()}
    write_files(tmp_path / "copy", files)

    covered = {"0.22": [EDITED_FILE, HELPER], "0.23": [EDITED_FILE, HELPER, STYLE], "today": list(edits)}
    submitted = build_edit({file: files[file] for file in covered[release]})
    code = {"digests": {submitted.target: submitted.digest}, "modules": {}, "copies": {}, "package": "copy"}
    code["follows_new_files"] = release != "0.22"
    write_files(tmp_path, {JOBS_FILE: json.dumps({"versions": [code], "jobs": {"sweep": [0]}}).encode()})
    check_resumed_code(tmp_path, [build_edit(edits)])

    changes = [edits | {HELPER: b"RATE = 5\n"}, edits | {EDITED_FILE: b"RATE = 5\n"}, {}]
    if release == "today":
        changes.append(edits | {BUILDER: b"RATE = 5\n"})
    for sources in changes:
        with pytest.raises(ConfigError, match="llama_c4's training"):
            check_queued_code(tmp_path, "sweep", [0], [build_edit(sources)])


@pytest.mark.slow
def test_cache_opens_and_then_notices_an_edit(package, tmp_path):
    store_old_record(tmp_path, data=[TARGET])
    data = llama_c4.compose("data=custom", f"data._target_={TARGET.target}", f"data.cache_dir={tmp_path}").data
    check_cache_code(data, accept=False)
    write_files(package, {HELPER: b"RATE = 30\n"})
    with pytest.raises(DataError, match=HELPER):
        check_cache_code(data, accept=False)
