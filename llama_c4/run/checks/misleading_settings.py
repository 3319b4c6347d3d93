"""Warn about the settings that misdescribe a new run: an unused `optim.lr`, or a wrong `training.total_updates`.

The fixes change the recipe, so a run that has started gets no warning. Each command calls this once, with all its runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.identity import run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.config.world import read_rank_info
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.checks.unused_settings import find_main_group
from llama_c4.run.state import inspect_run
from llama_c4.runtime.distributed.torchrun_env import warn_once


def warn_of_misleading_settings(
    configs: Sequence[RunConfig], folder: Path | None = None, *, labels: Sequence[str] = ()
) -> None:
    """Log each kind of warning once, for the first new run that it applies to. The runs must pass `check_config`.

    Args:
        folder: The folder of a single run, if it is not the one that the config names.
        labels: For each run, the start of its warnings.
    """
    if read_rank_info().rank > 0:
        return
    for describe in (_describe_unused_lr, _describe_added_updates):
        for index, config in enumerate(configs):
            warning = describe(config)
            if warning and inspect_run(config, folder, in_sweep=True).action in ("start", "restart"):
                warn_once(f"{labels[index]}: {warning}" if labels else warning)
                break


def _describe_unused_lr(config: RunConfig) -> str | None:
    group = find_main_group(config, run_folder(config))
    if group is None:
        return None
    lr = group.config.lr
    return (
        f"optim.lr={config.optim.lr}: no parameter uses this rate, because every group has its own, such as "
        f"{group.key}.lr={lr}. Give the matrices optim.lr, also to sweep or search their rate: set optim.lr={lr} "
        f"{group.key}.lr=null {group.key}.lr_ratio=1"
    )


def _describe_added_updates(config: RunConfig) -> str | None:
    training = config.training
    plan = build_run_plan(config)
    if training.total_updates in (None, plan.num_updates):
        return None
    interval_key = "epoch_tokens_per_parameter" if training.epoch_tokens is None else "epoch_tokens"
    # Rounding down keeps every interval that training.checkpoint_epochs may name.
    epoch_updates = max(1, plan.boundaries[0] // plan.batch_sequences)
    # A checkpoint after a short batch would be in the middle of an update of the new plan.
    scope = ", in this run and in its parent" if training.branch_from else ""
    return (
        f"training.total_updates={training.total_updates}: the run takes {plan.num_updates} updates, because its "
        f"evaluation intervals end in short batches. For exactly {training.total_updates} full batches{scope}, set "
        f"training.epoch_updates={epoch_updates} training.{interval_key}=null"
    )
