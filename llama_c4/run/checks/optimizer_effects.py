"""Measure which parameters a setting of a custom optimizer reaches.

The stand-ins are trained twice on the same gradients, and only one setting differs. If a tensor moves but ends at
exactly the same weights, the setting does not reach it. A frozen tensor does not move, so it proves nothing.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count, islice
from typing import NamedTuple

import torch
from torch import Tensor

from llama_c4.config.instantiate import translate_user_errors
from llama_c4.config.param_groups import get_reference_lr
from llama_c4.optim.custom.plan import CustomPlan
from llama_c4.optim.optimizer import CONSTANT_LR, needs_closure, set_lr, step_optimizer
from llama_c4.optim.roles import ParameterInfo
from llama_c4.run.checks.stand_ins import LARGE_SIZE, NUM_UPDATES, StandIns, shrink_dimensions
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS

NUM_QUICK_UPDATES = 3
"""Most settings show their effect by then, which ends a test."""
MAX_DELAY = 1024
"""A setting may start to act after this many updates, as after a class's own warm-up."""
MAX_START = 128
"""A tensor counts as frozen if it rests for this many updates. A class may accumulate gradients, or warm up slowly."""
MIN_MOVEMENT = 1e-4
"""If a tensor moves by less than this fraction of its norm, rounding may hide an effect."""

Weights = dict[str, Tensor]
Replan = Callable[[Mapping[str, float]], CustomPlan]
"""Returns the plan of the same optimizer with other values at some keys, such as `optim.lr`."""


@dataclass(frozen=True)
class Change:
    """How a test differs from training at a constant rate.

    Attributes:
        settings: New values, by dotted key.
        lr_swing: The first rate is the peak. The later rates are in turn higher and lower by this factor.
        max_lr_factor: Limits the rates to this multiple of the peak.
        resets_lr: Set each rate even if it is the previous one, which undoes the class's own changes.
    """

    settings: Mapping[str, float] = field(default_factory=dict)
    lr_swing: float = 1.0
    max_lr_factor: float = math.inf
    resets_lr: bool = False


class Effect(NamedTuple):
    """The parameters that a change has reached, those that it has missed although they move, and those at rest."""

    reached: Sequence[ParameterInfo] = ()
    missed: Sequence[ParameterInfo] = ()
    resting: Sequence[ParameterInfo] = ()


