"""A study grows, changes and recovers. Its runs are simulated, but its commands, jobs and files are real."""

import json
import os
import random
import shutil
import socket
from pathlib import Path

import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.identity import recipe_identity
from llama_c4.tuning.storage import read_study
from tests.tuning.study_folder import list_losses, list_runs, read_files, read_rows, run_until_killed

pytestmark = pytest.mark.slow

LISTS = {
    "model.hidden_size": [8, 16, 24],
    "optim": ["adamw", "sgd", "muon"],
    "runtime.seed": [1, 2, 3],
    "training.total_tokens": [1024, 2048],
}


def format_lists(lengths):
    return [f"{key}={','.join(map(str, LISTS[key][:length]))}" for key, length in lengths.items()]


@pytest.mark.release
@pytest.mark.parametrize("seed", range(int(os.environ.get("GROWTH_SEEDS", "2"))))
def test_grown_killed_and_resumed_study_ends_with_the_runs_of_a_fresh_one(lab, seed):
    """Set GROWTH_SEEDS to try more orders."""
    rng = random.Random(seed)
    lab.best_rates = {name: 0.01 * 2 ** rng.uniform(-1, 2) for name in lab.best_rates}
    lengths = dict.fromkeys(LISTS, 1) | {"runtime.seed": 2}
    additions = [key for key, values in LISTS.items() for _ in values[lengths[key] :]]
    for key in rng.sample(additions, rng.randint(3, 5)):
        lengths[key] += 1
        # Short lives end during the setup, and long ones in some job or not at all.
        run_until_killed(lambda: lab.start(*format_lists(lengths)), int(2 ** rng.uniform(0, 9)))
        if rng.random() < 0.5:
            run_until_killed(lambda: main(["resume", "study"]), int(2 ** rng.uniform(0, 9)))
    assert lab.start(*format_lists(lengths)) == 0
    grown = sorted(map(recipe_identity, lab.trained))
    assert len(set(grown)) == len(grown)

    lab.trained.clear()
    assert lab.start(*format_lists(lengths), folder="fresh") == 0
    assert grown == sorted(map(recipe_identity, lab.trained))
    assert list_runs("study") == list_runs("fresh")
    assert list_losses("study") == list_losses("fresh")
    assert json.loads(Path("study/report.html").read_text())["results"] == read_rows()


@pytest.mark.release
def test_growth_trains_only_what_the_command_names(lab, capsys):
    assert lab.start("optim=adamw,sgd") == 0
    first_rows = read_rows()
    assert first_rows[1]["difference"] == pytest.approx(first_rows[1]["loss"] - first_rows[0]["loss"])
    capsys.readouterr()
    num_runs = len(lab.trained)
    assert {config.optim.name for config in lab.grow("optim=muon")} == {"muon"}
    output = "".join(capsys.readouterr())
    assert f"reuses: {num_runs} runs\ncost: 5 to " in output and "muon: searches" in output

    trained = lab.grow("model.hidden_size=16,24", "optim=adamw,muon")
    assert {(config.optim.name, config.model.hidden_size) for config in trained} == {("adamw", 24), ("muon", 24)}
    trained = lab.grow("model.hidden_size=24", "runtime.seed=3")
    assert [(config.runtime.seed, config.model.hidden_size) for config in trained] == [(3, 24), (3, 24)]
    assert lab.grow() == []

    rows = read_rows()
    assert [row["loss"] for row in rows[:2]] == [row["loss"] for row in first_rows]
    assert [row["confidence"] for row in rows] == [0.95, 0.95, 0.95, 0.99, 0.99]
    _, worse = llama_c4.recipes("study/confirm/size-2")
    assert worse["p"] == pytest.approx(rows[-1]["p"])
    assert main(["campaign", "study/campaign.yaml", "--folder", "repeated"]) == 0
    assert list_runs("repeated") == list_runs()


def test_larger_budget_starts_from_the_optimum_and_reuses_the_longer_run(lab):
    assert lab.start("optim=adamw,sgd") == 0
    (long_run,) = Path("study/long/size-1").iterdir()
    speedup = read_rows()[1]["speedup"]
    trained = lab.grow("training.total_tokens=1024,2048", "--no-speedup")
    assert {config.training.total_tokens for config in trained} == {2048}
    assert next(config.optim.lr for config in trained if config.optim.name == "sgd") == 0.02
    assert [config.runtime.seed for config in trained if config.optim.name == "adamw"] == [42, 42, 42, 2]
    assert Path("study/confirm/size-1-tokens2048", long_run.name).is_dir()
    assert read_rows()[1]["speedup"] == speedup


