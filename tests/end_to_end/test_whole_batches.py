"""Runs with whole batches extend, branch and pool, and stored work keeps the short batches that it began with."""

import json
import shlex
import shutil
from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from llama_c4.config.budget import BOUNDARY_KEY, EXACT_BOUNDARY
from llama_c4.config.stored import load_config
from llama_c4.results.runs.run_summary import read_run
from llama_c4.results.runs.run_summary.relations import merge_runs
from llama_c4.run.compose import compose_config
from llama_c4.run.trunk_rules import describe_trunk
from tests.blank_figures import skip_figures
from tests.micro_run import DATA, SHAPE

INTERVAL = "training.epoch_tokens=320"
"""2.5 batches, so the budget of 5 batches takes 6 updates with `exact`."""


@pytest.fixture
def toy(micro_cache, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    budget = ["training.total_tokens=640", INTERVAL, "training.batch_tokens=128", "training.micro_batch_size=4"]
    machine = ["runtime=cpu", "runtime.threads=1", "logging.progress=off", f"data.cache_dir={micro_cache}"]
    others = ["lr_schedule=constant", "lr_schedule.warmup_steps=1", "evaluation.subset_blocks=4"]
    return [*SHAPE, *DATA, *budget, *machine, *others]


def read_result(folder):
    return json.loads(Path(folder, "result.json").read_text())


def list_updates(folder):
    return sorted(read_result(path.parent)["update"] for path in Path(folder).rglob("result.json"))


def select_default(boundary):
    """Return the overrides that select a file, which emulates the default of another version."""
    path = Path("conf/experiment/defaults.yaml")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("# @package _global_\n" + yaml.safe_dump({"training": {"epoch_boundary": boundary}}))
    return ["--config-dir=conf", "experiment=defaults"]


def test_a_run_of_one_interval_extends_to_the_longer_run(toy):
    assert main(["train", *toy, "run.name=long"]) == 0
    assert main(["train", *toy, "training.total_tokens=256", "run.name=short"]) == 0
    assert main(["train", *toy, "run.name=short", "training.extend=true"]) == 0
    assert list_updates("outputs") == [5, 5]
    assert read_result("outputs/short")["loss"] == read_result("outputs/long")["loss"]


@pytest.mark.slow
def test_short_batches_do_not_extend_to_whole_ones(toy, capsys):
    assert main(["train", *toy, EXACT_BOUNDARY, "run.name=short"]) == 0
    assert main(["train", *toy, "training.total_tokens=1280", "run.name=short", "training.extend=true"]) == 2
    assert f"{BOUNDARY_KEY}: exact → auto" in capsys.readouterr().err


def test_continuing_from_a_short_last_batch_is_refused_with_a_fix_that_works(toy, capsys):
    assert main(["train", *toy, "training.total_tokens=448", "run.name=short"]) == 0
    assert main(["train", *toy, "run.name=short", "training.extend=true"]) == 2
    fix = ["training.epoch_tokens=448", EXACT_BOUNDARY]
    assert " ".join(fix) in capsys.readouterr().err
    assert main(["train", *toy, "training.branch_from=outputs/short", *fix]) == 0


def test_runs_of_any_length_share_a_trunk(toy):
    commands = [[*toy, "lr_schedule=wsd", f"training.total_tokens={tokens}"] for tokens in (320, 1280)]
    short, long = (describe_trunk(compose_config(command)) for command in commands)
    assert short.precedes(long)


def test_a_branch_has_whole_batches_of_its_own_size_or_is_refused(toy, capsys):
    assert main(["train", *toy, "training.epoch_tokens=640", EXACT_BOUNDARY, "run.name=parent"]) == 0
    branch = ["train", "training.branch_from=outputs/parent", "training.total_tokens=1920", "runtime=cpu"]
    assert main([*branch, "training.batch_tokens=256"]) == 2
    assert "training.batch_tokens to a divisor of 640" in capsys.readouterr().err
    assert main([*branch, "training.epoch_tokens=400", "training.batch_tokens=320", "run.name=branch"]) == 0
    assert read_result("outputs/branch")["update"] == 6
    assert "short batches" not in Path("outputs/branch/run.log").read_text()


def test_a_branch_states_that_it_keeps_short_batches(toy):
    assert main(["train", *toy, EXACT_BOUNDARY, "run.name=parent"]) == 0
    branch = ["training.branch_from=outputs/parent", "training.total_tokens=1280", "runtime=cpu", "run.name=branch"]
    assert main(["train", *branch]) == 0
    assert read_result("outputs/branch")["update"] == 12
    assert EXACT_BOUNDARY in Path("outputs/branch/run.log").read_text()


@pytest.mark.parametrize(("batch_tokens", "num_recipes"), [(160, 1), (128, 2)])
def test_seeds_pool_with_those_of_exact_only_if_their_batches_agree(toy, batch_tokens, num_recipes):
    command = ["train", *toy, f"training.batch_tokens={batch_tokens}"]
    assert main([*command, "runtime.seed=1", *select_default("exact")]) == 0
    assert main([*command, "runtime.seed=2", *select_default("auto")]) == 0
    runs = merge_runs(read_run(path.parent) for path in Path("outputs").glob("*/result.json"))
    assert len({run.recipe for run in runs}) == num_recipes


def test_a_sweep_of_batch_sizes_varies_nothing_else(toy, capsys):
    assert main(["train", "-m", *toy, "training.batch_tokens=128,160"]) == 0
    assert list_updates("outputs") == [4, 5]
    capsys.readouterr()
    assert main(["runs", "outputs"]) == 0
    assert "epoch_" not in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("boundary", "has_started", "expected"),
    [
        ("exact", False, [4, 6]),
        pytest.param("exact", True, [4, 6], marks=pytest.mark.slow),
        pytest.param("whole_updates", False, [4, 5], marks=pytest.mark.slow),
    ],
)
def test_a_sweep_whose_record_names_no_default_keeps_its_batches(toy, boundary, has_started, expected):
    sweep = ["train", "-m", *select_default(boundary), *toy, "training.batch_tokens=160,128"]
    assert main([*sweep, "training.stop_after_minutes=1e-9"]) == 75
    (record_file,) = Path("outputs").glob(".sweep-*.json")
    record = json.loads(record_file.read_text())
    del record["default_boundary"]
    record["overrides"].remove("training.stop_after_minutes=1e-9")
    record_file.write_text(json.dumps(record))
    for config_file in list(Path("outputs").glob("*/config.yaml")):
        if has_started:
            config_file.write_text(config_file.read_text().replace("minutes: 1.0e-09", "minutes: null"))
        else:
            shutil.rmtree(config_file.parent)
    if boundary == "exact":
        select_default("auto")

    assert main(["resume", "outputs"]) == 0
    assert list_updates("outputs") == expected


