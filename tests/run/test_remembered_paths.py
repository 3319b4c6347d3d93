"""The rules that keep a callback out of the folder of its run's parent or original, on states and folders alone."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

import llama_c4
from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.schema import CallbackConfig
from llama_c4.config.stored import to_yaml
from llama_c4.run.extensions import spell_for_callbacks
from llama_c4.run.remembered_paths import inherit_remembered_files, redirect_resumed_paths
from llama_c4.run.sources.rules import check_inherited_paths
from llama_c4.trainer.rank_states import OTHER_RANKS

PARENT = Path("outputs/parent")
CHILD = Path("outputs/child")
CHECKPOINT_TIME = 1_000_000
START_TIME = CHECKPOINT_TIME - 100
BRANCH_UPDATE = 4


@pytest.fixture(scope="module")
def config():
    return llama_c4.compose("model=tiny", "data=markov")


@pytest.fixture(autouse=True)
def _in_project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def place(config, folder):
    return apply_settings(config, {"run.output_dir": str(folder.parent), "run.name": folder.name})


def remember(value, *folders):
    """Build the state of a training callback that has saved a value while its run was in `folders`."""
    return {"callbacks": {"mine": {"state": value}}, "folders": [str(folder) for folder in folders]}


def recall(state):
    return state["callbacks"]["mine"]["state"]


def write_status(folder, **values):
    folder.mkdir(parents=True, exist_ok=True)
    status = {"state": "finished", "update": 8, "run_id": "a"} | values
    (folder / "status.json").write_text(json.dumps(status))


def write_file(path, modified=CHECKPOINT_TIME):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(path.name)
    os.utime(path, (modified, modified))


# --- a copied or moved run --------------------------------------------------------------------------------------------


def resume(config, state, *, saved=PARENT, folder=CHILD):
    checkpoint = SimpleNamespace(config=to_yaml(place(config, saved)), path=folder / "state.pt")
    return redirect_resumed_paths(state, checkpoint, folder)


def test_each_spelling_of_the_earlier_folder_names_the_present_one(config):
    earlier = PARENT.absolute()
    present = CHILD.absolute()
    expected = {
        "outputs/parent": "outputs/child",
        "outputs/parent/a/best.pt": "outputs/child/a/best.pt",
        "./outputs/parent/best.pt": "outputs/child/best.pt",
        f"{earlier}/best.pt": f"{present}/best.pt",
        f"{earlier}/parent/best.pt": f"{present}/parent/best.pt",
        "callbacks.mine.losses['outputs/parent/best.pt']": "callbacks.mine.losses['outputs/child/best.pt']",
    }
    state = resume(config, remember(list(expected), earlier))
    assert recall(state) == list(expected.values())


def test_other_places_and_words_stay(config):
    texts = ["outputs/parent_table/x", "other/parent/x", "outputs/parent/../x", "parent/loss", "parent"]
    texts += [f"{start}outputs/parent/best.pt" for start in ("s3://bucket/", "/mnt/backup/", "saved to ", "\0/")]
    texts.append('callbacks.mine.losses["train/loss"]')
    assert recall(resume(config, remember(texts, PARENT.absolute()))) == texts


def test_a_run_that_has_not_moved_keeps_its_relative_and_absolute_paths(config):
    texts = ["outputs/parent/best.pt", "./outputs/parent/best.pt", str(PARENT.absolute() / "best.pt")]
    assert recall(resume(config, remember(texts, PARENT.absolute()), folder=PARENT)) == texts


def test_the_name_of_a_run_in_the_working_directory_is_a_word_unless_an_earlier_version_saved_it(config):
    folders = {"saved": Path("train"), "folder": Path("copy")}
    assert recall(resume(config, remember("train/loss", Path("train").absolute()), **folders)) == "train/loss"
    assert recall(resume(config, remember(["train/loss", "train/"]), **folders)) == ["train/loss", "train/"]
    copied = str(Path("copy/best.pt").absolute())
    assert recall(resume(config, remember("./train/best.pt", Path("train").absolute()), **folders)) == copied
    assert recall(resume(config, remember("train/best.pt"), **folders)) == copied


def test_an_unmoved_run_in_the_working_directory_keeps_its_texts(config):
    Path("train").mkdir()
    folders = {"saved": Path("train"), "folder": Path("train")}
    texts = ["./train/best.pt", "train/", "train/loss"]
    assert recall(resume(config, remember(texts, Path("train").absolute()), **folders)) == texts
    assert recall(resume(config, remember(texts), **folders)) == texts


def test_callbacks_never_get_a_single_word_as_their_folder():
    assert spell_for_callbacks(Path("train")) == Path("train").absolute()
    assert spell_for_callbacks(PARENT) == PARENT


def test_a_copied_project_recognizes_its_original_by_the_saved_folder(config, tmp_path):
    original = tmp_path / "original" / PARENT
    state = resume(config, remember(f"{original}/best.pt", original), folder=PARENT)
    assert recall(state) == str(PARENT.absolute() / "best.pt")


@pytest.mark.parametrize("has_folders", [False, True])
def test_a_backup_of_the_run_is_not_taken_for_its_earlier_folder(config, tmp_path, has_folders):
    backup = tmp_path / "backup" / PARENT
    write_status(backup)
    write_status(PARENT)
    folders = [PARENT.absolute()] if has_folders else []
    assert recall(resume(config, remember(str(backup), *folders), folder=PARENT)) == str(backup)


def test_an_observer_that_remembers_its_folder_is_left_to_start_afresh(config):
    path = "outputs/parent/log.txt"
    entries = {name: {"state": path, "memory": {"folder": name == "stale"}} for name in ("stale", "other")}
    state = resume(config, {"callbacks": entries, "memory": {"entries": [path]}})
    assert state["callbacks"]["stale"] == entries["stale"]
    assert state["callbacks"]["other"]["state"] == "outputs/child/log.txt"
    assert state["memory"] == {"entries": ["outputs/child/log.txt"]}


# --- a branch ---------------------------------------------------------------------------------------------------------


def inherit(config, *names, parent=PARENT, folder=CHILD, changes=None, saved=None, **status):
    """Branch from a run that was trained in `PARENT` and is now in `parent`. Return the callbacks' new state."""
    write_status(parent, **status)
    folder.mkdir(exist_ok=True)
    state_file = parent / "checkpoints/epoch-0002/state.pt"
    write_file(state_file)
    write_file(parent / "config.yaml", START_TIME)
    callback = CallbackConfig(class_path="mine.Best", init_args={}, affects_training=True)
    config = apply_settings(config, {"callbacks": {"mine": callback, "other": callback}})
    source = SimpleNamespace(
        config=place(config, PARENT),
        origin=SimpleNamespace(source=str(parent), path=str(parent.absolute()), update=BRANCH_UPDATE),
        weights=SimpleNamespace(checkpoint=SimpleNamespace(state_file=state_file)),
    )
    state = remember([str(PARENT / name) for name in names], PARENT.absolute()) | (saved or {})
    return inherit_remembered_files(state, source, apply_settings(place(config, folder), changes or {}))


