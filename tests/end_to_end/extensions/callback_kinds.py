"""Kinds of training callbacks, as users write them. Each changes the final weights of a run of twelve updates.

The tests import this module afresh for each attempt, so that its classes and globals start as in a new process.
"""

import collections
import copy
import dataclasses
import functools
import itertools
import logging
import random
import threading
from collections.abc import Callable
from typing import Any, ClassVar

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import lr_scheduler
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from tests.end_to_end.extensions.callback_helpers import Slotted, SpikeClipper

BASES: dict[int, float] = {}
num_calls = 0


def set_option(run: Any, key: str, value: Any) -> None:
    for group in run.optimizer.param_groups:
        group[key] = value


def scale_option(run: Any, key: str, factor: float) -> None:
    for group in run.optimizer.param_groups:
        group[key] *= factor


def set_momentum(run: Any, momentum: float) -> None:
    for group in run.optimizer.param_groups:
        if group["kind"] == "muon":
            group["momentum"] = momentum


def list_adam_groups(run: Any) -> list[dict[str, Any]]:
    return [group for group in run.optimizer.param_groups if group.get("kind") != "muon"]


def anneal_decay(run: Any, bases: dict[int, float]) -> None:
    """Schedule the weight decay from bases that are read when they are first needed."""
    for index, group in enumerate(run.optimizer.param_groups):
        base = bases.setdefault(index, group["weight_decay"])
        group["weight_decay"] = base * (1 - 0.9 * run.step / run.total_steps)


def get_embedding(run: Any) -> nn.Parameter:
    return run.model.get_parameter("embedding.weight")


def reveal(run: Any, memory: Any) -> None:
    """Make the weights depend on a remembered number."""
    get_embedding(run).data.mul_(1 + 0.01 * np.sin(float(memory)))


# --- rates ---


class RateAtTrainStart:
    def on_train_start(self, run: Any) -> None:
        scale_option(run, "lr", 0.6)


class RateAtUpdateStart:
    def on_update_start(self, run: Any) -> None:
        if run.step in (1, 4, 6, 12):
            set_option(run, "lr", 0.02 / (1 + run.step))


class RateAtMicroBatchStart:
    def on_micro_batch_start(self, run: Any) -> None:
        if run.step % 3 == 2:
            scale_option(run, "lr", 0.9)


class RateAtMicroBatchEnd:
    def on_micro_batch_end(self, run: Any) -> None:
        if run.step % 4 == 0:
            scale_option(run, "lr", 0.8)


class RateAtUpdateEnd:
    def on_update_end(self, run: Any) -> None:
        if run.step == 3:
            scale_option(run, "lr", 0.5)


class SameRateAtEveryUpdateEnd:
    def on_update_end(self, run: Any) -> None:
        if run.step < 9:
            set_option(run, "lr", 0.004)


class RateOfOneGroup:
    def on_update_end(self, run: Any) -> None:
        for group in run.optimizer.param_groups:
            if run.step == 2 and group["params"][0].dim() == 1:
                group["lr"] = 0.03


class PausedRate:
    def on_update_end(self, run: Any) -> None:
        if run.step in (4, 8):
            set_option(run, "lr", 0.0 if run.step == 4 else 0.005)


class RateAtValidationEnd:
    def on_validation_end(self, run: Any) -> None:
        set_option(run, "lr", 0.001 * run.metrics["loss"])


class RateForOneStep:
    def on_before_optimizer_step(self, run: Any) -> None:
        if run.step % 2 == 0:
            scale_option(run, "lr", 0.7)


class RateUndoneByDivision:
    def on_before_optimizer_step(self, run: Any) -> None:
        scale_option(run, "lr", 0.3)

    def on_update_end(self, run: Any) -> None:
        scale_option(run, "lr", 1 / 0.3)


class RateUndoneFromCopy:
    def on_before_optimizer_step(self, run: Any) -> None:
        self.rates = [group["lr"] for group in run.optimizer.param_groups]
        scale_option(run, "lr", 1.3)

    def on_update_end(self, run: Any) -> None:
        for group, rate in zip(run.optimizer.param_groups, self.rates, strict=True):
            group["lr"] = rate


