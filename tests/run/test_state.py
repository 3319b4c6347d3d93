"""The action for every combination of a run folder's state and the settings that concern it."""

from __future__ import annotations

import json
import math
import re
from dataclasses import replace
from functools import cache

import pytest

from llama_c4 import __version__
from llama_c4.config.errors import CheckpointError, DivergedError
from llama_c4.run.compose import compose_config
from llama_c4.run.final_loss import read_loss
from llama_c4.run.state import claim_run_folder, inspect_run, prepare_folder, skip_run
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.storage.package_edits import get_package_digests, record_package_diff
from tests.launch.campaign.slots import write_run
from tests.micro_run import BUDGET, DATA, SHAPE
from tests.package_state import EDITED_FILE, format_diff, set_package

LARGER, OTHER = "training.total_tokens=4480", "optim.lr=0.003"
UNFINISHED = ["starting", "training", "evaluating", "interrupted", "failed"]


@cache
def compose(*overrides):
    return compose_config([*SHAPE, *DATA, *BUDGET, "lr_schedule=constant", "run.name=a", *overrides])


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "outputs" / "a"


def store(folder, status, *, has_checkpoint=True):
    write_run(compose(), 3.250049 if status == "finished" else status)
    if has_checkpoint:
        (folder / "final.pt").touch()


def configure(*overrides, on_finished="refuse"):
    config = compose(*overrides)
    return replace(config, run=replace(config.run, on_finished=on_finished))


def read_files(folder):
    return {path: path.read_bytes() for path in folder.parent.rglob("*") if path.is_file() and path.name != ".lock"}