def branch(*args, **kwargs):
    """Call `inherit`, and return the new paths or the error."""
    try:
        return recall(inherit(*args, **kwargs)), ""
    except CheckpointError as error:
        return [], str(error)


def list_files(folder):
    return sorted(str(file.relative_to(folder)) for file in folder.rglob("*") if file.is_file())


def test_a_branch_gets_only_the_remembered_files_and_subfolders_of_its_callbacks(config):
    copied = ["best.pt", "checkpoints/best.pt", "own/deep/a.txt", "far/deep/b.txt"]
    for name in (*copied, "unknown.txt", "metrics.jsonl", "final.pt"):
        write_file(PARENT / name)
    (PARENT / "empty").mkdir()
    names = [".", "best.pt", "checkpoints/best.pt", "own", "far/deep/b.txt", "empty", "metrics.jsonl", "final.pt"]
    paths, error = branch(config, *names)
    assert paths == [str(CHILD / name) for name in names]
    assert list_files(CHILD) == sorted(copied)
    assert (CHILD / "empty").is_dir()
    assert (CHILD / "best.pt").read_text() == "best.pt"
    assert not (CHILD / "best.pt").samefile(PARENT / "best.pt")
    assert not error


@pytest.mark.parametrize(
    ("state", "update", "is_copied"),
    [
        ("finished", BRANCH_UPDATE, True),
        ("interrupted", BRANCH_UPDATE, True),
        ("finished", BRANCH_UPDATE + 1, False),
        ("training", BRANCH_UPDATE, False),
    ],
)
def test_a_newer_file_is_copied_only_if_the_parent_has_ended_at_the_branch(config, state, update, is_copied):
    write_file(PARENT / "best.pt", CHECKPOINT_TIME + 1)
    _, error = branch(config, "best.pt", state=state, update=update)
    assert (CHILD / "best.pt").exists() == is_copied
    assert bool(error) != is_copied


def test_a_missing_file_stops_a_branch_unless_the_parent_has_ended_there(config):
    _, error = branch(config, "a.pt")
    assert "state_dict of mine" in error and "a.pt" in error and "run.code_change=accept" in error
    assert not branch(config, "a.pt", update=BRANCH_UPDATE)[1]