class _StepHook:
    """Changes a rate and another option in one update."""

    def on_train_start(self, run: Any) -> None:
        def hook(optimizer: Any, args: Any, kwargs: Any) -> None:
            if run.step == 4:
                scale_option(run, "lr", 0.45)
                scale_option(run, "weight_decay", 3.0)

        self.handle = self.register(run, hook)

    def register(self, run: Any, hook: Callable[..., None]) -> Any:
        raise NotImplementedError


class PreHook(_StepHook):
    def register(self, run: Any, hook: Callable[..., None]) -> Any:
        return run.optimizer.register_step_pre_hook(hook)


class PostHook(_StepHook):
    def register(self, run: Any, hook: Callable[..., None]) -> Any:
        return run.optimizer.register_step_post_hook(hook)


class GlobalPreHook(_StepHook):
    def register(self, run: Any, hook: Callable[..., None]) -> Any:
        return register_optimizer_step_pre_hook(hook)

    def on_update_end(self, run: Any) -> None:
        if run.step > 4:
            self.handle.remove()


class GlobalPostHook(_StepHook):
    def register(self, run: Any, hook: Callable[..., None]) -> Any:
        return register_optimizer_step_post_hook(hook)


class _Scheduler:
    scheduler: Any

    def on_update_end(self, run: Any) -> None:
        self.scheduler.step()


class StepLR(_Scheduler):
    def on_train_start(self, run: Any) -> None:
        self.scheduler = lr_scheduler.StepLR(run.optimizer, step_size=4, gamma=0.5)


class ExponentialLR(_Scheduler):
    def on_train_start(self, run: Any) -> None:
        self.scheduler = lr_scheduler.ExponentialLR(run.optimizer, gamma=0.9)

    def state_dict(self) -> dict[str, Any]:
        return self.scheduler.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.scheduler.load_state_dict(state)


class LambdaLR(_Scheduler):
    def on_train_start(self, run: Any) -> None:
        self.scheduler = lr_scheduler.LambdaLR(run.optimizer, lambda step: min(step / 3, 0.9**step))


class ReduceLROnPlateau:
    def on_train_start(self, run: Any) -> None:
        self.scheduler = lr_scheduler.ReduceLROnPlateau(run.optimizer, factor=0.5, patience=0, threshold=0.3)

    def on_validation_end(self, run: Any) -> None:
        self.scheduler.step(run.metrics["loss"])


class PlateauOfStandIn:
    """Its `state_dict` omits the rate."""

    def on_train_start(self, run: Any) -> None:
        self.stand_in = torch.optim.SGD([torch.zeros(1)], lr=0.008)
        self.scheduler = lr_scheduler.ReduceLROnPlateau(self.stand_in, factor=0.5, patience=0, threshold=0.3)

    def on_before_optimizer_step(self, run: Any) -> None:
        set_option(run, "lr", self.stand_in.param_groups[0]["lr"])

    def on_validation_end(self, run: Any) -> None:
        self.scheduler.step(run.metrics["loss"])

    def state_dict(self) -> dict[str, Any]:
        return self.scheduler.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.scheduler.load_state_dict(state)


# --- a scheduled momentum ---


class MomentumAtTrainStart:
    def on_train_start(self, run: Any) -> None:
        set_momentum(run, 0.85)  # also the schedule's first value


class MomentumAtUpdateEnd:
    def on_update_end(self, run: Any) -> None:
        if run.step == 3:
            set_momentum(run, 0.6)


class MomentumBeforeStep:
    def on_before_optimizer_step(self, run: Any) -> None:
        if run.step == 4:
            set_momentum(run, 0.7)


# --- other options ---


class DecayChangedOnce:
    def on_update_end(self, run: Any) -> None:
        if run.step == 2:
            scale_option(run, "weight_decay", 4.0)


class DecayScaledAtTrainStart:
    def on_train_start(self, run: Any) -> None:
        scale_option(run, "weight_decay", 2.0)


class DecayScaledRepeatedly:
    def on_update_start(self, run: Any) -> None:
        scale_option(run, "weight_decay", 1.1)


