"""By default only a run's last batch is short, and a command whose batches `exact` also gives has that identity."""

import dataclasses
import random

import pytest

from llama_c4.config.architecture import count_budget_parameters
from llama_c4.config.budget import EXACT_BOUNDARY, count_budget_tokens, is_auto_exact
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import run_folder
from llama_c4.model.family import get_family
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.training_plan import Progress, TrainingPlan, build_plan

PARAMETERS = 1000


def plan_command(overrides: str) -> TrainingPlan:
    return build_run_plan(compose_config(overrides.split()))


def list_batches(plan: TrainingPlan) -> list[int]:
    return [update.targets for update in plan.remaining(Progress())]


def plan_toy(total: int, interval: int, others: str = "") -> TrainingPlan:
    sizes = f"training.total_tokens={total} training.epoch_tokens={interval} training.batch_tokens=128"
    return plan_command(f"model=tiny model.context_length=16 training.micro_batch_size=2 {sizes} {others}")


@pytest.mark.slow
def test_no_interval_changes_a_batch_but_the_last() -> None:
    rng = random.Random(0)
    units = ("total_tokens", "total_updates", "tokens_per_parameter", "epoch_tokens_per_parameter")
    template = dataclasses.replace(compose_config([]).training, **dict.fromkeys(units))
    num_exact = 0
    for _ in range(3000):
        workers = rng.choice([1, 1, 2, 3])
        length = rng.choice([1, 4, 16])
        batch = rng.randint(1, 6) * workers * length
        budgets = {"total_tokens": rng.randint(1, 2000), "total_updates": rng.randint(1, 40)}
        budgets["tokens_per_parameter"] = rng.randint(1, 20) / 10
        intervals = {"epoch_tokens": rng.randint(1, 500), "epoch_updates": rng.randint(1, 9)}
        intervals["epoch_tokens_per_parameter"] = rng.choice([0.005, 0.1, 0.25, rng.randint(1, 999) / 997])
        settings = dict([rng.choice(list(budgets.items())), rng.choice(list(intervals.items()))])
        training = dataclasses.replace(template, batch_tokens=batch, **settings)
        sizes = {"num_parameters": PARAMETERS, "context_length": length, "num_workers": workers}

        plan = build_plan(training, **sizes)

        batches = list_batches(plan)
        total = count_budget_tokens(training, PARAMETERS)
        assert set(batches[:-1]) <= {batch}, (settings, sizes)
        assert 0 < batches[-1] <= batch
        assert abs(sum(batches) - total) < max(min(total / 100, batch), workers * length)
        if training.total_updates:
            assert batches == [batch] * training.total_updates
        if is_auto_exact(training, PARAMETERS, length, workers):
            num_exact += 1
            assert plan == build_plan(dataclasses.replace(training, epoch_boundary="exact"), **sizes)
    assert 500 < num_exact < 2500


def test_an_interval_ends_at_the_nearest_update_and_lasts_at_least_one() -> None:
    assert [end // 8 for end in plan_toy(2304, 560).boundaries] == [4, 9, 13, 18]  # intervals of 4.375 updates
    assert [end // 8 for end in plan_toy(512, 48).boundaries] == [1, 2, 3, 4]


def test_checkpoints_cannot_be_listed_by_intervals_below_one_batch() -> None:
    listed = "training.checkpoint_policy=explicit training.checkpoint_epochs=[2]"
    assert plan_toy(512, 144, listed).num_updates == 4
    with pytest.raises(ConfigError, match=r"training\.checkpoint_epochs=.*training\.epoch_updates=1"):
        plan_toy(512, 48, listed)


@pytest.mark.parametrize(
    ("total", "interval", "expected"),
    [(12_880, 560, 12_800), (12_896, 560, 12_896), (2240, 560, 2240)],
    ids=["whole-intervals", "other-budget", "over-one-percent"],
)
def test_a_budget_of_whole_intervals_is_rounded_down_if_that_loses_little(total, interval, expected) -> None:
    plan = plan_toy(total, interval)
    assert plan.total_targets == expected
    assert set(list_batches(plan)[:-1]) == {128}


@pytest.mark.parametrize(
    ("overrides", "is_published"),
    [
        ("model=20m", True),
        ("model=50m model.qk_norm=true", True),
        ("model=90m topology=packed4_awc training.batch_tokens=131072", True),
        ("training.batch_tokens=32768 training.total_tokens=100000000", True),
        ("training.batch_tokens=262144", False),
        ("training.total_updates=400", False),
        ("model.num_layers=4", False),
    ],
)
def test_only_the_published_recipes_keep_short_batches_and_their_folders(overrides, is_published) -> None:
    default = compose_config(overrides.split())
    exact = compose_config([*overrides.split(), EXACT_BOUNDARY])
    assert not build_run_plan(exact).has_whole_batches
    assert build_run_plan(default).has_whole_batches != is_published
    assert (build_run_plan(default) == build_run_plan(exact)) == is_published
    assert (run_folder(default) == run_folder(exact)) == is_published


@pytest.mark.parametrize(
    "overrides",
    [
        "training.epoch_updates=7",
        "training.total_tokens=300000",
        "training.batch_tokens=64 training.micro_batch_size=1",
    ],
)
def test_a_command_whose_batches_are_whole_either_way_has_one_folder(overrides) -> None:
    command = ["model=tiny", "model.context_length=64", *overrides.split()]
    assert run_folder(compose_config(command)) == run_folder(compose_config([*command, EXACT_BOUNDARY]))


@pytest.mark.parametrize("overrides", ["model=50m", "model.num_kv_heads=1 model.head_dim=48", "model=speedrun"])
def test_the_budget_counts_the_parameters_of_a_tied_model(overrides) -> None:
    model = compose_config(overrides.split()).model
    assert count_budget_parameters(model) == get_family(model).num_parameters
