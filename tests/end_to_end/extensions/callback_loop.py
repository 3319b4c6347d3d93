"""A plain float64 loop that calls callbacks. It takes only the model and the tokens from llama_c4."""

import inspect
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from llama_c4.config.schema import RunConfig
from llama_c4.run.build import build_run_model
from llama_c4.run.checks.data import open_run_inputs
from llama_c4.runtime.device_and_precision import build_runtime
from tests.end_to_end.extensions.callback_helpers import LaProp
from tests.end_to_end.extensions.ported_loop import adam_direction
from tests.optim.references import POLAR_EXPRESS, is_layer_matrix, multiplier, normalize_second_moments, polar

NUM_UPDATES = 12
EPOCH_UPDATES = 3
BATCH_SEQUENCES = 8
NUM_MICRO_BATCHES = 2
LENGTH = 16


class Scheduled(float):
    """A number from a schedule. Any constant or result of arithmetic that replaces it is a plain float."""


class GroupRate:
    """The rate of one group, under a schedule and callbacks.

    As soon as a step ends, the group shows the rate of the next one. A callback may replace it, and the schedule
    continues from the result in proportion. A rate that is set within a step lasts for that step, and the group shows
    it until it is undone or the next step begins. Writing back the number that the group already holds, as StepLR does
    between its drops, sets nothing.
    """

    def __init__(self, group: dict[str, Any], peak: float, first_scheduled: float) -> None:
        """Begin after `on_train_start`, whose rate is the new peak."""
        self.group = group
        self.proportion = group["lr"] / peak
        self.scheduled = first_scheduled
        self.requested: float | None = None
        self.rate_to_undo_to: float | None = None
        self.show(self.proportion * self.scheduled)

    def show(self, rate: float) -> None:
        self.shown = Scheduled(rate)
        self.group["lr"] = self.shown

    def prepare_step(self) -> None:
        if self.requested is not None and self.scheduled > 0:
            self.proportion = self.requested / self.scheduled
        self.show(self.proportion * self.scheduled if self.requested is None else self.requested)
        self.requested = None
        self.rate_to_undo_to = None

    def begin_step(self) -> None:
        if self.group["lr"] is not self.shown:
            self.rate_to_undo_to = float(self.shown)
            self.show(self.group["lr"])

    def end_step(self, next_scheduled: float) -> None:
        self.scheduled = next_scheduled
        if self.rate_to_undo_to is None:
            self.show(self.proportion * self.scheduled)

    def notice_change(self) -> None:
        rate = self.group["lr"]
        if rate is self.shown:
            return
        if self.rate_to_undo_to is None:
            is_undone = isinstance(rate, Scheduled)  # the number of the finished step
            rate_without_callbacks = self.proportion * self.scheduled
        else:
            is_undone = math.isclose(rate, self.rate_to_undo_to, rel_tol=1e-12)
            rate_without_callbacks = self.rate_to_undo_to

        if is_undone:
            self.requested = None
            self.rate_to_undo_to = None
            self.show(self.proportion * self.scheduled)
        else:
            is_scaled_zero = rate == 0 and rate_without_callbacks == 0  # a scheduled rate of zero keeps the proportion
            self.requested = None if is_scaled_zero else rate
            self.show(rate)


class NorMuon(torch.optim.Optimizer):
    """NorMuon with AdamW for the embedding and the norms. Its momentum follows a warm-up until a callback sets one."""

    def __init__(self, model: nn.Module, optim: Any) -> None:
        self.optim = optim
        self.names = {p: name for name, p in model.named_parameters()}
        groups = []
        for p, name in self.names.items():
            if is_layer_matrix(name, p):
                options = {"kind": "muon", "weight_decay": optim.weight_decay, "momentum": Scheduled(0)}
            else:
                adam = optim.embedding if p.dim() == 2 else optim.norms
                options = {"kind": "adamw", "betas": (adam.beta1, adam.beta2), "eps": adam.eps, "ratio": adam.lr_ratio}
                options["weight_decay"] = adam.weight_decay if p.dim() == 2 else 0.0
            groups.append({"params": [p], **options})
        super().__init__(groups, {"lr": optim.lr})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            (p,) = group["params"]
            if p.grad is None:
                continue
            state = self.state[p]
            step = state.get("step", 0)
            state["step"] = step + 1
            if group["kind"] == "muon":
                self.update_matrix(p, group, state, step)
            else:
                direction = adam_direction(p.grad, state, step, *group["betas"], group["eps"])
                p.sub_(group["lr"] * group["ratio"] * (group["weight_decay"] * p + direction))

    def update_matrix(self, p: Tensor, group: dict[str, Any], state: dict[str, Any], step: int) -> None:
        optim = self.optim
        momentum = group["momentum"]
        if isinstance(momentum, Scheduled):
            progress = min(1.0, step / optim.momentum_warmup_steps)
            momentum = optim.momentum_start + progress * (optim.momentum - optim.momentum_start)
        state["m"] = momentum * state.get("m", 0) + (1 - momentum) * p.grad
        direction = polar((1 - momentum) * p.grad + momentum * state["m"], POLAR_EXPRESS, 1.02, 1e-6)
        energies = state.setdefault("energies", [0.0] * max(p.shape))
        direction = normalize_second_moments(direction, energies, optim.beta2, over_rows=p.shape[0] >= p.shape[1])
        step_size = group["lr"] * multiplier(self.names[p], p, optim)
        decay = group["weight_decay"] * group["lr"] * step_size
        p.sub_(torch.where(direction * p >= 0, decay * p, 0.0) + step_size * direction)


