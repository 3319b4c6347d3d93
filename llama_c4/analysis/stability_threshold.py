"""The optimizer as it was at a state: its learning rate, and how far each element is from the edge of stability."""

from __future__ import annotations

import dataclasses
from typing import Any

from torch import Tensor

from llama_c4.config.schema import CustomOptimConfig, PackedConfig, RunConfig
from llama_c4.config.workers import for_worker
from llama_c4.dynamics.estimators.norm_sharpness import Ball
from llama_c4.dynamics.flat_params import FlatLayout
from llama_c4.dynamics.recording.second_order import ball_of
from llama_c4.model.language_model import LanguageModel
from llama_c4.optim.build import build_optimizer, set_lr
from llama_c4.optim.lr_schedule import lr_of
from llama_c4.optim.named_state import load_optimizer_state
from llama_c4.optim.stability_threshold import preconditioner, stability_scale
from llama_c4.run.estimate import plan_of


@dataclasses.dataclass(frozen=True, eq=False)
class Threshold:
    """Attributes:
    lr: Of the last update before the state, of the first where there was none.
    scale: S of `optim.stability`, [D]; None where the optimizer has no known edge, or there is no optimizer.
    preconditioner: As `optim.stability.preconditioner` gives it.
    ball: Of `dynamics.norm_sharpness`, for descent by signs and Muon; None for others.
    """

    lr: float
    scale: Tensor | None = None
    ball: Ball | None = None
    preconditioner: float | Tensor | None = None


def threshold_of(
    config: RunConfig, model: LanguageModel, saved: dict[str, Any] | None, *, update: int, worker: int | None
) -> Threshold:
    """What the optimizer allows at a state.

    Args:
        saved: State of the optimizer; None for the mean of packed workers.
        update: Updates made before.
        worker: Whose optimizer, where there are packed workers.
    """
    plan, optim = plan_of(config), config.optim
    if saved is not None and isinstance(config.topology, PackedConfig):
        optim = for_worker(optim, worker or 0)
    lr = lr_of(optim, config.lr_schedule, plan)(plan.update(max(update, 1) - 1))
    if saved is None or isinstance(optim, CustomOptimConfig):  # whose class may be gone, and has no known edge
        return Threshold(lr)
    # Settings of its own lie in the groups, the schedule's in `lr`.
    optimizer = build_optimizer(optim, model, kernel="plain")
    load_optimizer_state(optimizer, model, saved)
    set_lr(optimizer, lr)
    parameters = list(model.parameters())
    ball = ball_of(optimizer, FlatLayout.of_model(model), parameters)
    try:
        return Threshold(lr, stability_scale(optimizer, parameters), ball, preconditioner(optimizer, parameters))
    except ValueError:  # no edge is known for this rule
        return Threshold(lr, ball=ball)