class BaseInClosure:
    def __init__(self) -> None:
        bases: dict[int, float] = {}
        self.anneal = lambda run: anneal_decay(run, bases)

    def on_update_start(self, run: Any) -> None:
        self.anneal(run)


class BaseInGlobal:
    def on_update_start(self, run: Any) -> None:
        anneal_decay(run, BASES)


class BaseInGroup:
    phase = "new"

    def on_update_start(self, run: Any) -> None:
        groups = run.optimizer.param_groups
        if self.phase == "new":
            self.phase = "running"
            for group in groups:
                group["base"] = group["weight_decay"]
        anneal_decay(run, {index: group["base"] for index, group in enumerate(groups)})


class BaseOmittedFromState:
    def __init__(self) -> None:
        self.bases: dict[int, float] = {}
        self.num_calls = 0

    def on_update_start(self, run: Any) -> None:
        self.num_calls += 1
        anneal_decay(run, self.bases)
        reveal(run, self.num_calls)

    def state_dict(self) -> dict[str, int]:
        return {"num_calls": self.num_calls}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.num_calls = state["num_calls"]


class Beta2Schedule:
    bases: list[tuple[float, float]] | None = None

    def on_before_optimizer_step(self, run: Any) -> None:
        groups = list_adam_groups(run)
        if self.bases is None:
            self.bases = [group["betas"] for group in groups]
        for group, (beta1, beta2) in zip(groups, self.bases, strict=True):
            group["betas"] = (beta1, beta2 * (1 - 0.5 * run.step / run.total_steps))


class Beta1Zeroed:
    def on_before_optimizer_step(self, run: Any) -> None:
        if run.step == 2:
            for group in list_adam_groups(run):
                group["betas"] = (0.0, group["betas"][1])


# --- the model ---


class Freeze:
    def on_update_end(self, run: Any) -> None:
        if run.step == 3:
            get_embedding(run).requires_grad_(False)


class Unfreeze:
    def on_train_start(self, run: Any) -> None:
        get_embedding(run).requires_grad_(False)

    def on_update_start(self, run: Any) -> None:
        if run.step == 4:
            get_embedding(run).requires_grad_(True)


class ModuleNumber:
    def on_update_end(self, run: Any) -> None:
        if run.step in (2, 7):
            run.model.get_submodule("norm").factor *= 1.5


class ModuleStringAndTuple:
    def on_update_start(self, run: Any) -> None:
        if run.step == 3:
            run.model.get_submodule("norm").activation = "tanh"
            run.model.get_submodule("norm").bounds = (-0.5, 0.5)


class NewModuleAttribute:
    def on_update_end(self, run: Any) -> None:
        module = run.model.get_submodule("embedding")
        module.age = getattr(module, "age", 0) + 1
        reveal(run, module.age)


class HookFromTrainStart:
    def on_train_start(self, run: Any) -> None:
        self.factor = 1.0
        get_embedding(run).register_hook(lambda gradient: self.factor * gradient)

    def on_update_end(self, run: Any) -> None:
        self.factor *= 0.8


class HookForOneMicroBatch:
    def on_micro_batch_start(self, run: Any) -> None:
        norm = run.model.get_submodule("norm")
        self.handle = norm.register_forward_hook(lambda module, inputs, output: 0.9 * output)

    def on_micro_batch_end(self, run: Any) -> None:
        self.handle.remove()


# --- memory ---


@dataclasses.dataclass
class Tally:
    total: int = 0


class NestedAttributes:
    def __init__(self) -> None:
        self.levels = {"outer": [({"tally": Tally()},)]}
        self.alias = self.levels["outer"][0][0]["tally"]

    def on_micro_batch_end(self, run: Any) -> None:
        self.alias.total += run.step

    def on_update_end(self, run: Any) -> None:
        reveal(run, self.levels["outer"][0][0]["tally"].total)


