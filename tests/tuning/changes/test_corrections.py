"""A changed study counts the runs that a fresh one would. Its runs are simulated, but its files are real."""

import json
import os
import random
import re
import shlex
import shutil
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from llama_c4.config.identity import recipe_identity
from llama_c4.launch.debug import DebugCluster
from llama_c4.tuning.storage import Correction, read_study
from tests.tuning.study_folder import list_losses, list_runs, read_files, read_rows, run_until_killed

pytestmark = pytest.mark.slow
RESTART = "run.code_change=restart"
FILE = Path("study/campaign.yaml")


def write_optimizer(**settings):
    path = Path("conf/optim/mine.yaml")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(yaml.safe_dump({"name": "sgd", "lr": 0.01, "weight_decay": 0.1, **settings}))


def start(lab, *arguments):
    write_optimizer(grad_clip=0.5)
    return lab.start("--config-dir=conf", "optim=adamw,mine", *arguments)


def edit_file(edit):
    tree = yaml.safe_load(FILE.read_text())
    edit(tree)
    FILE.write_text(yaml.safe_dump(tree, sort_keys=False))


def assert_equals_fresh_study(lab):
    """Also check that no run has trained twice, and that every finished run is still there."""
    identities = Counter(map(recipe_identity, lab.trained))
    assert set(identities.values()) == {1}
    stored = [json.loads(path.read_text())["recipe_identity"] for path in Path("study").glob("*/*/*/result.json")]
    assert Counter(stored) == identities
    assert main(["campaign", str(FILE), "--folder", "fresh"]) == 0
    assert list_runs("study") == list_runs("fresh")
    assert list_losses("study") == list_losses("fresh")


def choose_change(rng):
    """Return the arguments of a random addition or correction, after editing any files for it."""
    kind = rng.choice(["addition", "bounds", "key", "start", "config file", "baseline", "campaign file"])
    if kind == "addition":
        lists = ["model.hidden_size=16,24", "runtime.seed=3", "optim=muon", "training.total_tokens=1024,2048"]
        return [rng.choice(lists)]
    if kind == "bounds":
        return ["--search", f"optim.lr={rng.choice([0.0025, 0.005])}:{rng.choice([0.02, 0.04, 0.08])}"]
    if kind == "key":
        return ["--search", "optim.weight_decay=0.05:0.2"]
    if kind == "start":
        return [f"--arm=mine=optim=mine optim.lr={rng.choice([0.005, 0.013, 0.02])}"]
    if kind == "config file":
        write_optimizer(grad_clip=rng.choice([0.5, 2.0]))
        return []
    if kind == "baseline":
        return [f"--arm=adamw=optim=adamw optim.eps={rng.choice([1e-8, 1e-6])}"]
    edit_file(lambda tree: tree["search"].update(keys=["optim.lr"], bounds={"optim.lr": [0.005, 0.04]}))
    return []


def list_property_seeds():
    num_seeds = int(os.environ.get("GROWTH_SEEDS", "4"))
    return [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, num_seeds))]


@pytest.mark.release
@pytest.mark.parametrize("seed", list_property_seeds())
def test_changed_and_killed_study_ends_with_the_runs_of_a_fresh_one(lab, seed):
    """Set GROWTH_SEEDS to try more orders."""
    rng = random.Random(seed)
    lab.best_rates = {name: 0.01 * 2 ** rng.uniform(-1, 3) for name in lab.best_rates}
    lab.best_decay = 0.1 * 2 ** rng.uniform(-1, 1)
    assert start(lab) == 0
    exit_codes = []
    for _ in range(5):
        arguments = choose_change(rng)
        # Short lives end during the setup, and long ones in some job or not at all.
        run_until_killed(lambda: exit_codes.append(lab.tune(*arguments, RESTART)), int(2 ** rng.uniform(0, 9)))  # noqa: B023
        if read_study(Path("study"), allows_edits=True).edits:
            exit_codes.append(lab.tune(RESTART))
        elif rng.random() < 0.5:
            run_until_killed(lambda: exit_codes.append(main(["resume", "study"])), int(2 ** rng.uniform(0, 9)))
    assert not any(exit_codes)
    assert lab.tune(RESTART) == 0
    assert_equals_fresh_study(lab)


