"""A new study tries all four diagonals within its forecast, and a stored study keeps its search."""

import json
import math
import random
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.launch.campaign.schema import CampaignDefinition, Search, StageDefinition
from llama_c4.tuning.planner import Outcome, Stage, Tuning, bound_total, list_remaining, plan_study
from llama_c4.tuning.results import collect_results
from llama_c4.tuning.storage import read_study
from scripts.simulate_studies import build_axis

STARTS = {"optim.lr": 0.004, "optim.weight_decay": 0.1, "optim.beta1": 0.9, "optim.beta2": 0.95, "optim.eps": 1e-8}
CAVEAT = "fewer joint moves"


def define(num_keys, budget):
    axes = [build_axis(key, start) for key, start in STARTS.items()][:num_keys]
    search = Search(keys=tuple(axis.key for axis in axes), interactions=True, budget=budget)
    stages = {"size": StageDefinition()}
    definition = CampaignDefinition(name="deeper", seeds=(0,), arms={"base": ()}, stages=stages, search=search)
    return Tuning(definition, {"size": Stage(1000, 20_000, {"base": axes})})


@pytest.mark.parametrize("budget", [None, 30])
@pytest.mark.parametrize("num_keys", [2, 3, 4, 5])
def test_forecast_bounds_the_rounds_their_jobs_and_the_cost(num_keys, budget):
    tuning = define(num_keys, budget)
    forecast = list_remaining(tuning, plan_study(tuning, {}))
    lowest, highest = bound_total(tuning, forecast, [tuning.compute_run_cost("size", work.role) for work in forecast])
    for seed in range(12):
        rng = random.Random(seed)
        spread = rng.choice([0, 0.01, 0.3])  # no move, many moves, and cliffs
        outcomes = {}
        bounds = []
        sizes = []
        while (plan := plan_study(tuning, outcomes)).next_runs:
            if plan.is_searching("size", "base"):
                bounds.append(list_remaining(tuning, plan)[0].round_sizes)
                sizes.append(len(plan.next_runs))
            outcomes |= {key: Outcome("finished", 3 + spread * rng.random()) for key in plan.next_runs}

        for index, round_sizes in enumerate(bounds):
            assert len(sizes[index:]) <= len(round_sizes)
            assert all(size <= bound for size, bound in zip(sizes[index:], round_sizes, strict=False))
        cost = sum(tuning.compute_run_cost("size", key.role) for key in outcomes)
        assert lowest <= cost <= highest + 1e-9 <= (budget or math.inf) + 2e-9
        if not spread and not budget:
            assert sum(sizes) == 1 + 2 * num_keys + 4 * (num_keys - 1)


def write_file(lab):
    overrides = [override for override in lab.base if not override.startswith("runtime.seed")]
    search = {"keys": ["optim.lr", "optim.weight_decay"], "interactions": True, "seeds": [1, 2], "speedup": False}
    search["bounds"] = {"optim.lr": [0.005, 0.02], "optim.weight_decay": [0.05, 0.2]}
    arms = {"base": [], "idea": ["optim.eps=1e-6"]}
    definition = {"name": "a", "overrides": overrides, "seeds": [42], "arms": arms, "search": search}
    Path("deeper.yaml").write_text(json.dumps(definition | {"stages": {"small": {}}}))


def count_tuning_runs(folder="study"):
    return [len(row.search.losses) for row in collect_results(read_study(Path(folder))).rows]


def forget_rule():
    """Make a study's file look like that of version 0.23."""
    stored = json.loads(Path("study/search.json").read_text())
    stored.pop("has_single_diagonals", None)
    Path("study/search.json").write_text(json.dumps(stored))


@pytest.mark.slow
def test_new_study_tries_four_diagonals_and_a_stored_study_one(lab, capsys):
    write_file(lab)
    assert lab.tune("deeper.yaml") == 0
    assert count_tuning_runs() == [5 + 4, 5 + 4]
    assert CAVEAT not in capsys.readouterr().out
    forget_rule()
    assert count_tuning_runs() == [5 + 1, 5 + 1]
    assert lab.grow("deeper.yaml") == []
    assert read_study(Path("study")).tuning.has_single_diagonals
    assert CAVEAT in capsys.readouterr().out


@pytest.mark.slow
def test_interrupted_stored_study_keeps_its_search_when_it_resumes_grows_and_is_corrected(lab, capsys):
    write_file(lab)
    lab.fails = lambda config: len(lab.trained) > 2
    assert lab.tune("deeper.yaml") != 0
    forget_rule()
    lab.fails = lambda config: False
    assert main(["resume", "study"]) == 0
    assert count_tuning_runs() == [6, 6]
    assert CAVEAT in capsys.readouterr().out
    assert lab.grow("deeper.yaml") == []
    assert len(lab.grow("--arm=other=optim.eps=1e-5")) == 6 + 2
    assert len(lab.grow("--arm=idea=optim.eps=1e-7", "run.code_change=restart")) == 6 + 2

    capsys.readouterr()
    assert lab.tune("deeper.yaml", folder="again") == 0
    assert count_tuning_runs("again") == [9, 9]
    assert "already tuned" not in capsys.readouterr().out