EXTEND = (LARGER, "training.extend=true")
# Status, has a checkpoint, overrides → the action with run.on_finished=refuse, skip and restart.
ACTIONS = [
    *((status, True, (), "resume resume resume") for status in UNFINISHED),
    *((status, False, (), "start start start") for status in UNFINISHED),
    ("interrupted", True, (OTHER,), "refuse refuse refuse"),
    ("interrupted", True, (LARGER,), "refuse refuse refuse"),
    ("interrupted", True, EXTEND, "extend extend extend"),
    ("interrupted", False, EXTEND, "start start start"),
    ("interrupted", True, (*EXTEND, OTHER), "refuse refuse refuse"),
    ("finished", True, (), "refuse skip restart"),
    ("finished", False, (), "refuse skip restart"),
    ("finished", True, (OTHER,), "refuse refuse restart"),
    ("finished", True, (LARGER,), "refuse refuse restart"),
    ("finished", True, ("training.extend=true",), "refuse skip restart"),
    ("finished", True, EXTEND, "extend extend extend"),
    ("finished", False, EXTEND, "refuse refuse refuse"),
    ("diverged", True, (), "resume resume restart"),
    ("diverged", False, (), "start start restart"),
    ("diverged", True, (OTHER,), "refuse refuse restart"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("status", "has_checkpoint", "overrides", "actions"), ACTIONS)
def test_action_follows_from_the_folder_and_the_settings(folder, status, has_checkpoint, overrides, actions):
    store(folder, status, has_checkpoint=has_checkpoint)
    before = read_files(folder)
    for policy, action in zip(("refuse", "skip", "restart"), actions.split(), strict=True):
        config = configure(*overrides, on_finished=policy)
        assert inspect_run(config).action == action
        keeps_divergence = status == "diverged" and action in ("start", "resume")
        assert inspect_run(config, in_sweep=True).action == ("diverged" if keeps_divergence else action)
    assert read_files(folder) == before


EDIT = format_diff("edit")


@pytest.mark.parametrize(
    ("recorded_diff", "was_dirty", "modules_hash", "diff", "restarts"),
    [
        pytest.param("", False, "new", EDIT, True, id="edited"),
        pytest.param(EDIT, True, "new", format_diff("another edit"), True, id="edited again"),
        pytest.param(EDIT, True, "new", "", True, id="reverted"),
        pytest.param(EDIT, True, "old", "", False, id="committed"),
        pytest.param("", False, "new", "", False, id="another commit"),
        pytest.param(EDIT.replace(EDITED_FILE, "llama_c4/model/llama.py"), True, "new", "", False, id="Llama"),
        pytest.param(EDIT, True, "new", format_diff("edit", 9), False, id="another commit below the edit"),
        pytest.param(EDIT, True, "new", None, False, id="git fails after an upgrade"),
        pytest.param(None, False, "new", EDIT, True, id="clean run of 0.12"),
        pytest.param(None, True, "new", EDIT, False, id="edited run of 0.12"),
    ],
)
def test_package_edit_restarts_only_on_request_and_if_diff_and_hash_changed(
    folder, monkeypatch, recorded_diff, was_dirty, modules_hash, diff, restarts
):
    store(folder, "interrupted")
    (folder / "environment.json").write_text(json.dumps({"modules_hash": "old", "git": {"dirty": was_dirty}}))
    if recorded_diff is not None:
        (folder / "package.diff").write_text(recorded_diff)
    set_package(monkeypatch, modules_hash, diff)
    actions = [inspect_run(compose(f"run.code_change={policy}")).action for policy in ("refuse", "accept", "restart")]
    assert actions == ["resume", "resume", "restart" if restarts else "resume"]


@pytest.mark.parametrize(
    ("attempts", "restarts"),
    [
        pytest.param([(0, "a", ""), (6, "b", EDIT)], True, id="resumed after an edit"),
        pytest.param([(0, "a", ""), (3, "b", EDIT), (6, "a", "")], True, id="edited and reverted"),
        pytest.param([(0, "a", ""), (6, "b", EDIT), (6, "a", "")], False, id="the edit saved no checkpoint"),
        pytest.param([(0, "a", ""), (0, "b", EDIT)], False, id="started again"),
        pytest.param([(0, "a", EDIT), (6, "a", "")], False, id="committed"),
        pytest.param([(0, "a", EDIT), (6, "b", EDIT)], False, id="another commit"),
        pytest.param([(0, "a", None), (6, "b", None)], True, id="edited where git fails"),
        pytest.param([(0, None, ""), (6, "b", "")], False, id="upgraded from 0.12"),
        pytest.param([(0, None, ""), (6, "b", EDIT)], True, id="upgraded from 0.12 and edited"),
    ],
)
def test_edit_counts_in_every_attempt_whose_work_was_kept(folder, monkeypatch, attempts, restarts):
    store(folder, "finished")
    lines = []
    for sequences, modules_hash, diff in attempts:
        lines.append({"code_version": "0.12.0", "sequences": sequences})
        if modules_hash is not None:
            set_package(monkeypatch, modules_hash, diff)
            lines[-1] |= get_package_digests()
            record_package_diff(folder)
    (folder / "lineage.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    (folder / "environment.json").write_text(json.dumps({"modules_hash": modules_hash}))
    assert inspect_run(compose("run.code_change=restart")).action == ("restart" if restarts else "refuse")
    reason = inspect_run(compose()).reason
    edited = EDITED_FILE if diff is not None else "files that git cannot list"
    assert (f"({edited}); set run.code_change=restart" in reason) == restarts


@pytest.mark.parametrize(
    ("version", "recorded_diff", "modules_hash", "diff", "restarts"),
    [
        pytest.param(__version__, None, "new", None, True, id="edited"),
        pytest.param(__version__, "", "new", None, True, id="git fails only now"),
        pytest.param(__version__, None, "new", "", True, id="git failed only then"),
        pytest.param(__version__, None, "old", None, False, id="unchanged"),
        pytest.param("0.13.0", None, "new", None, False, id="upgraded"),
        pytest.param(__version__, "", "new", "", False, id="pulled"),
    ],
)
def test_without_git_a_changed_hash_within_one_version_restarts(
    folder, monkeypatch, version, recorded_diff, modules_hash, diff, restarts
):
    store(folder, "interrupted")
    (folder / "lineage.jsonl").write_text(json.dumps({"code_version": version, "sequences": 0}) + "\n")
    (folder / "environment.json").write_text(json.dumps({"modules_hash": "old", "git": None}))
    if recorded_diff is not None:
        (folder / "package.diff").write_text(recorded_diff)
    set_package(monkeypatch, modules_hash, diff)
    actions = [inspect_run(compose(f"run.code_change={policy}")).action for policy in ("refuse", "restart")]
    assert actions == ["resume", "restart" if restarts else "resume"]


def test_missing_folder_starts_and_is_not_created(folder):
    assert inspect_run(configure()).action == "start" and not folder.parent.exists()


@pytest.mark.parametrize(
    ("status", "has_checkpoint", "overrides", "pattern"),
    [
        ("finished", True, (), r"already finished.* run\.on_finished=skip .* run\.on_finished=restart"),
        ("failed", False, (OTHER,), r"\n  optim\.lr: \S+ → 0\.003\n.* run\.name .*--config-path\)$"),
        ("finished", True, (LARGER,), r"2240 → 4480\n.*run\.name.*training\.extend=true"),
        ("finished", False, (LARGER,), r"2240 → 4480\n.* choose another run\.name .*--config-path\)$"),
        ("finished", True, (OTHER,), r"training\.branch_from=outputs/a$"),
    ],
)
def test_refusal_names_the_ways_to_continue_and_changes_nothing(folder, status, has_checkpoint, overrides, pattern):
    store(folder, status, has_checkpoint=has_checkpoint)
    before, state = read_files(folder), inspect_run(configure(*overrides))
    with pytest.raises(CheckpointError, match=pattern):
        claim_run_folder(state.config, state.folder)
    assert read_files(folder) == before


@pytest.mark.slow
def test_restart_keeps_every_old_folder_and_logs_its_path(folder, capsys):
    config, ids = configure(on_finished="restart"), []
    for _ in range(3):
        claimed, state = claim_run_folder(config, folder)
        with claimed:
            assert claimed.is_new and state.action == "start"
            claimed.write_result({})
            claimed.write_status("finished", update=9, targets=90, total_targets=90)
            ids.append(claimed.run_id)
    folders = [folder.with_name(name) for name in ("a.old-1", "a.old-2", "a")]
    assert [read_status(path)["run_id"] for path in folders] == ids and len(set(ids)) == 3
    assert [line.rpartition(" ")[2] for line in capsys.readouterr().out.splitlines()] == [*map(str, folders[:2])]


def test_two_commands_that_restart_a_run_rename_it_once(folder):
    store(folder, "finished")
    state = inspect_run(configure(on_finished="restart"))
    prepare_folder(state)
    prepare_folder(state)
    assert [path.parent.name for path in folder.parent.glob("*/config.yaml")] == ["a.old-1"]
    assert not folder.with_name("a.old-2").exists()


def test_ended_run_reports_its_outcome(folder, capsys):
    store(folder, "finished")
    assert skip_run(state := inspect_run(configure(on_finished="skip"))) == 0 and read_loss(folder) == 3.250049
    assert re.search(r"a: .*finished.*3\.2500", capsys.readouterr().out)
    (folder / "result.json").write_text(json.dumps({"loss": None}))
    assert skip_run(state) == 0 and read_loss(folder) is None and "llama-c4 evaluate" in capsys.readouterr().out
    (folder / "final.pt").unlink()
    assert skip_run(state) == 0 and "llama-c4 evaluate" not in capsys.readouterr().out
    (folder / "result.json").unlink()
    store(folder, "diverged")
    with pytest.raises(DivergedError, match=r"run\.on_finished=restart"):
        skip_run(inspect_run(configure(), in_sweep=True))
    assert read_loss(folder) == math.inf


@pytest.mark.parametrize(
    ("overrides", "marker", "command"),
    [
        (("logger=wandb",), None, "`llama-c4 wandb sync outputs`"),
        (("logger=wandb", "logging.wandb.project=demo"), None, "`WANDB_PROJECT=demo llama-c4 wandb sync outputs`"),
        (("logger=wandb",), "wandb.json", None),
        (("logger=wandb",), "wandb/rebuilt.json", None),
        ((), None, None),
    ],
)
def test_skipped_run_that_wandb_lacks_names_the_upload_command(overrides, marker, command, folder, caplog, monkeypatch):
    monkeypatch.delenv("WANDB_MODE", raising=False)
    monkeypatch.setattr("llama_c4.run.reuse_warnings._logged_warnings", set())
    store(folder, "finished")
    if marker:
        (folder / marker).parent.mkdir(exist_ok=True)
        (folder / marker).touch()
    state = inspect_run(configure(*overrides, on_finished="skip"))
    prepare_folder(state)
    prepare_folder(state)
    assert caplog.text.count(command or "wandb sync") == (1 if command else 0)
