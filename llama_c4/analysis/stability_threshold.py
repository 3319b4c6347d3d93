"""Reconstruct the optimizer's learning rate and per-element stability threshold at a checkpoint."""

from __future__ import annotations

import dataclasses
import math
from typing import Any

from torch import Tensor

from llama_c4.config.param_groups import list_optimizer_classes
from llama_c4.config.schema import CustomScheduleConfig, PackedConfig, ParamGroupConfig, RunConfig
from llama_c4.config.workers import select_worker
from llama_c4.dynamics.estimators.norm_sharpness import Ball
from llama_c4.dynamics.flat_params import FlatLayout
from llama_c4.dynamics.recording.second_order import build_norm_ball
from llama_c4.model.language_model import LanguageModel
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.group_lrs import has_single_lr, set_lr
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.optim.named_state import load_optimizer_state
from llama_c4.optim.stability_threshold import compute_preconditioner_factor, compute_stability_scale
from llama_c4.run.estimate import build_run_plan


@dataclasses.dataclass(frozen=True, eq=False)
class Threshold:
    """Optimizer quantities that turn Hessian eigenvalues into relative sharpness.

    Attributes:
        lr: Learning rate of the last update before the checkpoint, or of the first update at initialization. NaN
            for a custom schedule.
        scale: Diagonal of the matrix S for which training is unstable if the top eigenvalue of S H S exceeds 1, with H
            the Hessian. None if there is no optimizer state or no known stability threshold.
        ball: Unit ball of the update norm for sign descent and Muon; None for other optimizers.
        preconditioner: Scalar or per-element factor for the preconditioned sharpness (see
            `compute_preconditioner_factor`); None if it is unavailable.
        has_single_lr: False if some parameters have another learning rate or optimizer, or `lr` is unknown.
    """

    lr: float
    scale: Tensor | None = None
    ball: Ball | None = None
    preconditioner: float | Tensor | None = None
    has_single_lr: bool = True


def build_threshold(
    config: RunConfig, model: LanguageModel, optimizer_state: dict[str, Any] | None, *, update: int, worker: int | None
) -> Threshold:
    """Rebuild the optimizer from a checkpoint and compute its stability threshold.

    Args:
        config: The run's config.
        model: Holds the checkpoint's weights.
        optimizer_state: None for the mean of the workers in decentralized training, which has no optimizer
            state.
        update: Number of completed updates.
        worker: In such a run, the worker whose optimizer settings to use.
    """
    if isinstance(config.lr_schedule, CustomScheduleConfig):  # a stored config must not decide which code runs
        return Threshold(math.nan, has_single_lr=False)
    plan, optim = build_run_plan(config), config.optim
    if optimizer_state is not None and isinstance(config.topology, PackedConfig):
        optim = select_worker(optim, worker or 0)
    lr = build_lr_function(optim, config.lr_schedule, plan)(plan.update(max(update, 1) - 1))
    # A custom optimizer has no known threshold, and its class may no longer be importable.
    if optimizer_state is None or list_optimizer_classes(optim):
        saved = optimizer_state or {}
        class_sets_lr = "members" in saved or any(factor != 1 for factor in saved.get("lr_factors", ()))
        return Threshold(lr, has_single_lr=not (class_sets_lr or any(map(_sets_lr, optim.groups.values()))))
    # The parameter groups hold the optimizer's hyperparameters; the schedule provides `lr`.
    optimizer = build_optimizer(optim, model, kernel="plain")
    load_optimizer_state(optimizer, model, optimizer_state)
    set_lr(optimizer, lr)
    parameters = [p for p in model.parameters() if p.requires_grad]
    ball = build_norm_ball(optimizer, FlatLayout.from_model(model), parameters)
    try:
        return Threshold(
            lr,
            compute_stability_scale(optimizer, parameters),
            ball,
            compute_preconditioner_factor(optimizer, parameters),
            has_single_lr(optimizer),
        )
    except ValueError:  # no stability threshold is known for this optimizer
        return Threshold(lr, ball=ball, has_single_lr=has_single_lr(optimizer))


def _sets_lr(group: ParamGroupConfig) -> bool:
    return group.lr is not None or group.lr_ratio is not None or group.class_path is not None