@pytest.mark.release
def test_correction_is_all_or_nothing_wherever_it_is_killed(lab):
    assert start(lab, "--no-speedup") == 0
    old_losses = list_losses("study")
    shutil.copytree("study", "original")
    write_optimizer(grad_clip=2.0)
    correction = ["--search=optim.lr=0.005:0.08", RESTART]
    num_new_runs = len(lab.grow(*correction))
    new_losses = list_losses("study")
    outcomes = []
    while len(outcomes) < 3 or any(outcome != new_losses for outcome in outcomes[-3:]):
        shutil.rmtree("study")
        shutil.copytree("original", "study")
        lab.trained.clear()
        run_until_killed(lambda: lab.tune(*correction), len(outcomes))
        assert main(["resume", "study"]) == 0
        outcomes.append(list_losses("study"))
        is_applied = "0.08" in FILE.read_text()
        assert (outcomes[-1], len(lab.trained)) == ((new_losses, num_new_runs) if is_applied else (old_losses, 0))
    assert outcomes[0] == old_losses


@pytest.mark.release
def test_wider_bounds_and_another_key_reuse_runs_and_apply_to_all_arms(lab, capsys):
    lab.best_rates["sgd"] = 0.16
    lab.best_decay = 0.2
    assert start(lab, "--no-speedup") == 0
    assert read_rows()[1]["settings"] == {"optim.lr": 0.04}
    capsys.readouterr()
    trained = lab.grow("--search=optim.lr=0.005:0.4")
    assert {config.optim.name for config in trained} == {"sgd"}
    assert read_rows()[1]["settings"] == {"optim.lr": 0.16}
    output = capsys.readouterr().out
    change = "adamw, mine: bounds of optim.lr: [0.005, 0.04] → [0.005, 0.4]"
    assert f"changes {change}\nreuses: 9 runs\nsupersedes: 3 runs" in output
    assert json.loads(Path("study/comparison.json").read_text())["corrections"][1] == {
        "arm": "mine",
        "kind": "bounds",
        "key": "optim.lr",
        "old": [0.005, 0.04],
        "new": [0.005, 0.4],
    }
    assert f"Changed after the start, {change}." in output
    assert main(["report", "study", "--format=latex"]) == 0
    assert "The study was changed after it had started" in capsys.readouterr().out

    assert start(lab, "runtime.seed=3") == 2
    assert "would undo a correction of study:\n  adamw, mine: bounds of optim.lr: " in capsys.readouterr().err

    lab.grow("optim=mine", "--search=optim.weight_decay=0.05:0.4")
    assert [row["settings"] for row in read_rows()] == [
        {"optim.lr": 0.01, "optim.weight_decay": 0.2},
        {"optim.lr": 0.16, "optim.weight_decay": 0.2},
    ]
    assert_equals_fresh_study(lab)


def test_correction_is_undone_by_an_edit_but_not_by_a_command_next_to_an_edit(lab, capsys):
    assert lab.start() == 0
    lab.grow("--search=optim.lr=0.005:0.08")
    edit_file(lambda tree: tree["search"].update(budget=100))
    assert lab.start() == 2
    assert "would undo a correction" in capsys.readouterr().err
    edit_file(lambda tree: tree["search"].update(bounds={"optim.lr": [0.005, 0.04]}))
    assert lab.grow() == []


@pytest.mark.release
def test_printed_command_works_if_it_returns_to_replaced_bounds(lab, capsys):
    lab.best_rates["sgd"] = 0.16
    lab.base += ["optim=adamw,sgd", "--no-speedup"]
    assert lab.start() == 0
    command = re.search(r"llama-c4 tune (--folder.*)", capsys.readouterr().out)[1]
    assert RESTART not in command
    lab.grow(*shlex.split(command), folder=None)
    assert lab.start(RESTART) == 0
    command = re.findall(r"llama-c4 tune (--folder.*)", capsys.readouterr().out)[-1]
    assert lab.grow(*shlex.split(command), folder=None) == []


def test_stored_correction_keeps_its_values():
    added = Correction("mine", "recipe", "optim.init_args.decay", new=None)
    assert added.to_dict() == {"arm": "mine", "kind": "recipe", "key": "optim.init_args.decay", "new": None}
    assert Correction(**added.to_dict()).describe() == "optim.init_args.decay: absent → null"

    moved = Correction("mine", "start", "optim.lr", 0.01, 0.04)
    assert replace(moved, old=0.04, new=0.01).reverses(moved)
    assert not replace(moved, old=0.04, new=0.010000001).reverses(moved)  # it is printed as 0.01
    dropped = Correction("mine", "keys", None, ["a", "b", "c"], ["a", "c"])
    assert replace(dropped, old=["a", "c"], new=["a", "c", "b"]).reverses(dropped)


