"""One local optimizer for each of N workers (model replicas) in decentralized training.

Each optimizer updates one row of the arena, the workers' flat [N, D] parameter buffer. Adjacent tensors of one
parameter group are treated as one flat parameter, so by default a step takes two tensor updates per worker, with and
without weight decay. The optimizer classes are the same as for a single model. Their moments are views of separate [N,
D] buffers ("storages") with the arena's layout, and are never averaged between workers. Hyperparameters may differ per
worker.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import chain, groupby, pairwise
from typing import Any, Protocol, cast

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError
from llama_c4.config.schema import AccumAdamWConfig, AdamWConfig, MomentumConfig, OptimConfig, SGDConfig
from llama_c4.config.workers import select_worker
from llama_c4.optim.build import BuiltInPlan, ParamGroups, plan_optimizers
from llama_c4.optim.clipping import step_with_scaled_gradients
from llama_c4.optim.group_lrs import set_lr
from llama_c4.optim.named_state import get_rule_settings

MOMENT_KEYS: dict[type, tuple[str, ...]] = {
    AdamWConfig: ("exp_avg", "exp_avg_sq"),
    AccumAdamWConfig: ("exp_avg", "exp_avg_sq", "window_mean"),
    SGDConfig: (),
    MomentumConfig: ("momentum",),
}
"""State tensors of each element-wise optimizer. Other optimizers cannot work on flat arena rows."""
INITIAL_STEP: dict[type, Callable[[torch.device], Any]] = {
    # Like torch's AdamW, whose fused kernel needs the step count on the parameters' device.
    AdamWConfig: lambda device: torch.zeros((), dtype=torch.float32, device=device),
    AccumAdamWConfig: lambda device: 0,
    SGDConfig: lambda device: 0,
    MomentumConfig: lambda device: 0,
}
SplitRow = Callable[[Tensor, int], Mapping[str, Tensor]]
"""Maps (storage [N, D], worker index) to views of that worker's tensors, by name."""


class _Arena(Protocol):
    """The part of `model.arena.Arena` that this module uses."""

    @property
    def model(self) -> nn.Module: ...
    @property
    def layout(self) -> Any: ...
    @property
    def num_workers(self) -> int: ...
    @property
    def parameters(self) -> Tensor: ...
    @property
    def gradients(self) -> Tensor: ...