def test_the_file_of_a_callback_that_restarts_does_not_stop_a_branch(config):
    same = CallbackConfig(class_path="mine.Best", init_args={}, affects_training=True)
    changed = CallbackConfig(class_path="mine.Best", init_args={"rate": 1}, affects_training=True)
    assert not branch(config, "a.pt", changes={"callbacks": {"mine": changed, "other": same}})[1]
    assert not branch(config, "a.pt", changes={"callbacks": {"other": same}})[1]
    assert branch(config, "a.pt", changes={"callbacks": {"mine": same, "other": changed}})[1]


@pytest.mark.parametrize(
    ("name", "is_refused"),
    [
        ("kept/best.pt", True),
        ("kept", True),
        ("data/table.txt", False),
        ("data", False),
        ("none", False),
        ("", False),
    ],
)
def test_a_place_outside_the_run_folder_stops_a_branch_if_the_parent_has_written_it(config, name, is_refused):
    write_file(Path("outputs/data/table.txt"), START_TIME - 1)
    for file in ("kept/best.pt", "data/notes.txt"):
        write_file(Path("outputs", file), START_TIME + 1)
    assert bool(branch(config, f"../{name}")[1]) == is_refused


@pytest.mark.parametrize(("name", "is_refused"), [("best_parent", True), ("train", False)])
def test_a_folder_in_the_working_directory_stops_a_branch_unless_its_name_is_a_word(config, name, is_refused):
    write_file(Path(name, "model.pt"), START_TIME + 1)
    assert bool(branch(config, saved=remember(name))[1]) == is_refused


@pytest.mark.parametrize("text", ["kept/${oc.env:TAG}.pt", "callbacks.mine.losses['kept/${oc.env:TAG}.pt']"])
def test_an_observer_starts_afresh_if_a_variable_names_the_parents_file(config, text, monkeypatch):
    monkeypatch.setenv("TAG", "muon_ablation")
    write_file(Path("kept/muon_ablation.pt"), START_TIME + 1)
    observer = {"state": text, "memory": {"folder": None, "entries": []}}
    assert inherit(config, saved={"callbacks": {"mine": observer}})["callbacks"]["mine"]["memory"]["folder"]


def test_a_file_that_only_the_second_rank_remembers_stops_a_branch(config):
    write_file(Path("kept/best.pt"), START_TIME + 1)
    second_rank = {"entries": [("callbacks.mine.file", {"value": "kept/best.pt"})]}
    memory = {"entries": [], OTHER_RANKS: [{"state": second_rank, "sources": []}]}
    assert "kept/best.pt" in branch(config, saved={"memory": memory, "num_ranks": 2})[1]


def test_the_start_of_a_copied_parent_is_read_from_its_first_attempt(config):
    write_file(Path("outputs/best.pt"), 2)
    assert not branch(config, "../best.pt")[1]
    (PARENT / "lineage.jsonl").write_text(json.dumps({"time": "1970-01-01T00:00:00+0000"}) + "\n")
    assert branch(config, "../best.pt")[1]


def test_a_remembered_checkpoint_stops_a_branch_unless_it_is_absent_or_accepted(config):
    assert "epoch-0002" in branch(config, "checkpoints/epoch-0002")[1]
    assert not branch(config, "checkpoints/epoch-0003")[1]
    assert not branch(config, "checkpoints")[1]
    assert not branch(config, "checkpoints/epoch-0002", changes={"run.code_change": "accept"})[1]
    assert list_files(CHILD) == []


def test_a_branch_in_the_place_of_its_moved_parent_gets_the_moved_files(config):
    moved = Path("outputs/old")
    write_file(moved / "best.pt")
    paths, _ = branch(config, "best.pt", parent=moved, folder=PARENT)
    assert paths == ["outputs/parent/best.pt"]
    assert list_files(PARENT) == ["best.pt"]


# --- the arguments of a callback --------------------------------------------------------------------------------------


def check_arguments(config, inherited, arguments, *, parent=PARENT, folder=CHILD):
    def add_callback(init_args):
        return apply_settings(config, {"callbacks": {"mine": CallbackConfig(class_path="a.B", init_args=init_args)}})

    origin = SimpleNamespace(source=str(parent), path=str(parent.resolve()))
    check_inherited_paths(place(add_callback(arguments), folder), origin, place(add_callback(inherited), PARENT))


