"""Every launcher does the same with a run folder in a given state, whatever its own job records say."""

import json
import shutil
import sys
from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from llama_c4.log import log_once
from llama_c4.run.train import run_training
from tests.end_to_end.runs import StopAt
from tests.micro_run import micro_overrides
from tests.model.source_edits import SQUARED_RELU, edit_llama
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

LAUNCHERS = {
    "basic": [],
    "packed": ["hydra/launcher=packed"],
    "joblib": ["hydra/launcher=joblib", "hydra.launcher.n_jobs=1"],
    "debug": ["hydra/launcher=debug"],
    "local": ["hydra/launcher=submitit_local", "hydra.launcher.slots=2"],
    "slurm": ["hydra/launcher=submitit_slurm", "hydra.launcher.partition=main", "hydra.launcher.cpus_per_task=1"],
    "campaign": ["hydra/launcher=debug"],
}
SHORT = ["training.total_tokens=560", "logging.progress=off", "runtime.precision=float64", "optim.grad_clip=null"]
CALLBACK = "class Hook:\n    def on_update_end(self, run):\n        return {}\n"


def interrupt(folder):
    config = load_config(folder)
    shutil.rmtree(folder)
    assert run_training(config, stop=StopAt(10)) == 75


def lose_checkpoints(folder):
    interrupt(folder)
    shutil.rmtree(folder / "rescue")


# Scenario → its learning rate, the change to its folder after the first command, and what the second command must do.
SCENARIOS = {
    "finished": (1e-3, lambda folder: None, "nothing"),
    "interrupted": (2e-3, interrupt, "resumed"),
    "deleted": (3e-3, shutil.rmtree, "started"),
    "checkpoints lost": (4e-3, lose_checkpoints, "started, kept the old metrics"),
    "diverged": (1e300, lambda folder: None, "nothing"),
}


def read_attempts(folder):
    path = folder / "lineage.jsonl"
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def describe_change(folder, earlier_attempts):
    """Name what a command has done with a run folder."""
    attempts = read_attempts(folder)
    # Compare by position: two attempts of one process within a second can have equal records.
    if attempts[: len(earlier_attempts)] == earlier_attempts:
        attempts = attempts[len(earlier_attempts) :]
    if not attempts:
        return "nothing"
    (attempt,) = attempts
    return (
        ("resumed" if attempt["resumed_from"] else "started")
        + (", kept the old metrics" if (folder / "metrics.jsonl.old-1").exists() else "")
        + (", kept the old folder" if folder.with_name(f"{folder.name}.old-1").exists() else "")
    )


def find_folders():
    """Map each learning rate to its run folder."""
    folders = [path.parent for path in Path("outputs").rglob("status.json") if ".old-" not in path.parent.name]
    return {load_config(folder).optim.lr: folder for folder in folders}


def read_loss(folder):
    return json.loads((folder / "result.json").read_text())["loss"]


@pytest.fixture
def launch(request, micro_cache, tmp_path, monkeypatch, blank_figures):
    """`launch(lrs, *overrides)` runs a sweep or a one-stage campaign in this process, and returns its exit code."""
    name = request.param
    if name in ("local", "slurm"):
        request.getfixturevalue("warm_jobs")
    if name == "slurm":
        request.getfixturevalue("slurm")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).resolve().parents[3]))
    micro = [*(text for text in micro_overrides(micro_cache, Path()) if not text.startswith("run.")), *SHORT]

    def launch(lrs, *overrides):
        if name != "campaign":
            return main(["train", "-m", *micro, f"optim.lr={','.join(map(str, lrs))}", *LAUNCHERS[name], *overrides])
        stages = {"only": {"axes": {"optim.lr": list(lrs)}}}
        Path("c.yaml").write_text(yaml.safe_dump({"name": "c", "overrides": micro, "seeds": [42], "stages": stages}))
        return main(["campaign", "c.yaml", *LAUNCHERS[name], *overrides])

    launch.name = name
    return launch


MARKS = {
    "slurm": [pytest.mark.slurm, pytest.mark.release],
    "joblib": [pytest.mark.release],
    "debug": [pytest.mark.release],  # "campaign" has the same launcher, and "local" the same kind of sweep
}
EVERY_LAUNCHER = [pytest.param(name, marks=MARKS.get(name, [])) for name in LAUNCHERS]


