"""Custom schedules give the learning rates of a plain PyTorch loop."""

import math
import re

import pytest
import torch

from llama_c4.config.errors import ConfigError
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.checks.config_and_inputs import check_config
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config

ONE_CYCLE = ("torch.optim.lr_scheduler.OneCycleLR", "cycle_momentum=false")


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch):
    monkeypatch.setattr("llama_c4.optim.custom.schedule._reported_problems", set(), raising=False)


def inverse_sqrt(step, warmup_steps=4):
    return min((step + 1) / warmup_steps, math.sqrt(warmup_steps / (step + 1)))


class Linear:
    def __init__(self, total_steps, floor=0.0):
        self.total_steps, self.floor = total_steps, floor

    def __call__(self, step):
        return max(self.floor, 1 - step / self.total_steps)


def negative(step):
    return 3 - step


def constant(step, max_lr):
    return max_lr


def noam(step):
    return 512**-0.5 * min((step + 1) ** -0.5, (step + 1) * 4**-1.5)


def rate_in_lambda(optimizer, rate):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rate)


def compose(target, *arguments, overrides=("optim.lr=0.5",)):
    budget = ["training.total_updates=10", "training.epoch_updates=5"]
    settings = [f"lr_schedule.{setting}" for setting in (f"_target_={target}", *arguments)]
    return compose_config(["experiment=demo", *budget, *overrides, *settings])


def compute_lrs(target, *arguments):
    config = compose(target, *arguments)
    plan = build_run_plan(config)
    get_lr = build_lr_function(config.optim, config.lr_schedule, plan)
    return [get_lr(plan.update(index)) for index in range(10)]


def test_a_function_or_class_gives_a_multiplier():
    assert compute_lrs(f"{__name__}.inverse_sqrt", "warmup_steps=2") == [0.5 * inverse_sqrt(i, 2) for i in range(10)]
    assert compute_lrs(f"{__name__}.Linear", "floor=0.25") == [0.5 * max(0.25, 1 - i / 10) for i in range(10)]


def test_a_torch_scheduler_receives_the_length_of_the_run():
    expected = [0.1 + 0.4 * (1 + math.cos(math.pi * i / 10)) / 2 for i in range(10)]
    assert compute_lrs("torch.optim.lr_scheduler.CosineAnnealingLR", "eta_min=0.1") == pytest.approx(
        expected, rel=1e-12
    )


def test_schedulers_can_be_combined():
    linear = "{_target_:torch.optim.lr_scheduler.LinearLR,_partial_:true,start_factor:0.5,total_iters:2}"
    decay = "{_target_:torch.optim.lr_scheduler.ExponentialLR,_partial_:true,gamma:0.5}"
    lrs = compute_lrs("torch.optim.lr_scheduler.SequentialLR", f"schedulers=[{linear},{decay}]", "milestones=[2]")
    assert lrs == pytest.approx([0.25, 0.375, *(0.5**k for k in range(1, 9))])


def test_a_transformers_schedule_matches_a_plain_loop():
    transformers = pytest.importorskip("transformers")
    optimizer = torch.optim.AdamW([torch.zeros(1, requires_grad=True)], lr=0.5)
    scheduler, expected = transformers.get_cosine_schedule_with_warmup(optimizer, 3, 10), []
    for _ in range(10):
        expected.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    assert compute_lrs("transformers.get_cosine_schedule_with_warmup", "num_warmup_steps=3") == expected
    assert compute_lrs("transformers.get_scheduler", "init_args.name=cosine", "num_warmup_steps=3") == expected


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([f"{__name__}.negative"], "step 4"),
        (["torch.optim.lr_scheduler.ReduceLROnPlateau"], "loss"),
        (["torch.optim.lr_scheduler.OneCycleLR", "max_lr=1"], "lr_schedule.cycle_momentum=false"),
        (ONE_CYCLE, re.escape("'lr_schedule.max_lr=${optim.lr}'")),
        ([f"{__name__}.constant"], "lr_schedule.max_lr=VALUE"),
        (["torch.optim.lr_scheduler.StepLR"], "lr_schedule.step_size"),
        (["torch.optim.lr_scheduler.ExponentialLR", "gamma=0.9", "warmup_steps=3"], "lr_schedule.warmup_steps=3"),
    ],
)
def test_unusable_schedules_are_rejected(arguments, expected):
    with pytest.raises(ConfigError, match=expected):
        compute_lrs(*arguments)


@pytest.mark.parametrize(
    ("arguments", "factor", "advice"),
    [
        ([f"{__name__}.constant", "max_lr=0.01"], 0.01, "multiplier"),
        ([f"{__name__}.constant", "max_lr=0.89"], 0.89, "multiplier"),
        ([f"{__name__}.constant", "max_lr=1.11"], 1.11, "multiplier"),
        ([f"{__name__}.inverse_sqrt", "warmup_steps=40"], 0.25, "raise the budget"),
        ([f"{__name__}.inverse_sqrt", "warmup_steps=1000"], 0.01, "multiplier"),  # it may also return a rate
        (["torch.optim.lr_scheduler.ConstantLR", "factor=0.5", "total_iters=20"], 0.5, "warm-up"),
        ([*ONE_CYCLE, "max_lr=2"], 4, "'lr_schedule.max_lr=${optim.lr}'"),
    ],
)
def test_another_peak_is_kept_and_only_the_startup_check_warns_once(arguments, factor, advice, caplog):
    assert max(compute_lrs(*arguments)) == pytest.approx(0.5 * factor)
    assert not caplog.messages  # `analyse` and a branch's parent only compute the rates

    check_config(compose(*arguments))
    check_config(compose(*arguments, overrides=["optim.lr=0.25"]))  # as in a sweep
    (warning,) = caplog.messages
    assert f" {factor} times optim.lr" in warning and advice in warning
    assert ("warm-up" in warning) == (factor < 1)


@pytest.mark.parametrize(("lr", "multiplier"), [(0.003, 0.9), (0.003, 1.1), (0, 1)])
def test_a_peak_within_ten_percent_gives_no_warning(lr, multiplier, caplog):
    check_config(compose(f"{__name__}.constant", f"max_lr={multiplier}", overrides=[f"optim.lr={lr}"]))
    assert not caplog.messages


@pytest.mark.parametrize("overrides", [["optim.lr=0.5"], ["topology=packed4_identity", "optim.lr=[0.1,0.2,0.3,0.5]"]])
def test_the_advised_max_lr_removes_the_warning(overrides, caplog):
    check_config(compose(*ONE_CYCLE, "max_lr=3", overrides=overrides))
    (argument,) = re.findall(r"'lr_schedule\.(.*?)'", caplog.text)
    caplog.clear()
    check_config(compose(*ONE_CYCLE, argument, overrides=overrides))
    assert not caplog.messages


def test_a_noam_schedule_is_not_required_to_reach_one(caplog):
    check_config(compose(f"{__name__}.noam"))
    (warning,) = caplog.messages
    assert "multiplier" in warning and "must" not in warning


def test_a_rate_in_lambda_lr_gets_the_advice_to_divide_it(caplog):
    check_config(compose(f"{__name__}.rate_in_lambda", "rate=0.01"))
    (warning,) = caplog.messages
    assert re.search(r"LambdaLR.*divide", warning)