class EffectTest:
    """Compares changed runs of one optimizer with a reference run."""

    def __init__(self, plan: CustomPlan, kernel: str, replan: Replan, decay_keys: Collection[str]) -> None:
        """Train the reference. It has no decay if possible, because a decay would pass on a rate that the step ignores.

        Raises:
            ConfigError: The class fails.
        """
        self._plan = plan
        self._replan = replan
        self.infos = [info for group in plan.groups for info in group.members]
        small = StandIns(shrink_dimensions(plan), kernel)
        large = StandIns(partial(min, LARGE_SIZE), kernel)
        no_decay = dict.fromkeys(decay_keys, 0.0)
        attempts = [(small, no_decay), (large, no_decay), (small, {}), (large, {})]
        with translate_user_errors(plan.subject, "a test of its settings"):
            for number, (stand_ins, settings) in enumerate(attempts, start=1):
                self._stand_ins = stand_ins
                self._settings = settings
                try:
                    self._train_reference()
                    break
                except Exception:  # user code may raise anything
                    if number == len(attempts):
                        raise

    def _train_reference(self) -> None:
        self._reference: list[Weights] = []  # after 0 to NUM_UPDATES updates
        self._writes_lr = False
        self._kept_counts: Counter[str] = Counter()  # the updates after which a parameter still had a gradient
        with self._stand_ins.isolate():
            for weights, has_changed_lr in islice(self._train(Change()), 1 + NUM_UPDATES):
                self._reference.append(_copy_weights(weights))
                self._writes_lr = self._writes_lr or has_changed_lr
                self._kept_counts.update(name for name, p in weights.items() if p.grad is not None and p.grad.any())

    def measure(self, change: Change, infos: Sequence[ParameterInfo], length: int = NUM_UPDATES) -> Effect:
        """Find the effect of a change on some parameters. If the class rejects the change, the result is empty."""
        same = list(infos)
        try:
            with self._stand_ins.isolate():
                for update, (weights, _) in enumerate(self._train(change)):
                    if update in (NUM_QUICK_UPDATES, length):
                        same = [info for info in same if _is_same(self._reference[update], weights, info)]
                    if not same or update == length:
                        break
        except Exception:  # user code may raise anything
            return Effect()
        return _classify(infos, same, self._reference[0], self._reference[-1])

    def measure_later(self, change: Change, infos: Sequence[ParameterInfo], limit: int = MAX_DELAY) -> Effect:
        """Repeat a test for the run's length or `limit` updates, with one tensor of each kind, which keeps it cheap."""
        samples = {}
        for index, group in enumerate(self._plan.groups):
            for info in group.members:
                samples[index, info.role, info in infos] = info
        names = {info.name for info in samples.values()}
        tested = [info for info in infos if info.name in names]
        length = min(self._plan.num_updates or limit, limit)

        def train(change: Change) -> tuple[Weights, Weights]:
            with self._stand_ins.isolate():
                updates = self._train(change, names)
                weights, _ = next(updates)
                initial = _copy_weights(weights)
                for _ in range(length):
                    next(updates)
            return initial, weights

        try:
            initial, reference = train(Change())
            _, changed = train(change)
        except Exception:  # the class may need all tensors, so the short test decides
            return _classify(tested, tested, self._reference[0], self._reference[-1])
        same = [info for info in tested if _is_same(reference, changed, info)]
        return _classify(tested, same, initial, reference)

    def list_kept_gradients(self) -> list[ParameterInfo]:
        """List the parameters whose gradients survive `zero_grad`, unless the class leaves clearing them to the run."""
        kept = [info for info in self.infos if self._kept_counts[info.name]]
        if not kept:
            return []
        with self._stand_ins.isolate():
            optimizer, parameters = self._stand_ins.build(self._plan)
        listed = {p for group in optimizer.param_groups for p in group["params"]}
        unlisted = {info for info, p in zip(self.infos, parameters, strict=True) if p not in listed}
        return [info for info in kept if info not in unlisted or self._kept_counts[info.name] < NUM_UPDATES]

    def adapts_lr(self) -> bool:
        """Check whether the class changes `group["lr"]` for its later steps."""
        if not self._writes_lr:
            return False
        return bool(self.measure(Change(resets_lr=True), self.infos).reached)

    def _train(self, change: Change, names: Collection[str] = ()) -> Iterator[tuple[Weights, bool]]:
        """Train the named parameters, or else all.

        Yields:
            Before the first update and after each, the parameters and whether the class has changed a rate.
        """
        plan = self._replan({**self._settings, **change.settings})
        if names:
            groups = [replace(g, members=tuple(info for info in g.members if info.name in names)) for g in plan.groups]
            plan = replace(plan, groups=tuple(groups))
        peak_lr = get_reference_lr(plan.optim)

        optimizer, parameters = self._stand_ins.build(plan)
        infos = [info for group in plan.groups for info in group.members]
        weights = {info.name: p for info, p in zip(infos, parameters, strict=True)}
        initial = _copy_weights(weights)
        takes_closure = needs_closure(optimizer)
        yield weights, False

        for update in count(1):
            if change.resets_lr:
                for group in optimizer.param_groups:
                    group.pop(CONSTANT_LR, None)
            exponent = 0 if update == 1 else (-1) ** update
            factor = min(change.lr_swing**exponent, change.max_lr_factor)
            set_lr(optimizer, peak_lr * factor)
            lrs = [group["lr"] for group in optimizer.param_groups]

            closure = partial(_replay_gradients, weights, initial, update)
            closure()
            step_optimizer(optimizer, SINGLE_PROCESS, closure if takes_closure else None)
            optimizer.zero_grad(set_to_none=True)
            yield weights, lrs != [group["lr"] for group in optimizer.param_groups]


def _replay_gradients(parameters: Weights, initial: Weights, update: int, loss: object = None) -> Tensor:
    """Set the gradients of a linear loss, and return its value. As a closure, it ignores `loss`.

    The gradients do not depend on the weights, so a change cannot reach other tensors through a statistic of all
    gradients, such as their norm.
    """
    generator = torch.Generator().manual_seed(update)
    terms = []
    for name, p in parameters.items():
        noise = torch.randn(p.shape, generator=generator, dtype=p.dtype)
        p.grad = 0.1 * (noise + initial[name])
        terms.append((p.grad * (p.detach() - initial[name])).sum())
    return 10 + torch.stack(terms).sum()  # some step sizes need a positive loss


def _classify(
    infos: Sequence[ParameterInfo], same: Sequence[ParameterInfo], initial: Weights, final: Weights
) -> Effect:
    """Divide the parameters that have stayed the `same` by their movement in the reference run."""
    missed = []
    resting = []
    for info in same:
        distance = torch.dist(final[info.name], initial[info.name])
        if distance > MIN_MOVEMENT * initial[info.name].norm():
            missed.append(info)
        else:
            resting.append(info)
    return Effect([info for info in infos if info not in same], missed, resting)


def _copy_weights(parameters: Weights) -> Weights:
    return {name: p.detach().clone() for name, p in parameters.items()}


def _is_same(first: Weights, second: Weights, info: ParameterInfo) -> bool:
    return torch.allclose(first[info.name], second[info.name].detach(), rtol=0, atol=0, equal_nan=True)