class Containers:
    def __init__(self) -> None:
        self.window: collections.deque[float] = collections.deque(maxlen=3)
        self.counts: collections.defaultdict[int, int] = collections.defaultdict(int)
        self.seen: set[int] = set()
        self.array = np.zeros(2)

    def on_update_end(self, run: Any) -> None:
        self.window.append(run.metrics["loss"])
        self.counts[run.step % 5] += 1
        self.seen.add(run.step)
        self.array += run.step
        reveal(run, sum(self.window) + self.counts[1] + len(self.seen) + self.array.sum())


class ObjectsMadeLate:
    def __init__(self) -> None:
        self.tallies: list[Tally] = []

    def on_update_end(self, run: Any) -> None:
        self.tallies.append(Tally(run.step))
        reveal(run, sum(tally.total for tally in self.tallies))


class SlottedAttribute:
    def __init__(self) -> None:
        self.slotted = Slotted()

    def on_update_end(self, run: Any) -> None:
        self.slotted.total += 1
        reveal(run, self.slotted.total)


class TensorsByParameter:
    """Lookahead, whose slow weights are made when they are first needed."""

    def __init__(self) -> None:
        self.slow: dict[Tensor, Tensor] = {}

    @torch.no_grad()
    def on_update_end(self, run: Any) -> None:
        for p in run.model.parameters():
            slow = self.slow.setdefault(p, p.clone())
            if run.step % 4 == 0:
                p.copy_(slow.lerp_(p, 0.5))


class AveragedModel:
    def on_train_start(self, run: Any) -> None:
        self.average = copy.deepcopy(run.model)

    @torch.no_grad()
    def on_update_end(self, run: Any) -> None:
        for mean, p in zip(self.average.parameters(), run.model.parameters(), strict=True):
            mean.lerp_(p, 0.5)
            if run.step == run.total_steps:
                p.copy_(mean)


class InitialWeights:
    """Pulls towards the weights of `on_train_start`, which finds other weights in a resumed run."""

    def on_train_start(self, run: Any) -> None:
        self.weight = get_embedding(run)
        self.initial = self.weight.detach().clone()

    def on_update_end(self, run: Any) -> None:
        self.weight.data.lerp_(self.initial, 0.1)


class TensorEditedThroughData:
    """The edit does not advance the tensor's version counter."""

    def __init__(self) -> None:
        self.total = torch.zeros(3)

    def on_update_end(self, run: Any) -> None:
        self.total.data.add_(1)
        reveal(run, self.total.sum())


class RandomGenerators:
    def __init__(self) -> None:
        self.torch = torch.Generator().manual_seed(1)
        self.numpy = np.random.default_rng(2)
        self.python = random.Random(3)

    def on_update_end(self, run: Any) -> None:
        reveal(run, torch.rand((), generator=self.torch).item() + self.numpy.random() + self.python.random())


class CounterInClosure:
    def on_train_start(self, run: Any) -> None:
        count = 0

        def advance() -> int:
            nonlocal count
            count += 1
            return count

        self.advance = advance

    def on_update_end(self, run: Any) -> None:
        reveal(run, self.advance())


class ClassVariables:
    count = 0
    steps: ClassVar[list[int]] = []

    def on_update_end(self, run: Any) -> None:
        ClassVariables.count += 1
        self.steps.append(run.step)
        reveal(run, self.count + sum(self.steps))


class ReboundGlobal:
    def on_update_end(self, run: Any) -> None:
        global num_calls
        num_calls += 1
        reveal(run, num_calls)


class HelperFromAnotherModule:
    def __init__(self) -> None:
        self.clipper = SpikeClipper()

    def on_before_optimizer_step(self, run: Any) -> None:
        self.clipper.step(run.model)


class MemoryOfEachRank:
    def __init__(self) -> None:
        self.token_sum = 0

    def on_micro_batch_start(self, run: Any) -> None:
        self.token_sum += int(run.tokens.sum())

    def on_update_end(self, run: Any) -> None:
        total = torch.tensor(self.token_sum)
        if dist.is_initialized():
            dist.all_reduce(total)
        reveal(run, total)