def test_contradicting_commands_are_rejected_and_change_nothing(lab, capsys):
    assert lab.start("optim=adamw,sgd", "training.total_tokens=1024,2048", "--no-speedup") == 0
    files = read_files("study")
    cases = {
        "optim=sgd,adamw": "the study's baseline is adamw",
        "model.hidden_size=8,16": "grows only by larger sizes",
        "training.total_tokens=1024,1536,2048": "grows only by larger sizes and token budgets",
        "training.total_tokens=512,1024": "list it first",
        "training.total_tokens=1024,2048,65536": "data.train_tokens",
        "optim.grad_clip=0.5": "optim.grad_clip: 1.0 → 0.5",
        "evaluation.context_length=8": "evaluation.context_length: null → 8",
        "runtime.seed=42": "none that is used for tuning",
        "--search=optim.nesterov": "no arm has this setting",
        "--budget=5": "expected at least",
    }
    for argument, message in cases.items():
        capsys.readouterr()
        assert lab.tune(argument) == 2
        assert message in capsys.readouterr().err
    assert read_files("study") == files


def test_predicting_study_rejects_a_new_size(lab, capsys):
    assert lab.start("model.hidden_size=8,16", "--predict") == 0
    assert lab.tune("model.hidden_size=8,16,24") == 2
    assert "under --predict" in capsys.readouterr().err


@pytest.mark.release
def test_higher_budget_continues_the_search_and_supersedes_its_confirmation(lab, capsys):
    lab.best_rates["adamw"] = 0.04
    assert lab.start("--budget=5") == 0
    assert read_rows()[0]["settings"] == {"optim.lr": 0.02}
    assert lab.tune("model.hidden_size=16,24") == 2
    assert "has cut a search short" in capsys.readouterr().err

    assert [config.optim.lr for config in lab.grow("--budget=6")] == [0.04] * 3
    assert "supersedes: 2 runs" in "".join(capsys.readouterr())
    assert len(list(Path("study/confirm/size-1").glob("*-lr0.02-*.superseded/result.json"))) == 2
    assert [row["loss"] for row in llama_c4.recipes("study/confirm")] == [read_rows()[0]["loss"]]
    assert lab.tune("--budget=5") == 2
    assert "expected at least 6" in capsys.readouterr().err


@pytest.mark.release
def test_deleted_runs_still_report_and_another_result_changes_what_followed(lab):
    assert lab.start("optim=adamw,sgd") == 0
    rows = read_rows()
    shutil.copytree("study", "bare", ignore=shutil.ignore_patterns("runs", "confirm", "long", "comparison.json"))
    assert main(["report", "bare"]) == 0
    assert read_rows("bare") == rows

    for best_rate, num_new_seed_runs in [(0.01, 2), (0.02, 0)]:  # the second search returns to superseded runs
        lab.best_rates["sgd"] = best_rate
        for run_dir in Path("study/runs").glob("*/*-sgd-*"):
            shutil.rmtree(run_dir)
        trained = lab.grow()
        assert {config.optim.name for config in trained} == {"sgd"}
        assert sum(config.runtime.seed != 42 for config in trained) == num_new_seed_runs
        assert json.loads(Path("study/report.html").read_text())["results"][1]["settings"] == {"optim.lr": best_rate}
    assert read_rows() == rows


def test_failed_runs_hold_the_study_until_a_copy_continues_with_a_smaller_micro_batch(lab, capsys):
    lab.fails = lambda config: config.model.hidden_size * config.training.micro_batch_size > 128
    assert lab.start("model.hidden_size=16,24", "training.micro_batch_size=8") == 1
    capsys.readouterr()
    assert main(["status", "study"]) == 0
    table, failures, summary, _ = capsys.readouterr().out.split("\n\n")
    assert len(table.splitlines()) == 3
    assert failures.count("baseline at 6.2k, optim.lr=") == failures.count("failed: out of memory") == 3
    assert failures.count(f"[on {socket.gethostname()}]") == 3
    assert summary.startswith("5 of at least 10 runs done, 2 not started, 3 failed")

    shutil.copytree("study", "copy")
    trained = lab.grow("training.micro_batch_size=4", folder="copy")
    assert {config.model.hidden_size for config in trained} == {24}
    assert all(Path(config.run.output_dir).is_relative_to(Path("copy").resolve()) for config in trained)


@pytest.mark.release
def test_skipped_failure_brackets_nothing_and_is_tried_again(lab, capsys):
    lab.best_rates["adamw"] = 0.02
    lab.fails = lambda config: config.optim.lr > 0.01
    assert lab.start("--skip-failed") == 0
    assert read_rows()[0]["remarks"] == [
        "failed with optim.lr=0.02",
        "optim.lr is not bracketed: a neighbor of the best run has no final loss",
    ]
    assert "diverged" not in capsys.readouterr().out
    assert lab.grow() == []
    lab.fails = lambda config: False
    assert main(["resume", "study"]) == 0
    assert read_rows()[0]["settings"] == {"optim.lr": 0.02}


@pytest.mark.release
def test_edited_file_changes_no_queued_run_and_only_its_machine_settings_are_accepted(lab, capsys):
    file = Path("conf/experiment/mine.yaml")
    file.parent.mkdir(parents=True)
    header = "# @package _global_\n"
    file.write_text(header + "optim: {grad_clip: 0.5}")

    def edit(config):
        file.write_text(header + "optim: {grad_clip: 2.0}")
        return False

    lab.fails = edit
    assert lab.start("--config-dir=conf", "experiment=mine") == 0
    assert {config.optim.grad_clip for config in lab.trained} == {0.5}
    assert lab.tune("runtime.seed=3") == 2
    assert "optim.grad_clip: 0.5 → 2.0" in capsys.readouterr().err
    file.write_text(header + "optim: {grad_clip: 0.5}\nlogging: {log_every: 7}")
    assert [config.logging.log_every for config in lab.grow("runtime.seed=3")] == [7]