@pytest.mark.slow
def test_a_repeated_or_grown_campaign_keeps_its_batches(toy, monkeypatch, capsys):
    skip_figures(monkeypatch)
    tree = {"name": "toy", "overrides": toy, "seeds": [1], "stages": {"only": {"axes": {"optim.lr": [0.01]}}}}
    Path("toy.yaml").write_text(json.dumps(tree))
    command = ["campaign", "toy.yaml", *select_default("exact"), "hydra/launcher=debug", "--folder", "stored"]
    assert main(command) == 0
    select_default("auto")
    assert main(command) == 0
    assert list_updates("stored") == [6]

    Path("toy.yaml").write_text(json.dumps(tree | {"seeds": [1, 2]}))
    capsys.readouterr()
    assert main(command) == 2
    advice = capsys.readouterr().err.strip().splitlines()[-1]
    assert main(shlex.split(advice)[1:]) == 0
    assert list_updates("stored.new-1") == [6, 6]


@pytest.mark.slow
def test_a_grown_study_keeps_its_batches(toy, monkeypatch):
    skip_figures(monkeypatch)
    search = ["runtime.seed=1,2", "optim.lr=0.04", "--search", "optim.lr=0.02:0.08", "--no-speedup"]
    command = ["tune", *select_default("exact"), *toy, *search, "--folder", "study"]
    assert main(command) == 0
    select_default("auto")
    assert main([*command, "--arm", "decayed=optim.weight_decay=0.5"]) == 0
    assert main(["resume", "study"]) == 0
    assert set(list_updates("study")) == {6}
    assert {load_config(path.parent).optim.weight_decay for path in Path("study").rglob("result.json")} == {0.1, 0.5}