class LocalOptimizers:
    """One optimizer for each row of an arena.

    Attributes:
        storages: The [N, D] storage of each moment, by state key.
    """

    def __init__(self, optim: OptimConfig, arena: _Arena, *, kernel: str, first_worker: int = 0) -> None:
        """Create the optimizers.

        Args:
            optim: Hyperparameters. List values have one entry per worker.
            arena: Parameters and gradients, which are updated in place.
            kernel: `auto`, `fused`, `foreach` or `plain`.
            first_worker: The worker in row 0 of the arena, which selects list entries. Methods take row indices.
        """
        self.storages = {name: torch.zeros_like(arena.parameters) for name in MOMENT_KEYS[type(optim)]}
        self._parameters, self._gradients = arena.parameters, arena.gradients
        self._initial_step = INITIAL_STEP[type(optim)]
        self._optimizers = [
            self._build(select_worker(optim, first_worker + row), arena, row, kernel)
            for row in range(arena.num_workers)
        ]

    def _build(self, optim: OptimConfig, arena: _Arena, worker: int, kernel: str) -> torch.optim.Optimizer:
        (plan,) = plan_optimizers(optim, arena.model)
        assert isinstance(plan, BuiltInPlan)  # guaranteed by config validation
        indices = {info.name: index for index, group in enumerate(plan.groups) for info in group.members}
        starts: list[int] = []
        groups: ParamGroups = []
        for index, names in groupby(arena.layout.slices, key=indices.__getitem__):
            starts.append(arena.layout.slices[next(names)].offset)
            groups.append(plan.resolve_options(plan.groups[index]))
        column_ranges = [slice(*bounds) for bounds in pairwise((*starts, arena.layout.width))]
        for columns, group in zip(column_ranges, groups, strict=True):
            row = arena.parameters[worker, columns].detach()
            row.grad = arena.gradients[worker, columns]
            group["params"] = [row]
        optimizer = plan.build_on(groups, kernel, is_on_cuda=arena.parameters.is_cuda)
        step_device = arena.parameters.device if optimizer.param_groups[0].get("fused") else torch.device("cpu")
        for columns, group in zip(column_ranges, optimizer.param_groups, strict=True):
            moments = {name: storage[worker, columns] for name, storage in self.storages.items()}
            optimizer.state[group["params"][0]] = {"step": self._initial_step(step_device), **moments}
        return optimizer

    def param_groups(self) -> Iterator[dict[str, Any]]:
        """Iterate over the parameter groups of all workers."""
        return chain.from_iterable(optimizer.param_groups for optimizer in self._optimizers)

    @property
    def first_optimizer(self) -> torch.optim.Optimizer:
        """The optimizer of worker 0. All workers use the same class and kernel."""
        return self._optimizers[0]

    def step(
        self,
        lrs: Sequence[float | Tensor],
        scales: Tensor,
        *,
        frozen: Collection[int] = (),
        skip: Tensor | None = None,
    ) -> None:
        """Step every worker's optimizer. Gradients may be scaled in place.

        Args:
            lrs: Learning rate of each worker.
            scales: Factor for each worker's gradient, [N] on the device.
            frozen: Indices of workers to leave unchanged.
            skip: Device flag that skips the step for all workers; see `step_with_scaled_gradients`.
        """
        for worker, (optimizer, lr, scale) in enumerate(zip(self._optimizers, lrs, scales, strict=True)):
            if worker not in frozen:
                set_lr(optimizer, lr)
                step_with_scaled_gradients(optimizer, [self._gradients[worker]], scale, skip=skip)

    @property
    def step_counts(self) -> list[int]:
        """Number of steps that each worker has taken."""
        return [int(states[0]["step"]) for states in map(_group_states, self._optimizers)]

    def worker_state(self, worker: int, split_row: SplitRow) -> dict[str, Any]:
        """Return one worker's state in the format of `named_state.build_named_optimizer_state`.

        Args:
            split_row: Splits the worker's row of a storage into named tensors.
        """
        step = _group_states(self._optimizers[worker])[0]["step"]
        parameters: dict[str, dict[str, Any]] = {}
        if self.step_counts[worker]:
            for name in split_row(self._parameters, worker):
                parameters[name] = {"step": step.cpu() if isinstance(step, Tensor) else step}
            for moment, storage in self.storages.items():
                for name, tensor in split_row(storage, worker).items():
                    parameters[name][moment] = tensor
        optimizer = self._optimizers[worker]
        return {"name": type(optimizer).__name__, "rule": get_rule_settings(optimizer), "parameters": parameters}

    def load_worker_state(self, worker: int, saved: Mapping[str, Any], split_row: SplitRow) -> None:
        """Load one worker's state, saved by `worker_state` or by a single-model optimizer.

        Raises:
            CheckpointError: The optimizer, rule, tensors or shapes differ. Nothing is changed.
        """
        optimizer, states = self._optimizers[worker], saved["parameters"]
        actual, expected = (saved["name"], saved["rule"]), (type(optimizer).__name__, get_rule_settings(optimizer))
        if actual != expected:
            raise CheckpointError(
                f"the checkpoint's optimizer is {actual[0]} {actual[1]}, but this run uses {expected[0]} {expected[1]}"
            )
        rows = {moment: split_row(storage, worker) for moment, storage in self.storages.items()}
        expected_shapes = {(moment, name): tensor.shape for moment, row in rows.items() for name, tensor in row.items()}
        saved_shapes = {(key, name): t.shape for name, s in states.items() for key, t in s.items() if key != "step"}
        step_counts = {int(state["step"]) for state in states.values()}
        if states and (saved_shapes != expected_shapes or len(step_counts) != 1):
            raise CheckpointError(
                "the checkpoint's optimizer state does not match this model's parameters, or its step counts differ"
            )
        for (moment, name), tensor in ((key, rows[key[0]][key[1]]) for key in expected_shapes):
            if states:
                tensor.copy_(states[name][moment])
            else:
                tensor.zero_()
        self._set_step_count(worker, step_counts.pop() if step_counts else 0)

    def _set_step_count(self, worker: int, count: int) -> None:
        for state in _group_states(self._optimizers[worker]):
            step = state["step"]
            state["step"] = step.fill_(count) if isinstance(step, Tensor) else count

    def state_dict(self) -> dict[str, Any]:
        """Return the class name, rule settings, step counts and moment storages. Tensors are not copied."""
        return {
            "name": type(self._optimizers[0]).__name__,
            "rule": get_rule_settings(self._optimizers[0]),
            "counts": self.step_counts,
            "storages": self.storages,
        }

    def check_state(self, saved: Mapping[str, Any]) -> None:
        """Validate a saved state without modifying anything.

        Raises:
            CheckpointError: The optimizer, rule or shapes differ, or the step counts are invalid.
        """
        current = self.state_dict()
        for key in ("name", "rule"):
            if saved[key] != current[key]:
                raise CheckpointError(f"the checkpoint's optimizer has {key} {saved[key]}, expected {current[key]}")
        actual = {name: (tuple(t.shape), t.dtype) for name, t in saved["storages"].items()}
        expected = {name: (tuple(t.shape), t.dtype) for name, t in self.storages.items()}
        if actual != expected:
            raise CheckpointError(f"the checkpoint's moments are {actual}, expected {expected}")
        counts = saved["counts"]
        if len(counts) != len(self._optimizers) or any(type(count) is not int or count < 0 for count in counts):
            raise CheckpointError(f"the checkpoint's step counts are {counts}, expected one integer >= 0 per worker")

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Copy a saved state into the storages, keeping the kernels and hyperparameters.

        Raises:
            CheckpointError: See `check_state`. Nothing is changed.
        """
        self.check_state(saved)
        for name, storage in self.storages.items():
            storage.copy_(saved["storages"][name])
        for worker, count in enumerate(saved["counts"]):
            self._set_step_count(worker, count)


def _group_states(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    return [cast("dict[str, Any]", optimizer.state[group["params"][0]]) for group in optimizer.param_groups]