def test_command_without_a_folder_points_to_its_study_and_inherits_no_overrides(lab, capsys):
    assert lab.start("optim.grad_clip=0.5", folder=None) == 0
    assert lab.start("optim.grad_clip=0.5", "optim=adamw,sgd", "--dry-run", folder=None) == 0
    assert "--folder outputs/campaigns/tune-baseline" in capsys.readouterr().err
    assert lab.start(folder=None) == 2


@pytest.mark.release
def test_new_folder_points_to_a_neighbor_that_has_tuned_its_baseline(lab, capsys):
    assert lab.start("--no-speedup", folder="thesis/first") == 0
    assert lab.start("optim=adamw,sgd", "--dry-run", folder="thesis/other") == 0
    assert "--folder thesis/first" in capsys.readouterr().err
    assert lab.start("optim.grad_clip=0.5", "--dry-run", folder="thesis/other") == 0
    assert "thesis/first" not in capsys.readouterr().err


def test_tune_takes_a_file_with_overrides_and_options_but_no_other_arms(lab, capsys):
    assert lab.start(folder="lr=0.01") == 0
    file = "lr=0.01/campaign.yaml"
    assert main(["tune", "logger=none", file, "--no-speedup", "--budget=30", "--folder=repeated"]) == 0
    repeated = read_study(Path("repeated")).tuning
    assert (repeated.search.speedup, repeated.search.budget) == (False, 30)
    assert "logger=none" in repeated.definition.overrides
    for arguments, hint in [
        ([file, "--arm=idea=optim=sgd"], "--arm idea="),
        ([file, "--search=optim.beta2"], "--search optim.beta2"),
        ([file, "repeated/campaign.yaml"], "repeated/campaign.yaml"),
        (["missing.yaml"], "no such campaign file"),
        (["campaign_demo"], "llama-c4 campaign campaign_demo"),
        (["optim.lr"], "optim.lr="),
    ]:
        capsys.readouterr()
        assert main(["tune", *arguments]) == 2
        assert hint in capsys.readouterr().err


@pytest.mark.release
def test_removed_arm_leaves_no_results_to_another_recipe_with_its_name(lab, capsys):
    assert lab.start("--arm=base=", "--arm=idea=optim=sgd", "--no-speedup") == 0
    file = Path("study/campaign.yaml")
    text = file.read_text()
    file.write_text(text.replace("seeds: [1, 2]", "seeds: [1, 2, 3]"))
    assert main(["report", "study"]) == 2
    assert "search.seeds: [1,2] → [1,2,3]" in capsys.readouterr().err

    file.write_text(text.replace("  idea: [optim=sgd]\n", ""))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.launch.debug.DebugCluster.find_active", lambda *_: {0})
        assert lab.tune() == 2
    assert "llama-c4 cancel" in capsys.readouterr().err
    assert {config.optim.name for config in lab.grow("--arm=idea=optim=muon")} == {"muon"}
    assert read_rows()[1]["settings"] == {"optim.lr": 0.0141}
    assert not any("-sgd-" in run for run in list_runs())
    assert lab.grow("optim=sgd") == []  # its runs were kept


@pytest.mark.release
def test_new_shared_override_must_not_change_an_omitted_arm(lab, capsys):
    assert lab.start("--arm=adamw=", "--arm=sgd=optim=sgd optim.grad_clip=0.5", "--no-speedup") == 0
    assert lab.tune("optim=adamw,muon", "optim.weight_decay=0.1") == 2
    assert "optim.weight_decay: 0.0 → 0.1" in capsys.readouterr().err
    assert {config.optim.name for config in lab.grow("optim=muon")} == {"muon"}


def test_decentralized_arm_takes_the_baselines_tokens_in_whole_sequences_per_worker(lab):
    assert lab.start("training.total_tokens=4080", "training.epoch_tokens=1360", "--no-speedup") == 0
    lab.grow("topology=sync,packed4_awc")
    packed = [config.training for config in lab.trained if config.topology.name != "sync"]
    assert {(training.total_tokens, training.epoch_tokens) for training in packed} == {(4096, 1408)}


@pytest.mark.release
def test_zero_of_a_searched_setting_is_part_of_an_arms_recipe(lab):
    arms = ["--arm=muon=optim=muon", "--arm=zero=optim.weight_decay=0"]
    assert lab.start(*arms, "--search=optim.weight_decay=0.05:0.2", "--no-speedup") == 0
    assert {config.optim.weight_decay for config in lab.grow("--arm=adamw=")} == {0.05, 0.1, 0.2}
    assert [row["arm"] for row in read_rows()] == ["muon", "zero", "adamw"]
