"""Measure how custom optimizers apply their weight decay, before an arm of a study inherits the baseline's."""

from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.parametrization import UNSCALED
from llama_c4.config.schema import RunConfig
from llama_c4.optim.custom.plan import CustomPlan
from llama_c4.optim.optimizer import needs_closure, step_optimizer
from llama_c4.optim.param_groups import Group
from llama_c4.run.checks.optimizer import plan_without_storage
from llama_c4.run.checks.stand_ins import LARGE_SIZE, NUM_UPDATES, SMALL_SIZE, StandIns
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS

PENALTY_LR = 0.01
PENALTY_DECAY = 0.1
PENALTY_GRADIENT = 0.001
"""The gradients' scale. It is a tenth of the penalty's, so that a penalty decides the step."""
MAX_STRENGTH_RATIO = 3
"""One value suits two classes unless it shrinks the weights this many times as fast in one of them."""


@dataclass(frozen=True)
class _Decay:
    """The way a class applies its weight decay. The defaults describe the built-in optimizers.

    Attributes:
        is_penalty: It equals adding decay * weight to the gradient, an L2 penalty.
        is_decoupled: It equals scaling the weights by 1 - rate * decay. For plain SGD, both hold.
        strength: How much it shrinks the weights, relative to a decoupled decay.
    """

    is_penalty: bool = False
    is_decoupled: bool = True
    strength: float = 1.0

    def exceeds(self, other: _Decay) -> bool:
        """Check whether one value decays far more here. Two penalties never do, because they define one objective."""
        if self.is_penalty and not self.is_decoupled:
            return not other.is_penalty
        # A class that scales the rate by a step size of its own seems weak in a short test, but is not in a run.
        return self.strength > MAX_STRENGTH_RATIO * max(1.0, other.strength)


def find_stronger_decay(config: RunConfig, baseline: RunConfig) -> str | None:
    """Return the path of a class that applies `optim.weight_decay` far more strongly than a baseline does, or None."""
    baseline_decays = [decay for _, decay in _measure_decays(baseline)] or [_Decay()]
    for class_path, decay in _measure_decays(config):
        if all(decay.exceeds(other) for other in baseline_decays):
            return class_path
    return None


def _measure_decays(config: RunConfig) -> list[tuple[str, _Decay]]:
    """List the class and its decay for each group that has a custom class and gets `optim.weight_decay`.

    A class that cannot step here is omitted, because `run_trial` explains its error.
    """
    decays = []
    for plan in plan_without_storage(config):
        if not isinstance(plan, CustomPlan):
            continue
        for group in plan.groups:
            if not group.weight_decay or group.config.weight_decay is not None:
                continue
            for limit in (SMALL_SIZE, LARGE_SIZE):
                with suppress(Exception):  # user code may raise anything, perhaps only for the small shapes
                    decay = _measure_decay(plan, group, StandIns(partial(min, limit)))
                    decays.append((plan.config.class_path, decay))
                    break
    return decays


def _measure_decay(plan: CustomPlan, group: Group, stand_ins: StandIns) -> _Decay:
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

    shrinkage = PENALTY_LR * PENALTY_DECAY
    plain = train(0.0)
    decayed = train(PENALTY_DECAY)
    effect = torch.dist(decayed, plain)
    distance_to_penalized = torch.dist(decayed, train(0.0, penalty=PENALTY_DECAY))
    distance_to_decoupled = torch.dist(decayed, train(0.0, shrinkage=shrinkage))
    lost_fraction = ((plain - decayed) * plain).sum() / plain.square().sum()
    return _Decay(
        is_penalty=bool(distance_to_penalized < 0.01 * effect),
        is_decoupled=bool(distance_to_decoupled <= 0.1 * effect),
        strength=float(lost_fraction) / (NUM_UPDATES * shrinkage),
    )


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