@pytest.mark.parametrize("launch", EVERY_LAUNCHER, indirect=True)
def test_repeated_command_acts_on_the_state_of_each_run(launch):
    lrs = [lr for lr, _, _ in SCENARIOS.values()]
    assert launch(lrs) == 1
    folders = find_folders()
    losses = {lr: read_loss(folders[lr]) for lr in lrs[:-1]}
    for lr, change, _ in SCENARIOS.values():
        change(folders[lr])
    attempts = {lr: read_attempts(folder) for lr, folder in folders.items()}
    assert launch(lrs) == 1  # the divergence is still the result
    changes = {name: describe_change(folders[lr], attempts[lr]) for name, (lr, _, _) in SCENARIOS.items()}
    assert changes == {name: expected for name, (_, _, expected) in SCENARIOS.items()}
    assert {lr: read_loss(folders[lr]) for lr in losses} == pytest.approx(losses, abs=1e-9)
    if launch.name == "campaign":  # its promotions have used the results, so it has no restart
        return
    restarted = [lrs[0], lrs[-1]]
    assert launch(restarted, "run.on_finished=restart") == 1
    assert [describe_change(folders[lr], attempts[lr]) for lr in restarted] == ["started, kept the old folder"] * 2


@release_after_first_case
@pytest.mark.parametrize("launch", EVERY_LAUNCHER, indirect=True)
def test_edited_code_is_refused_and_then_restarts(launch, capsys, monkeypatch):
    module = Path(f"hook_of_{launch.name}.py")
    module.write_text(CALLBACK)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    callback = [f"+callbacks.c._target_={module.stem}.Hook", "+callbacks.c.affects_training=true"]
    assert launch([1e-3], *callback) == 0
    (folder,) = find_folders().values()
    attempts = read_attempts(folder)
    module.write_text(CALLBACK.replace("{}", "None"))
    monkeypatch.delitem(sys.modules, module.stem)
    assert launch([1e-3], *callback) == 2 and "code has changed" in capsys.readouterr().err
    assert describe_change(folder, attempts) == "nothing"
    if launch.name != "campaign":
        assert launch([1e-3], *callback, "run.code_change=restart") == 0
        assert describe_change(folder, attempts) == "started, kept the old folder"


@release_after_first_case
@pytest.mark.parametrize("launch", ["basic", "packed", "debug"], indirect=True)
def test_edit_of_the_built_in_model_trains_with_one_warning(launch, monkeypatch, capsys):
    edit_llama(monkeypatch, *SQUARED_RELU)
    log_once.cache_clear()
    monkeypatch.setattr("llama_c4.launch.sweeps.in_process.plan_packs", lambda runs: [runs])  # no child process
    assert launch([1e-3, 2e-3]) == 0
    assert capsys.readouterr().err.count("fused_llama.py") == 1
    environments = [(folder / "environment.json").read_text() for folder in find_folders().values()]
    assert [text.count("fast_path") for text in environments] == [1, 1]


@release_after_first_case
@pytest.mark.parametrize("launch", ["basic", "debug", "campaign"], indirect=True)
def test_run_that_was_extended_afterwards_does_not_block_the_others(launch):
    lrs, constant = [1e-3, 2e-3], ["lr_schedule=constant", "lr_schedule.warmup_steps=2"]
    assert launch(lrs, *constant) == 0
    extended, deleted = (find_folders()[lr] for lr in lrs)
    assert main(["train", "--resume", str(extended), "training.extend=true", "training.total_tokens=1120"]) == 0
    attempts = read_attempts(extended)
    shutil.rmtree(deleted)
    assert launch(lrs, *constant) == 0
    assert describe_change(extended, attempts) == "nothing" and describe_change(deleted, []) == "started"


@pytest.mark.parametrize("launch", ["basic"], indirect=True)
def test_unfinished_restart_says_how_to_resume(launch, capsys):
    assert launch([1e-3], "run.on_finished=restart") == 0 and "without" not in capsys.readouterr().err
    assert launch([1e-3], "run.on_finished=restart", "training.stop_after_minutes=1e-9") == 75
    assert "without run.on_finished=restart" in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize("launch", ["campaign"], indirect=True)
def test_copied_campaign_does_not_train_into_the_original(launch, capsys):
    assert launch([1e-3]) == 0
    (folder,) = find_folders().values()
    copy = shutil.copytree("outputs/campaigns/c", "copy")
    assert main(["resume", copy]) == 0
    for path in (folder, Path(copy, "runs")):
        shutil.rmtree(path)
    assert main(["resume", copy]) == 2 and "was set up as" in capsys.readouterr().err and not find_folders()


@pytest.mark.release
@pytest.mark.parametrize("launch", ["campaign"], indirect=True)
def test_campaign_is_checked_with_its_new_resources(launch, monkeypatch):
    assert launch([1e-3], "hydra.launcher.code_change=refuse") == 0
    monkeypatch.setattr(
        "llama_c4.launch.debug.DebugCluster.check_arrays",
        lambda self, stages: ["rejected" for stage in stages if stage.resources.code_change == "refuse"],
    )
    assert launch([1e-3], "hydra.launcher.code_change=refuse") == 2
    assert launch([1e-3], "hydra.launcher.code_change=tell") == 0
