"""Find out whether a custom optimizer's weight decay is an L2 penalty, before an arm of a study inherits it."""

from contextlib import suppress
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.parametrization import UNSCALED
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import select_worker
from llama_c4.optim.build import plan_optimizers
from llama_c4.optim.custom.plan import CustomPlan
from llama_c4.optim.optimizer import needs_closure, step_optimizer
from llama_c4.optim.param_groups import Group
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.checks.optimizer import build_model_without_storage
from llama_c4.run.checks.stand_ins import LARGE_SIZE, NUM_UPDATES, SMALL_SIZE, StandIns
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS

PENALTY_LR = 0.01
PENALTY_DECAY = 0.1
PENALTY_GRADIENT = 0.001
"""The gradients' scale. It is a tenth of the penalty's, so that a penalty decides the step."""


def find_l2_penalty(config: RunConfig) -> str | None:
    """Return the path of a class that applies `optim.weight_decay` as an L2 penalty, or None."""
    optim = select_worker(config.optim, 0)
    model = build_model_without_storage(config)
    for plan in plan_optimizers(optim, model, num_updates=build_run_plan(config).num_updates):
        if isinstance(plan, CustomPlan) and has_l2_penalty(plan):
            return plan.config.class_path
    return None


def has_l2_penalty(plan: CustomPlan) -> bool:
    """Check whether a class, with its arguments, applies `optim.weight_decay` as an L2 penalty in some group.

    It does if its decay equals adding decay * weight to the gradient, and differs from a decoupled decay. For plain
    SGD the two are the same. A class that cannot step here passes, because `run_trial` explains its error.
    """
    for group in plan.groups:
        if not group.weight_decay or group.config.weight_decay is not None:
            continue
        for limit in (SMALL_SIZE, LARGE_SIZE):
            with suppress(Exception):  # user code may raise anything, perhaps only for the small shapes
                if _is_penalized(plan, group, StandIns(partial(min, limit))):
                    return True
                break
    return False


def _is_penalized(plan: CustomPlan, group: Group, stand_ins: StandIns) -> bool:
    """Compare a class's decay with both kinds of decay, on one tensor."""

    def train(decay: float, *, penalty: float = 0.0, shrinkage: float = 0.0) -> Tensor:
        test_group = replace(
            group,
            members=group.members[-1:],
            options={**group.options, "weight_decay": decay},
            config=replace(group.config, lr=None, lr_ratio=None),
            factors=UNSCALED,
        )
        optim = apply_settings(plan.optim, {"lr": PENALTY_LR})
        test_plan = replace(plan, groups=(test_group,), optim=optim, lr=PENALTY_LR)
        with stand_ins.isolate():
            optimizer, (weight,) = stand_ins.build(test_plan)
            return _train_with_manual_decay(optimizer, weight, penalty, shrinkage)

    decayed = train(PENALTY_DECAY)
    effect = torch.dist(decayed, train(0.0))
    distance_to_penalized = torch.dist(decayed, train(0.0, penalty=PENALTY_DECAY))
    distance_to_decoupled = torch.dist(decayed, train(0.0, shrinkage=PENALTY_LR * PENALTY_DECAY))
    return bool(distance_to_penalized < 0.01 * effect and distance_to_decoupled > 0.1 * effect)


def _train_with_manual_decay(
    optimizer: torch.optim.Optimizer, weight: Tensor, penalty: float, shrinkage: float
) -> Tensor:
    """Train the only tensor. Each update adds penalty * weight to its gradient and scales it by 1 - shrinkage."""

    def compute_gradient(noise: Tensor, loss: object = None) -> Tensor:
        weight.grad = noise + penalty * weight.detach()
        return torch.ones(())

    generator = torch.Generator().manual_seed(1)
    for _ in range(NUM_UPDATES):
        noise = PENALTY_GRADIENT * torch.randn(weight.shape, generator=generator, dtype=weight.dtype)
        compute_gradient(noise)
        weight.detach().mul_(1 - shrinkage)
        closure = partial(compute_gradient, noise) if needs_closure(optimizer) else None
        step_optimizer(optimizer, SINGLE_PROCESS, closure)
    return weight.detach()
