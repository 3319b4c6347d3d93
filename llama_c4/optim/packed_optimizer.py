"""One local optimizer for each of N workers (model replicas) in decentralized training.

Each optimizer updates one row of the arena, the workers' flat [N, D] parameter buffer. The optimizer classes are the
same as for a single model, and hyperparameters may differ per worker. Their moments are views of buffers with a leading
worker axis ("storages"), and are never averaged between workers.

* An element-wise optimizer treats adjacent tensors of one parameter group as one flat parameter, so by default a step
  takes two tensor updates per worker, with and without weight decay. Each moment has one [N, D] storage with the
  arena's layout, named MOMENT.
* A matrix optimizer gets a view of each tensor. Its moments depend on the tensor's role and shape, so each has its own
  storage [N, *shape], named MOMENT/PARAMETER. A worker orthogonalizes its own matrices, without other ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import chain, groupby, pairwise
from typing import Any, Protocol, cast

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError
from llama_c4.config.schema import AccumAdamWConfig, AdamWConfig, MatrixConfig, MomentumConfig, OptimConfig, SGDConfig
from llama_c4.config.workers import select_worker
from llama_c4.optim.build import BuiltInPlan, ParamGroups, plan_optimizers
from llama_c4.optim.clipping import step_with_scaled_gradients
from llama_c4.optim.group_lrs import set_lr
from llama_c4.optim.matrix_optimizer import MatrixOptimizer
from llama_c4.optim.named_state import get_rule_settings

MOMENT_KEYS: dict[type, tuple[str, ...]] = {
    AdamWConfig: ("exp_avg", "exp_avg_sq"),
    AccumAdamWConfig: ("exp_avg", "exp_avg_sq", "window_mean"),
    SGDConfig: (),
    MomentumConfig: ("momentum",),
}
"""State tensors of each element-wise optimizer."""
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
        storages: The moments of all workers; see the module docstring.
    """

    def __init__(
        self, optim: OptimConfig, arena: _Arena, *, kernel: str, first_worker: int = 0, num_updates: int | None = None
    ) -> None:
        """Create the optimizers.

        Args:
            optim: Hyperparameters. List values have one entry per worker.
            arena: Parameters and gradients, which are updated in place.
            kernel: `auto`, `fused`, `foreach` or `plain`.
            first_worker: The worker in row 0 of the arena, which selects list entries. Methods take row indices.
            num_updates: Length of the run, to which `optim.rescaled_from` rescales the momentum schedule.
        """
        self.storages: dict[str, Tensor] = {}
        self._parameters, self._gradients = arena.parameters, arena.gradients
        self._optimizers: list[torch.optim.Optimizer] = []
        build = self._build_on_tensors if isinstance(optim, MatrixConfig) else self._build_on_columns
        for row in range(arena.num_workers):
            (plan,) = plan_optimizers(select_worker(optim, first_worker + row), arena.model, num_updates=num_updates)
            assert isinstance(plan, BuiltInPlan)  # guaranteed by config validation
            self._optimizers.append(build(plan, arena, row, kernel))

    def _get_storage(self, name: str, shape: Sequence[int]) -> Tensor:
        """Return the named storage [N, *shape], which is filled with zeros on first use."""
        if name not in self.storages:
            self.storages[name] = self._parameters.new_zeros(len(self._parameters), *shape)
        return self.storages[name]

    def _build_on_tensors(self, plan: BuiltInPlan, arena: _Arena, worker: int, kernel: str) -> torch.optim.Optimizer:
        weights = {name: view.detach() for name, view in arena.layout.worker_views(arena.parameters, worker).items()}
        for name, gradient in arena.layout.worker_views(arena.gradients, worker).items():
            weights[name].grad = gradient
        groups = [
            {"params": [(info.name, weights[info.name]) for info in group.members], **plan.resolve_options(group)}
            for group in plan.groups
        ]
        optimizer = cast("MatrixOptimizer", plan.build_on(groups, kernel, is_on_cuda=arena.parameters.is_cuda))
        for group in optimizer.param_groups:
            for name, p in zip(group["param_names"], group["params"], strict=True):
                optimizer.state[p] = {
                    key: value if key == "step" else self._get_storage(f"{key}/{name}", value.shape)[worker]
                    for key, value in optimizer.create_state(p, group).items()
                }
        return optimizer

    def _build_on_columns(self, plan: BuiltInPlan, arena: _Arena, worker: int, kernel: str) -> torch.optim.Optimizer:
        storages = {name: self._get_storage(name, [arena.layout.width]) for name in MOMENT_KEYS[type(plan.optim)]}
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
            moments = {name: storage[worker, columns] for name, storage in storages.items()}
            optimizer.state[group["params"][0]] = {"step": INITIAL_STEP[type(plan.optim)](step_device), **moments}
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
        return [int(next(iter(optimizer.state.values()))["step"]) for optimizer in self._optimizers]

    def worker_state(self, worker: int, split_row: SplitRow) -> dict[str, Any]:
        """Return one worker's state in the format of `named_state.build_named_optimizer_state`.

        Args:
            split_row: Splits the worker's row of a storage into named tensors.
        """
        optimizer, parameters = self._optimizers[worker], dict[str, dict[str, Any]]()
        if self.step_counts[worker]:
            # Step counts are equal, but a matrix optimizer stores some as integers and others as tensors.
            states = {
                name: optimizer.state[p]
                for group in optimizer.param_groups
                for name, p in zip(group.get("param_names", ()), group["params"], strict=False)
            }
            first_state = next(iter(optimizer.state.values()))
            for name in split_row(self._parameters, worker):
                step = states.get(name, first_state)["step"]
                parameters[name] = {"step": step.cpu() if isinstance(step, Tensor) else step}
            for (moment, name), tensor in select_moments(self.storages, worker, split_row).items():
                parameters[name][moment] = tensor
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
        moments = select_moments(self.storages, worker, split_row)
        expected_shapes = {key: tensor.shape for key, tensor in moments.items()}
        saved_shapes = {(key, name): t.shape for name, s in states.items() for key, t in s.items() if key != "step"}
        step_counts = {int(state["step"]) for state in states.values()}
        if states and (saved_shapes != expected_shapes or len(step_counts) != 1):
            raise CheckpointError(
                "the checkpoint's optimizer state does not match this model's parameters, or its step counts differ"
            )
        for (moment, name), tensor in moments.items():
            if states:
                tensor.copy_(states[name][moment])
            else:
                tensor.zero_()
        self._set_step_count(worker, step_counts.pop() if step_counts else 0)

    def _set_step_count(self, worker: int, count: int) -> None:
        for state in self._optimizers[worker].state.values():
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
            name = min(key for key in actual | expected if actual.get(key) != expected.get(key))
            raise CheckpointError(
                f"the checkpoint's moments differ: {name} is {actual.get(name)}, expected {expected.get(name)}"
            )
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


def select_moments(storages: Mapping[str, Tensor], worker: int, split_row: SplitRow) -> dict[tuple[str, str], Tensor]:
    """Return views of one worker's moments, by (state key, parameter name)."""
    moments: dict[tuple[str, str], Tensor] = {}
    for key, storage in storages.items():
        moment, _, parameter = key.partition("/")
        views = {parameter: storage[worker]} if parameter else split_row(storage, worker)
        moments |= {(moment, name): view for name, view in views.items()}
    return moments
