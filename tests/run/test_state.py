"""The action for every combination of a run folder's state and the settings that concern it."""

import json
import math
import re
from dataclasses import replace
from functools import cache

import pytest

from llama_c4.config.errors import CheckpointError, DivergedError
from llama_c4.run.compose import compose_config
from llama_c4.run.final_loss import read_loss
from llama_c4.run.state import claim_run_folder, inspect_run, prepare_folder, skip_run
from llama_c4.storage.checkpoint.run_folder import read_status
from tests.launch.campaign.slots import write_run
from tests.micro_run import BUDGET, DATA, SHAPE
from tests.package_state import EDITED_FILE, edit_package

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


def list_actions():
    policies = ("refuse", "accept", "restart")
    return [inspect_run(compose(f"run.code_change={policy}"), in_sweep=True).action for policy in policies]


def test_edit_of_the_package_is_refused_until_it_is_accepted(folder, monkeypatch):
    store(folder, "interrupted")
    edit_package(monkeypatch, "# an idea")
    assert list_actions() == ["resume"] * 3
    edit_package(monkeypatch, "IDEA = 1")
    assert list_actions() == ["refuse", "resume", "restart"]
    with pytest.raises(CheckpointError, match=EDITED_FILE):
        prepare_folder(inspect_run(compose()))

    prepare_folder(inspect_run(compose("run.code_change=accept")))
    for line, action in (("IDEA = 1", "resume"), ("", "resume"), ("IDEA = 2", "refuse")):
        edit_package(monkeypatch, line)
        assert list_actions()[0] == action


@pytest.mark.parametrize("file", [EDITED_FILE, "llama_c4/results/document.py"])
def test_diff_of_an_earlier_version_resumes_only_with_an_edit_if_it_has_one(folder, monkeypatch, file):
    store(folder, "interrupted")
    diff = f"diff --git a/{file} b/{file}\n--- a/{file}\n+++ b/{file}\n@@ -1 +1 @@\n-original\n+IDEA = 1\n"
    (folder / "package.diff").write_text(diff)
    assert list_actions()[0] == ("refuse" if file == EDITED_FILE else "resume")
    edit_package(monkeypatch, "IDEA = 1", file)
    assert list_actions()[0] == "resume"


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
