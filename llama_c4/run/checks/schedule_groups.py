"""Check that a custom scheduler treats the run's parameter groups as it treats the stand-in that tabulates it."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from llama_c4.config.param_groups import get_reference_lr
from llama_c4.config.schema import CustomScheduleConfig, RunConfig
from llama_c4.optim.custom.plan import CustomPlan
from llama_c4.optim.custom.schedule import compare_on_groups, takes_optimizer
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.checks.optimizer import plan_without_storage

_CALLBACK_HINT = (
    "Change the groups in a callback's on_before_optimizer_step instead, as in docs/how_to.md#port-a-training-script."
)


def describe_lost_effects(config: RunConfig) -> str | None:
    """Step a custom scheduler on copies of the run's groups, and explain the error if the stand-in hides an effect."""
    schedule = config.lr_schedule
    if not isinstance(schedule, CustomScheduleConfig) or not takes_optimizer(schedule):
        return None
    num_updates = build_run_plan(config).num_updates
    groups = list(_iter_groups(config))
    effects = compare_on_groups(schedule, groups, peak_lr=get_reference_lr(config.optim), num_updates=num_updates)
    subject = f"lr_schedule._target_={schedule.class_path}"

    if effects.has_rates_per_group:
        return (
            f"{subject} gives the parameter groups different rates, but a schedule sets one rate for the whole run, so "
            f"all groups would follow the same function. {_CALLBACK_HINT}"
        )
    if effects.has_other_rates:
        return (
            f"{subject} gives other rates for this run's parameter groups than for the stand-in group from which the "
            "run takes its rates. Pass what it reads from the groups as an argument."
        )
    for key in effects.changed_options:
        problem = f'{subject} sets group["{key}"], which has no effect: a schedule sets only the rate. {_CALLBACK_HINT}'
        if key == "momentum" and config.optim.name == "sgd":
            return f"{problem} Also select optim=heavy_ball, because optim=sgd has no momentum."
        if any(key in group for group in groups):  # any other key has no effect in torch either
            return problem
    return None


def _iter_groups(config: RunConfig) -> Iterator[dict[str, Any]]:
    """Yield the groups of the run's optimizers, with parameters that have no storage."""
    for plan in plan_without_storage(config):
        if not isinstance(plan, CustomPlan):
            yield from plan.build("plain").param_groups
            continue
        # A constructor may regroup the parameters, but it may also need their values or a process group.
        groups = [{**plan.config.init_args, **group} for group in plan.build_groups("auto")]
        with suppress(Exception):
            groups = plan.build("auto").param_groups
        yield from groups