@pytest.mark.release
def test_corrected_config_file_needs_a_restart_and_an_idle_study(lab, capsys):
    assert start(lab, "--no-speedup") == 0
    first_rows = read_rows()
    write_optimizer(grad_clip=2.0)
    files = read_files("study")
    capsys.readouterr()
    assert lab.tune() == 2
    error = capsys.readouterr().err
    assert "mine: optim.grad_clip: 0.5 → 2.0" in error and RESTART in error
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.tuning.submission.build_arrays", lambda *_: [type("Array", (), {"name": "a"})])
        patch.setattr(DebugCluster, "find_active", lambda *_: {0})
        assert lab.tune(RESTART) == 2
    assert "active jobs of the unchanged study. Run `llama-c4 cancel study`" in capsys.readouterr().err
    assert lab.grow(RESTART, "--dry-run") == []
    assert read_files("study") == files

    assert {(config.optim.name, config.optim.grad_clip) for config in lab.grow(RESTART)} == {("sgd", 2.0)}
    assert "found no edit" not in capsys.readouterr().err
    assert read_rows()[0]["loss"] == first_rows[0]["loss"]
    write_optimizer(grad_clip=0.5)
    assert lab.grow(RESTART) == []
    assert read_rows() == first_rows


@pytest.mark.release
def test_superseded_run_with_a_corrupt_config_is_named_and_not_reused(lab, capsys):
    assert lab.start() == 0
    lab.grow("optim.eps=1e-6", RESTART)
    (path,) = Path("study/runs").glob("*/*-lr0.02-*.superseded/config.yaml")
    other_recipe = path.read_text().replace("lr: 0.02", "lr: 0.021")
    for text in ("optim: [", other_recipe):
        path.write_text(text)
        files = read_files("study")
        capsys.readouterr()
        assert lab.tune("optim.eps=1e-8", RESTART) == 2
        assert f"\n  {path.parent}: " in capsys.readouterr().err
        assert read_files("study") == files
    path.parent.rename("elsewhere")
    assert [config.optim.lr for config in lab.grow("optim.eps=1e-8", RESTART)] == [0.02]


def test_moved_start_changes_one_arm_and_survives_the_first_command(lab, capsys):
    assert lab.start("model.qk_norm=false,true", "--no-speedup") == 0
    assert lab.tune("model.qk_norm=true", "optim.lr=0.02") == 2
    assert "would also change qk_norm=False" in capsys.readouterr().err
    trained = lab.grow("--arm=qk_norm-True=model.qk_norm=true optim.lr=0.04")
    assert [(config.model.qk_norm, config.optim.lr) for config in trained] == [(True, 0.04)]
    assert lab.start("model.qk_norm=false,true") == 0
    assert "keeps the starts optim.lr=0.04 for qk_norm=True" in capsys.readouterr().out
    assert lab.grow("model.qk_norm=false,true", "topology=sync,packed4_awc", "--dry-run") == []
    assert lab.grow("--arm=qk_norm-True=model.qk_norm=true optim.eps=1e-6", RESTART)[0].optim.lr == 0.04
    assert_equals_fresh_study(lab)


@pytest.mark.release
def test_corrected_baseline_changes_what_an_omitted_arm_inherits(lab):
    arms = ["--arm=base=", "--arm=idea=optim._target_=torch.optim.NAdam"]
    lab.best_rates["custom"] = 0.01
    assert lab.start(*arms, "--no-speedup") == 0
    trained = lab.grow("--arm=base=optim.weight_decay=0.05", RESTART)
    assert {(config.optim.name, config.optim.weight_decay) for config in trained} == {("adamw", 0.05), ("custom", 0.05)}


def test_start_moves_with_the_rates_of_its_groups_or_else_changes_the_recipe(lab, capsys):
    assert lab.start("--arm=base=optim.groups.norm.lr=0.02") == 0
    assert lab.tune("--arm=base=optim.groups.norm.lr=0.02 optim.lr=0.02") == 2
    assert "optim.groups.norm.lr: 0.04 → 0.02" in capsys.readouterr().err
    assert lab.tune("--arm=base=optim.groups.norm.lr=0.026 optim.lr=0.013") == 0


def test_default_folder_is_corrected_only_by_name(lab, capsys):
    assert lab.start(folder=None) == 0
    assert lab.start("optim.lr=0.02", folder=None) == 2
    assert "add --folder outputs/campaigns/tune-baseline" in capsys.readouterr().err


def test_removal_is_noted_and_the_record_of_deleted_runs_is_kept(lab, capsys):
    assert start(lab, "--no-speedup") == 0
    record = Path("study/losses.json").read_text()
    for run_dir in Path("study").glob("*/*/*-sgd-*"):
        shutil.rmtree(run_dir)
    write_optimizer(grad_clip=2.0)
    lab.grow(RESTART)
    assert Path("study/losses.json.old-1").read_text() == record

    edit_file(lambda tree: tree["arms"].pop("mine"))
    for command in ("report", "resume", "report"):
        capsys.readouterr()
        assert main([command, "study"]) == 0
        assert capsys.readouterr().out.count("Changed after the start, mine: size-1: removed.") == 1