@pytest.mark.parametrize("path", ["outputs/parent", "./outputs/parent/keep", "outputs/old/keep", "link/parent/keep"])
def test_an_inherited_argument_in_the_parents_earlier_or_present_folder_is_refused(config, path):
    Path("link").symlink_to("outputs")
    arguments = {"every": 2, "files": {"best": path}}
    with pytest.raises(ConfigError, match=rf"^callbacks\.mine\.files\.best={path}:"):
        check_arguments(config, arguments, arguments, parent=Path("outputs/old"))


def test_an_inherited_list_with_a_path_in_the_parents_folder_is_refused(config):
    arguments = {"files": ["table.txt", {"best": "outputs/parent/keep"}]}
    with pytest.raises(ConfigError, match=r"^callbacks\.mine\.files\.1\.best=outputs/parent/keep:"):
        check_arguments(config, arguments, arguments)


@pytest.mark.parametrize("value", ["outputs/parent_table/x", "outputs/parent/../x", "outputs/child/keep", None])
def test_an_inherited_argument_elsewhere_passes(config, value):
    check_arguments(config, {"file": value}, {"file": value})


def test_a_new_argument_may_name_a_file_of_the_parent(config):
    check_arguments(config, {"file": "./table.txt"}, {"file": "outputs/parent/final.pt"})
    check_arguments(config, {}, {"file": "outputs/parent/final.pt"})


def test_an_inherited_word_is_not_taken_for_the_parents_folder(config):
    check_arguments(config, {"split": "train"}, {"split": "train"}, parent=Path("train"))


def test_a_branch_in_the_place_of_its_moved_parent_keeps_its_arguments(config):
    arguments = {"file": "outputs/parent/keep"}
    check_arguments(config, arguments, arguments, parent=Path("outputs/old"), folder=PARENT)


@pytest.mark.parametrize(
    ("path", "is_refused"),
    [
        ("callbacks.other.file", True),
        ("model.file", True),
        ("callbacks.mine.file", False),
        ("callbacks.mine[0]", False),
    ],
)
def test_an_attribute_stops_a_branch_unless_its_callback_restarts(config, path, is_refused):
    write_file(Path("kept/best.pt"), START_TIME)
    other = CallbackConfig(class_path="mine.Best", init_args={}, affects_training=True)
    saved = {"memory": {"entries": [(path, {"value": "kept/best.pt"})]}}
    _, error = branch(config, saved=saved, changes={"callbacks": {"other": other}})
    assert (f"{path} names" in error) == is_refused


def test_a_file_from_on_train_start_stops_a_branch_only_if_a_callback_or_a_loss_continues(config):
    write_file(Path("kept/best.pt"), START_TIME + 1)
    saved = {"start_paths": ["kept/best.pt"]}
    assert "on_train_start of callbacks.mine or callbacks.other names" in branch(config, saved=saved)[1]
    assert not branch(config, saved=saved, changes={"callbacks": {}})[1]
    with_loss = llama_c4.compose("model=tiny", "data=markov", "+aux_losses.z._target_=builtins.dict")
    assert "on_train_start of aux_losses.z names" in branch(with_loss, saved=saved, changes={"callbacks": {}})[1]


@pytest.mark.parametrize("code_change", ["refuse", "accept"])
@pytest.mark.parametrize(("file", "starts_afresh"), [("kept/best.pt", True), ("data/table.txt", False)])
def test_an_observer_starts_afresh_only_if_the_parent_has_written_its_file(config, file, starts_afresh, code_change):
    write_file(Path("kept/best.pt"), START_TIME + 1)
    write_file(Path("data/table.txt"), START_TIME - 1)
    observer = {"state": None, "memory": {"folder": None, "entries": [("callbacks.watch.file", {"value": file})]}}
    state = inherit(config, saved={"callbacks": {"watch": observer}}, changes={"run.code_change": code_change})
    assert bool(state["callbacks"]["watch"]["memory"]["folder"]) == starts_afresh


def test_a_subfolder_stops_a_branch_if_one_of_its_files_is_newer_than_the_checkpoint(config):
    write_file(PARENT / "own/old.pt")
    write_file(PARENT / "own/new.pt", CHECKPOINT_TIME + 1)
    assert "own/new.pt" in branch(config, "own")[1]


def test_a_folder_above_the_branch_does_not_stop_it(config):
    assert not branch(config, saved=remember(str(Path.cwd())))[1]


def test_a_file_from_the_second_in_which_the_parent_has_started_is_an_input(config):
    write_file(Path("outputs/table.txt"), 0.5)
    write_file(PARENT / "lineage.jsonl")
    (PARENT / "lineage.jsonl").write_text(json.dumps({"time": "1970-01-01T00:00:00+0000"}) + "\n")
    assert not branch(config, "../table.txt")[1]
