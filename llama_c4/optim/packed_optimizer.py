"""The local optimizers of N packed workers: each steps on its own row of an arena, with its own recipe.

A row is two flat tensors, decayed columns and others, so an element-wise optimizer needs two operations a worker
however many tensors the model has. The optimizers are the ordinary ones; their moments are views of storages of the
same layout, [N, D] each, and never mix.

Letters: N workers, D columns.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Protocol, cast

import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError
from llama_c4.config.schema import AccumAdamWConfig, AdamWConfig, MomentumConfig, OptimConfig, SGDConfig
from llama_c4.config.workers import for_worker, single
from llama_c4.optim.build import OPTIMIZERS, Groups, set_lr
from llama_c4.optim.clipping import step_scaled
from llama_c4.optim.named_state import rule_of

STORAGES: dict[type, tuple[str, ...]] = {
    AdamWConfig: ("exp_avg", "exp_avg_sq"),
    AccumAdamWConfig: ("exp_avg", "exp_avg_sq", "window_mean"),
    SGDConfig: (),
    MomentumConfig: ("momentum",),
}
"""What every element-wise optimizer remembers for each element; others have no place in a row."""
FIRST_STEP: dict[type, Callable[[torch.device], Any]] = {
    # As torch's AdamW begins: its fused kernel on an accelerator wants the count there.
    AdamWConfig: lambda device: torch.zeros((), dtype=torch.float32, device=device),
    AccumAdamWConfig: lambda device: 0,
    SGDConfig: lambda device: 0,
    MomentumConfig: lambda device: 0,
}
Cut = Callable[[Tensor, int], Mapping[str, Tensor]]
"""(Storage [N, D], worker) → name → tensor of that worker, views."""


class _Arena(Protocol):
    """What is needed of `model.arena.Arena`."""

    @property
    def num_workers(self) -> int: ...
    @property
    def parameters(self) -> Tensor: ...
    @property
    def gradients(self) -> Tensor: ...


class LocalOptimizers:
    """N optimizers over the rows of an arena.

    Attributes:
        storages: Name of a moment → [N, D].
    """

    def __init__(self, optim: OptimConfig, arena: _Arena, *, decayed: int, kernel: str) -> None:
        """
        Args:
            optim: Hyperparameters; a list has an entry for each worker.
            arena: Parameters and gradients, which keep their memory.
            decayed: Columns [0, decayed) get weight decay, the others none.
            kernel: `auto`, `fused`, `foreach` or `plain`.
        """
        self.storages = {name: torch.zeros_like(arena.parameters) for name in STORAGES[type(optim)]}
        self._parameters, self._gradients = arena.parameters, arena.gradients
        self._begin = FIRST_STEP[type(optim)]
        self._runs = (slice(0, decayed), slice(decayed, arena.parameters.shape[1]))
        self._optimizers = [self._build(optim, arena, worker, kernel) for worker in range(arena.num_workers)]

    def _build(self, optim: OptimConfig, arena: _Arena, worker: int, kernel: str) -> torch.optim.Optimizer:
        own = for_worker(optim, worker)
        groups: Groups = []
        for run, weight_decay in zip(self._runs, (single(own.weight_decay), 0.0), strict=True):
            row = arena.parameters[worker, run].detach()
            row.grad = arena.gradients[worker, run]
            groups.append({"params": [row], "weight_decay": weight_decay})
        groups = [group for group in groups if group["params"][0].numel()]
        is_on_cuda = arena.parameters.is_cuda
        optimizer = OPTIMIZERS[type(own)](groups, own, kernel, is_on_cuda)
        place = arena.parameters.device if optimizer.param_groups[0].get("fused") else torch.device("cpu")
        for run, group in zip(self._runs, optimizer.param_groups, strict=False):
            moments = {name: storage[worker, run] for name, storage in self.storages.items()}
            optimizer.state[group["params"][0]] = {"step": self._begin(place), **moments}
        return optimizer

    def param_groups(self) -> Iterator[dict[str, Any]]:
        """Those of all workers."""
        return chain.from_iterable(optimizer.param_groups for optimizer in self._optimizers)

    @property
    def one(self) -> torch.optim.Optimizer:
        """That of the first worker; all are of one kind."""
        return self._optimizers[0]

    def step(
        self,
        lrs: Sequence[float | Tensor],
        scales: Tensor,
        *,
        without: Collection[int] = (),
        skip: Tensor | None = None,
    ) -> None:
        """One update of every worker by its own gradient, which may be scaled in place.

        Args:
            scales: What its gradient is multiplied by, [N]; no host sync.
            without: Workers that are left exactly as they are.
            skip: As `step_scaled` takes it, for all.
        """
        for worker, (optimizer, lr, scale) in enumerate(zip(self._optimizers, lrs, scales, strict=True)):
            if worker not in without:
                set_lr(optimizer, lr)
                step_scaled(optimizer, [self._gradients[worker]], scale, skip=skip)

    @property
    def counts(self) -> list[int]:
        """Updates that every worker has done."""
        return [int(states[0]["step"]) for states in map(_states, self._optimizers)]

    def worker_state(self, worker: int, cut: Cut) -> dict[str, Any]:
        """The state of one worker as `state.optimizer_state` tells it of an ordinary optimizer.

        Args:
            cut: Cuts its row of a storage into tensors by name.
        """
        step = _states(self._optimizers[worker])[0]["step"]
        parameters: dict[str, dict[str, Any]] = {}
        if self.counts[worker]:
            for name in cut(self._parameters, worker):
                parameters[name] = {"step": step.cpu() if isinstance(step, Tensor) else step}
            for moment, storage in self.storages.items():
                for name, tensor in cut(storage, worker).items():
                    parameters[name][moment] = tensor
        own = self._optimizers[worker]
        return {"name": type(own).__name__, "rule": rule_of(own), "parameters": parameters}

    def load_worker_state(self, worker: int, saved: Mapping[str, Any], cut: Cut) -> None:
        """Take over what `worker_state`, or an ordinary optimizer, gave; the other workers stay as they are.

        Raises:
            CheckpointError: another optimizer or rule, other tensors or shapes; nothing has changed then.
        """
        own, states = self._optimizers[worker], saved["parameters"]
        found, mine = (saved["name"], saved["rule"]), (type(own).__name__, rule_of(own))
        if found != mine:
            raise CheckpointError(
                f"the checkpoint's optimizer is {found[0]} {found[1]}, and this run's {mine[0]} {mine[1]}"
            )
        rows = {moment: cut(storage, worker) for moment, storage in self.storages.items()}
        wanted = {(moment, name): tensor.shape for moment, row in rows.items() for name, tensor in row.items()}
        given = {(key, name): t.shape for name, s in states.items() for key, t in s.items() if key != "step"}
        counts = {int(state["step"]) for state in states.values()}
        if states and (given != wanted or len(counts) != 1):
            raise CheckpointError("the checkpoint's optimizer state is not that of all parameters at one update")
        for (moment, name), tensor in ((key, rows[key[0]][key[1]]) for key in wanted):
            if states:
                tensor.copy_(states[name][moment])
            else:
                tensor.zero_()
        self._set_count(worker, counts.pop() if counts else 0)

    def _set_count(self, worker: int, count: int) -> None:
        for state in _states(self._optimizers[worker]):
            step = state["step"]
            state["step"] = step.fill_(count) if isinstance(step, Tensor) else count

    def state_dict(self) -> dict[str, Any]:
        """Name, rule, the storages once each, and the counts; live tensors."""
        return {
            "name": type(self._optimizers[0]).__name__,
            "rule": rule_of(self._optimizers[0]),
            "counts": self.counts,
            "storages": self.storages,
        }

    def check_state(self, saved: Mapping[str, Any]) -> None:
        """Every reason to refuse a saved state.

        Raises:
            CheckpointError: another optimizer or rule, other shapes, counts that cannot be.
        """
        mine = self.state_dict()
        for key in ("name", "rule"):
            if saved[key] != mine[key]:
                raise CheckpointError(f"the checkpoint's optimizer has {key} {saved[key]}, and this run's {mine[key]}")
        found = {name: (tuple(t.shape), t.dtype) for name, t in saved["storages"].items()}
        wanted = {name: (tuple(t.shape), t.dtype) for name, t in self.storages.items()}
        if found != wanted:
            raise CheckpointError(f"the checkpoint's moments are {found}, this run's {wanted}")
        counts = saved["counts"]
        if len(counts) != len(self._optimizers) or any(type(count) is not int or count < 0 for count in counts):
            raise CheckpointError(f"the checkpoint's counts of updates, {counts}, are not those of this run's workers")

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Take over a saved state, copied into the storages; kernels and settings stay.

        Raises:
            CheckpointError: see `check_state`; nothing has changed then.
        """
        self.check_state(saved)
        for name, storage in self.storages.items():
            storage.copy_(saved["storages"][name])
        for worker, count in enumerate(saved["counts"]):
            self._set_count(worker, count)


def _states(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    return [cast("dict[str, Any]", optimizer.state[group["params"][0]]) for group in optimizer.param_groups]
