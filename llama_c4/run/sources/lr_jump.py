"""Detect a branch that undoes its parent's learning-rate decay."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from llama_c4.config.param_groups import get_reference_lr
from llama_c4.config.schema import CustomScheduleConfig, RunConfig
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.estimate import build_plan_without_schedule_checks
from llama_c4.run.sources.read import Source
from llama_c4.run.sources.rules import find_branch_update
from llama_c4.storage.checkpoint.paths import TRUNK_FILE
from llama_c4.training_plan import TrainingPlan

_MIN_JUMP = 1.05
"""The smallest ratio of two consecutive learning rates that is reported."""


def describe_lr_jump(config: RunConfig, plan: TrainingPlan, source: Source) -> Iterator[str]:
    """Yield a warning if the parent's learning rate has decayed and the branch's schedule raises it again."""
    parent, origin = source.config, source.origin
    if origin.update == 0 or isinstance(parent.lr_schedule, CustomScheduleConfig):  # a stored config never runs code
        return
    parent_plan = build_plan_without_schedule_checks(parent)
    parent_lr = build_lr_function(parent.optim, parent.lr_schedule, parent_plan)
    old = parent_lr(parent_plan.update(origin.update - 1))
    new = build_lr_function(config.optim, config.lr_schedule, plan)(plan.update(find_branch_update(plan, origin)))
    # A higher optim.lr alone is deliberate, so the fraction of the peak must rise too.
    old_peak, new_peak = get_reference_lr(parent.optim), get_reference_lr(config.optim)
    if new <= _MIN_JUMP * old or new * old_peak <= _MIN_JUMP * old * new_peak:
        return
    if not any(parent_lr(parent_plan.update(index)) > old for index in reversed(range(origin.update))):
        return
    trunk = None if origin.path is None else Path(origin.path) / TRUNK_FILE
    earlier = f"training.branch_from={trunk}" if trunk and trunk.is_file() else "an epoch checkpoint, if there is one"
    yield (
        f"warning: the parent's learning rate has already decayed, so it jumps from {old:.3g} to {new:.3g} at the "
        f"branch point. To start before the decay, use {earlier}"
    )
