"""An update of the tiny Llama whose gradient, step and weight decay are known."""

import torch

from llama_c4.dynamics.estimators.gradient_noise import NoiseAverage
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.recording.context import UpdateContext
from llama_c4.dynamics.recording.update_snapshot import Snapshot
from llama_c4.optim.build import build_optimizer
from tests.dynamics.cases import ragged_set, trained_llama
from tests.tiny_training import adamw

LR = 0.05


def build_context(*, length: float = 0.05) -> UpdateContext:
    """Build an AdamW-like update at known weights, u = -length · g - decay, with the probe set as the training set."""
    model = trained_llama()
    objective = Objective(model, ragged_set())
    optimizer = build_optimizer(adamw(lr=LR, weight_decay=0.1), model, kernel="plain")
    gradient, weights = objective.gradient(), objective.weights()
    for p, g in zip(model.parameters(), objective.layout.views(gradient), strict=True):
        optimizer.state[p] = {"step": torch.tensor(2.0), "exp_avg": g.clone(), "exp_avg_sq": (1 - 0.98**2) * g.square()}
    decay = torch.cat([0.1 * LR * p.detach().flatten() * (p.dim() > 1) for p in model.parameters()])
    previous = Snapshot(4, 0, LR, 3.0, gradient.flip(0), None, torch.ones_like(gradient))
    snapshot = Snapshot(5, 16, LR, objective.loss(), gradient, weights, -length * gradient - decay)
    return UpdateContext(
        snapshot=snapshot, previous=previous, micro_batches=None, is_full_batch=True, model=model, objective=objective,
        optimizer=optimizer, noise=NoiseAverage(0.9), context_length=4, before_hvp=lambda: None,
    )  # fmt: skip