class FilesLoggersAndLocks:
    def on_train_start(self, run: Any) -> None:
        self.file = (run.folder / f"steps{run.rank}.txt").open("a")
        self.logger = logging.getLogger("drawn_callbacks")
        self.lock = threading.Lock()
        self.num_characters = 0

    def on_update_end(self, run: Any) -> None:
        with self.lock:
            self.num_characters += self.file.write(f"{run.step}\n")
        self.logger.debug("wrote a step")
        reveal(run, self.num_characters)

    def on_train_end(self, run: Any) -> None:
        self.file.close()


# --- auxiliary losses ---


class GrowingLoss:
    def __init__(self) -> None:
        self.num_calls = 0

    def __call__(self, logits: Tensor) -> Tensor:
        self.num_calls += 1
        return 0.01 * self.num_calls * logits.logsumexp(-1).square()


class LossWithBuffer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("weight", torch.ones((), dtype=torch.float64))
        self.num_calls = 0

    def forward(self, logits: Tensor) -> Tensor:
        self.weight = 0.9 * self.weight
        self.num_calls += 1
        return self.weight * logits.square().mean() * (self.num_calls % 5)


class FrozenTeacher(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        table = torch.randn(64, 64, dtype=torch.float64, generator=torch.Generator().manual_seed(4))
        self.teacher = nn.Embedding.from_pretrained(table)

    def forward(self, logits: Tensor, tokens: Tensor) -> Tensor:
        return -(self.teacher(tokens).softmax(-1) * logits.log_softmax(-1)).sum(-1)


# --- what a checkpoint cannot hold ---


class LastingModuleHook:
    def on_update_start(self, run: Any) -> None:
        if run.step == 2:
            run.model.get_submodule("norm").register_forward_hook(lambda module, inputs, output: 0.9 * output)


class LastingGradientHook:
    def on_update_start(self, run: Any) -> None:
        if run.step == 2:
            list(run.model.parameters())[-1].register_hook(lambda gradient: 0.1 * gradient)


class LastingStepHook:
    def on_update_start(self, run: Any) -> None:
        if run.step == 2:
            run.optimizer.register_step_post_hook(lambda *_: reveal(run, 1))


class LastingGlobalStepHook:
    def on_update_start(self, run: Any) -> None:
        if run.step == 2:
            register_optimizer_step_post_hook(lambda *_: reveal(run, 1))


class PythonGenerator:
    def __init__(self) -> None:
        self.numbers = (number**2 for number in range(100))

    def on_update_end(self, run: Any) -> None:
        reveal(run, next(self.numbers))


# --- what a resume may either restore or refuse ---


class Iterator:
    def on_train_start(self, run: Any) -> None:
        self.numbers = itertools.count()

    def on_update_end(self, run: Any) -> None:
        reveal(run, next(self.numbers))


class MemoryInPartial:
    def __init__(self) -> None:
        self.anneal = functools.partial(anneal_decay, bases={})

    def on_update_start(self, run: Any) -> None:
        self.anneal(run)


class MemoryBehindMethod:
    def __init__(self) -> None:
        self.clip = SpikeClipper().step

    def on_before_optimizer_step(self, run: Any) -> None:
        self.clip(run.model)


class MemoryOnlyInHook:
    def on_train_start(self, run: Any) -> None:
        steps = []

        def hook(optimizer: Any, args: Any, kwargs: Any) -> None:
            steps.append(run.step)
            reveal(run, len(steps))

        run.optimizer.register_step_post_hook(hook)


class FunctionReplacedLate:
    def __init__(self) -> None:
        self.compute = lambda step: step

    def on_update_end(self, run: Any) -> None:
        if run.step == 2:
            self.compute = lambda step: -step
        reveal(run, self.compute(run.step))


class HookRemovedOnce:
    def on_train_start(self, run: Any) -> None:
        norm = run.model.get_submodule("norm")
        self.handle = norm.register_forward_hook(lambda module, inputs, output: 0.8 * output)

    def on_update_end(self, run: Any) -> None:
        if run.step == 2:
            self.handle.remove()


class ForwardReplacedLate:
    def on_update_end(self, run: Any) -> None:
        if run.step == 2:
            norm = run.model.get_submodule("norm")
            forward = norm.forward
            norm.forward = lambda x: 0.8 * forward(x)