@pytest.mark.release
def test_superseded_searches_do_not_count_against_the_budget(lab):
    lab.best_rates["adamw"] = 0.04
    assert lab.start("--budget=6") == 0
    assert {config.optim.eps for config in lab.grow("optim.eps=1e-6", "--budget=5", RESTART)} == {1e-6}


EDITS = {
    "arms.mine": lambda tree: tree["arms"]["mine"].append("optim.weight_decay=0.2"),
    "overrides": lambda tree: tree["overrides"].append("lr_schedule.min_lr_ratio=0.5"),
    "search.bounds.optim.lr": lambda tree: tree["search"].update(bounds={"optim.lr": [0.005, 0.015]}),
    "search.keys": lambda tree: tree["search"]["keys"].append("optim.weight_decay"),
}


def make_released_study():
    """Remove what version 0.12 has not stored."""
    path = Path("study/search.json")
    stored = json.loads(path.read_text())
    path.write_text(json.dumps({key: stored[key] for key in ("has_legacy_rule", "stages")}))


@pytest.mark.release
@pytest.mark.parametrize("is_released", [False, True])
def test_edits_are_named_until_tune_applies_them(lab, capsys, is_released):
    assert start(lab, "--no-speedup") == 0
    if is_released:
        make_released_study()
    assert main(["report", "study"]) == 0
    text = FILE.read_text()
    for key, edit in EDITS.items():
        FILE.write_text(text)
        edit_file(edit)
        capsys.readouterr()
        assert [main([command, "study"]) for command in ("report", "resume", "plot", "cancel")] == [2, 2, 2, 0]
        name = "was composed without" if is_released and not key.startswith("search") else f"{key}: "
        assert capsys.readouterr().err.count(name) == 3
    assert main(["status", "study"]) == 0
    assert "llama-c4 tune --folder study" in capsys.readouterr().out

    cases = {
        "lr_schedule.warmup_steps=0": lambda tree: tree["overrides"].remove("lr_schedule.warmup_steps=0"),
        "adamw": lambda tree: tree.update(arms=dict(reversed(tree["arms"].items()))),
    }
    for name, edit in cases.items():
        FILE.write_text(text)
        edit_file(edit)
        assert [main(["report", "study"]), lab.tune()] == [2, 2]
        assert name in capsys.readouterr().err

    FILE.write_text(text)
    for edit in EDITS.values():
        edit_file(edit)
    edit_file(lambda tree: tree["search"]["bounds"].update({"optim.weight_decay": [0.05, 0.2]}))
    assert lab.tune() == 2
    assert lab.tune(RESTART) == 0
    assert_equals_fresh_study(lab)


def test_edits_that_a_study_cannot_take_are_rejected_by_name(lab, capsys):
    assert start(lab, "--no-speedup", "runtime.seed=1,2,3") == 0
    text = FILE.read_text()

    def insert_stage(tree):
        tree["stages"] = {"tiny": {"overrides": ["model.hidden_size=8"]}, **tree["stages"]}

    cases = {
        "seeds: [42] → [7]": lambda tree: tree.update(seeds=[7]),
        "seed 1 is removed": lambda tree: tree["search"].update(seeds=[2, 3]),
        "the study's baseline is adamw": lambda tree: tree["arms"].pop("adamw"),
        "training.total_tokens: 1024 → 2048": lambda tree: tree["overrides"].append("training.total_tokens=2048"),
        "runtime.data_seed: ": lambda tree: tree["overrides"].append("runtime.data_seed=3"),
        "stages.tiny: is inserted": insert_stage,
        "has the size of size-1": lambda tree: tree.update(stages={"small": tree["stages"]["size-1"]}),
        "serach: unknown key": lambda tree: tree.update(serach={}),
    }
    for message, edit in cases.items():
        FILE.write_text(text)
        edit_file(edit)
        files = read_files("study")
        capsys.readouterr()
        assert lab.tune(RESTART) == 2
        assert message in capsys.readouterr().err
        assert [main([command, "study"]) for command in ("report", "status")] == [2, 0]
        assert read_files("study") == files

    FILE.write_text(text)
    edit_file(EDITS["arms.mine"])
    assert lab.tune("optim=adamw,mine", RESTART) == 2
    assert "would undo edits of study/campaign.yaml:\n  arms.mine: " in capsys.readouterr().err


def test_jobs_finish_the_composed_study_while_its_file_is_edited(lab, capsys):
    def edit(config):
        FILE.write_text("arms: [")
        return False

    lab.fails = edit
    assert lab.start() == 0
    assert read_rows()[0]["loss"] is not None
    assert "has edits that are not applied" in capsys.readouterr().err