def build_optimizer(model: nn.Module, optim: Any) -> torch.optim.Optimizer:
    if optim.name == "normuon":
        return NorMuon(model, optim)
    matrices = {"params": [p for p in model.parameters() if p.dim() > 1], "weight_decay": optim.weight_decay}
    vectors = {"params": [p for p in model.parameters() if p.dim() == 1], "weight_decay": 0.0}
    if optim.name == "custom":
        return LaProp([matrices, vectors], optim.lr)
    return torch.optim.AdamW([matrices, vectors], optim.lr, betas=(optim.beta1, optim.beta2), eps=optim.eps)


def read_tokens(split: Any, start: int, count: int) -> Tensor:
    return torch.from_numpy(split.read(start, count).astype("int64"))


@torch.no_grad()
def validate(model: nn.Module, split: Any, num_sequences: int) -> float:
    tokens = read_tokens(split, 0, num_sequences * LENGTH + 1)
    logits = model(tokens[:-1].view(-1, LENGTH))
    return F.cross_entropy(logits.flatten(0, 1), tokens[1:]).item()


def compute_loss(model: nn.Module, aux_losses: Sequence[Any], tokens: Tensor, targets: Tensor) -> tuple[Tensor, float]:
    """Return the objective with its auxiliary terms, and the cross-entropy alone."""
    logits = model(tokens)
    cross_entropy = F.cross_entropy(logits.flatten(0, 1), targets.flatten())
    objective = cross_entropy
    for aux_loss in aux_losses:
        parameters = inspect.signature(getattr(aux_loss, "forward", aux_loss)).parameters
        term = aux_loss(logits, tokens) if "tokens" in parameters else aux_loss(logits)
        objective = objective + term.mean()
    return objective, cross_entropy.item()


def train_with_callbacks(
    config: RunConfig,
    schedule: Callable[[int], float],
    callbacks: Sequence[Any],
    aux_losses: Sequence[Any],
    folder: Path,
) -> dict[str, Tensor]:
    """Return the final weights. `schedule` maps the one-based update to a multiplier of the peak rate."""
    model = build_run_model(config, build_runtime(config.runtime))
    cache = open_run_inputs(config, None).cache
    optimizer = build_optimizer(model, config.optim)
    run = SimpleNamespace(model=model, optimizer=optimizer, step=0, total_steps=NUM_UPDATES, folder=folder, rank=0)
    rates: list[GroupRate] = []

    def notice_changes() -> None:
        for rate in rates:
            rate.notice_change()

    def begin_step(*_: Any) -> None:
        for rate in rates:
            rate.begin_step()

    def end_step(*_: Any) -> None:
        next_step = min(run.step + 1, NUM_UPDATES)
        for rate in rates:
            rate.end_step(config.optim.lr * schedule(next_step))

    def call(event: str) -> None:
        for callback in callbacks:
            if hasattr(callback, event):
                getattr(callback, event)(run)
                if event != "on_before_optimizer_step":
                    notice_changes()

    optimizer.register_step_post_hook(end_step)  # before the callbacks' own post-hooks
    call("on_train_start")
    rates.extend(GroupRate(group, config.optim.lr, config.optim.lr * schedule(1)) for group in optimizer.param_groups)
    optimizer.register_step_pre_hook(begin_step)  # after the callbacks' own pre-hooks

    micro_batch_tokens = BATCH_SEQUENCES * LENGTH // NUM_MICRO_BATCHES
    for step in range(1, NUM_UPDATES + 1):
        run.step = step
        call("on_update_start")
        update_loss = 0.0
        for index in range((step - 1) * NUM_MICRO_BATCHES, step * NUM_MICRO_BATCHES):
            tokens = read_tokens(cache.train, index * micro_batch_tokens, micro_batch_tokens + 1)
            run.tokens = tokens[:-1].view(-1, LENGTH)
            run.targets = tokens[1:].view(-1, LENGTH)
            call("on_micro_batch_start")
            objective, cross_entropy = compute_loss(model, aux_losses, run.tokens, run.targets)
            (objective / NUM_MICRO_BATCHES).backward()
            update_loss += cross_entropy / NUM_MICRO_BATCHES
            call("on_micro_batch_end")

        for rate in rates:
            rate.prepare_step()
        call("on_before_optimizer_step")
        nn.utils.clip_grad_norm_(model.parameters(), config.optim.grad_clip)
        optimizer.step()
        notice_changes()  # of the post-hooks
        optimizer.zero_grad()
        run.metrics = {"loss": update_loss}
        call("on_update_end")

        if step % EPOCH_UPDATES == 0:
            run.metrics = {"loss": validate(model, cache.validation, config.evaluation.subset_blocks)}
            call("on_validation_end")
    call("on_train_end")
    return dict(model.state_dict())
