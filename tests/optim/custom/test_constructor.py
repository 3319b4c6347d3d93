"""The values that a custom optimizer's constructor receives, and what follows for the checks of a run."""

import os
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig
from llama_c4.optim.build import build_optimizer, plan_optimizers
from llama_c4.optim.custom.plan import CustomPlan
from llama_c4.run.checks.config_and_inputs import check_config
from llama_c4.run.checks.optimizer_findings import examine_run
from llama_c4.run.checks.optimizer_trial import run_trial
from llama_c4.run.trunk_rules import describe_trunk, find_obstacle
from tests.optim.survey import compose_toy
from tests.tiny_llama import tiny_llama

CLASSES = "tests.optim.classes"
NUM_UPDATES = 8


def compose(name: str, *overrides: str, key: str = "optim", decay: float = 0.0) -> RunConfig:
    common = [f"{key}._target_={CLASSES}.{name}", "optim.lr=0.01", f"optim.weight_decay={decay}"]
    if key != "optim":
        common.append("optim=sgd")
    return compose_toy([*common, *overrides], NUM_UPDATES)


def build(config: RunConfig, kernel: str = "auto") -> Any:
    return build_optimizer(config.optim, tiny_llama(), kernel=kernel, num_updates=NUM_UPDATES)


def list_findings(config: RunConfig) -> list[str]:
    findings = examine_run(config, Path())
    return findings.errors + findings.warnings


@pytest.mark.slow
def test_constructor_without_lr_finds_it_in_the_groups() -> None:
    config = compose("RatesInGroups", "optim.groups.norm.lr=0.5")
    assert [group["lr"] for group in build(config).param_groups] == [0.01, 0.5]
    assert list_findings(config) == []


@pytest.mark.slow
@pytest.mark.parametrize("kernel", ["auto", "plain"])
def test_muon_class_without_lr_keeps_the_default_of_its_adam_part(kernel: str) -> None:
    groups = build(compose("MuonWithOwnAdam", decay=0.1), kernel).param_groups
    options = [(group["use_muon"], group["lr"], group["weight_decay"]) for group in groups]
    assert options == [(True, 0.01, 0.1), (False, 3e-4, 0.1), (False, 3e-4, 0.0)]


@pytest.mark.parametrize(
    ("role", "overrides", "expected"),
    [("matrix", [], 0.1), ("matrix", ["optim.groups.matrix.weight_decay=0.5"], 0.5), ("norm", [], 0.0)],
)
def test_function_receives_the_decay_of_its_groups(role: str, overrides: list[str], expected: float) -> None:
    config = compose("flatten", *overrides, key=f"optim.groups.{role}", decay=0.1)
    assert build(config).param_groups[-1]["weight_decay"] == expected
    assert list_findings(config) == []


@pytest.mark.slow
def test_groups_keep_their_own_decay() -> None:
    config = compose("copy_groups", "optim.groups.embedding.weight_decay=0.5", decay=0.1)
    optimizer = build(config)
    assert optimizer.defaults["weight_decay"] == 0.1
    assert [group["weight_decay"] for group in optimizer.param_groups] == [0.1, 0.5, 0.0]
    assert list_findings(config) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "overrides", "expected"),
    [
        ("RequiresLength", [], NUM_UPDATES),
        ("RequiresLength", ["optim.total_steps=50"], 50),
        ("HasDefaultLength", [], 99),
    ],
)
def test_total_steps_is_passed_only_if_it_is_required_and_unset(name: str, overrides: list[str], expected: int) -> None:
    config = compose(name, *overrides, "lr_schedule=wsd")
    check_config(config)
    assert len(build(config).scales) == expected
    assert (describe_trunk(config) is None) == (expected == NUM_UPDATES)


@pytest.mark.slow
@pytest.mark.parametrize("key", ["optim", "optim.groups.matrix"])
def test_run_that_passes_its_length_neither_shares_a_trunk_nor_extends(key: str) -> None:
    assert f"{key}.total_steps" in str(find_obstacle(compose("RequiresLength", "lr_schedule=wsd", key=key)))
    with pytest.raises(ConfigError, match=f"training.extend=true.*{key}.total_steps"):
        check_config(compose("RequiresLength", "lr_schedule=constant", "training.extend=true", key=key))


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [["trainer=full_batch", "data.fixed_tokens=32"], ["topology=packed4_awc", "training.micro_batch_size=1"]],
)
def test_common_check_rejects_a_closure_outside_the_synchronous_engine(overrides: list[str]) -> None:
    with pytest.raises(ConfigError, match=r"TakesSecondGradient.*closure"):
        check_config(compose("TakesSecondGradient", *overrides))


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_class_that_needs_ranks_is_tested_before_they_exist(processes: int, caplog: pytest.LogCaptureFixture) -> None:
    state_before = (sys.excepthook, dict(os.environ))
    check_config(compose("NeedsRanks", f"runtime.processes={processes}"))
    assert ("will fail in a single process" in caplog.text) == (processes == 1)
    assert list_findings(compose("NeedsRanks", f"runtime.processes={processes}")) == []
    (error,) = list_findings(compose("NeedsRanks", f"runtime.processes={processes}", decay=0.1))
    assert "optim.weight_decay=0.1 has no effect" in error
    assert not torch.distributed.is_initialized()
    assert (sys.excepthook, dict(os.environ)) == state_before


@pytest.mark.parametrize("kernel", ["auto", "plain"])
@pytest.mark.parametrize("name", ["index_names", "get_names", "reject_names"])
def test_constructors_own_mistake_is_reported(name: str, kernel: str) -> None:
    (plan,) = plan_optimizers(compose(name).optim, tiny_llama(), num_updates=NUM_UPDATES)
    assert isinstance(plan, CustomPlan)
    with pytest.raises(ConfigError, match=r"wte\.weight") as error:
        run_trial(plan, kernel)
    # Both errors are shown only if either may be the mistake.
    assert ("param_names" in str(error.value)) == (name != "index_names")
