"""One instance of a custom optimizer for each packed worker.

Each instance gets its own copy of a worker's weights, and new gradient tensors in every step, as with a single model.
Views of the arena would not do: many classes assign to `p.data`, or keep a reference to an old gradient.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.optim.clipping import step_with_scaled_gradients
from llama_c4.optim.custom.evaluation_weights import has_modes
from llama_c4.optim.named_state import build_named_optimizer_state, check_header, load_optimizer_state
from llama_c4.optim.optimizer import list_members, reject_closure
from llama_c4.optim.packed_optimizer import SplitRow, WorkerOptimizers


def reject_evaluation_weights(subject: str, optimizer: torch.optim.Optimizer) -> None:
    """Raise ConfigError if an optimizer evaluates other weights than it trains."""
    if any(has_modes(member) for member in list_members(optimizer)):
        raise ConfigError(
            f"{subject}: its train() and eval() switch between two sets of weights, but packed workers mix and "
            "evaluate only one. Select topology=sync, or choose another optimizer."
        )


class CustomWorkerOptimizers(WorkerOptimizers):
    """Optimizers that keep their own state, so there are no storages."""

    def __init__(
        self,
        models: Sequence[nn.Module],
        build: Callable[[int, nn.Module], torch.optim.Optimizer],
        *,
        is_compiled: bool,
    ) -> None:
        """Create the optimizers.

        Args:
            models: A result of `Arena.worker_models`. Their parameters are moved out of the arena.
            build: Builds the optimizer from a worker's index and model.
            is_compiled: Whether the run is compiled. Otherwise the class stays eager too.
        """
        super().__init__()
        self._models = models
        self._is_compiled = is_compiled
        self._arena_weights: dict[Tensor, Tensor] = {}
        self._arena_gradients: dict[Tensor, Tensor] = {}
        for worker, model in enumerate(models):
            for p in model.parameters():
                assert p.grad is not None
                self._arena_weights[p] = p.data
                self._arena_gradients[p] = p.grad
                p.data = p.data.clone()
                p.grad = None
            self._optimizers.append(build(worker, model))
            self._copy_to_arena(worker)  # a constructor may change the weights
        name = type(self.first_optimizer).__name__
        reject_evaluation_weights(name, self.first_optimizer)
        reject_closure(name, self.first_optimizer, "a packed topology")

    def list_custom(self) -> Sequence[torch.optim.Optimizer]:
        return self._optimizers

    def _step_worker(self, worker: int, scale: Tensor, skip: Tensor | None) -> None:
        self._copy_from_arena(worker)
        gradients = []
        for p in self._models[worker].parameters():
            p.grad = self._arena_gradients[p].clone()
            gradients.append(p.grad)
        with nullcontext() if self._is_compiled else torch.compiler.set_stance("force_eager"):
            step_with_scaled_gradients(self._optimizers[worker], gradients, scale, skip=skip)
        self._models[worker].zero_grad()
        self._copy_to_arena(worker)

    def _copy_from_arena(self, worker: int) -> None:
        for p in self._models[worker].parameters():
            p.data.copy_(self._arena_weights[p])

    def _copy_to_arena(self, worker: int) -> None:
        for p in self._models[worker].parameters():
            self._arena_weights[p].copy_(p.data)

    def worker_state(self, worker: int, split_row: SplitRow | None = None) -> dict[str, Any]:
        self._copy_from_arena(worker)
        return build_named_optimizer_state(self._optimizers[worker], self._models[worker])

    def load_worker_state(self, worker: int, saved: Mapping[str, Any], split_row: SplitRow | None = None) -> None:
        self._copy_from_arena(worker)
        load_optimizer_state(self._optimizers[worker], self._models[worker], dict(saved))

    def state_dict(self) -> dict[str, Any]:
        return {"workers": [self.worker_state(worker) for worker in range(len(self._models))]}

    def check_state(self, saved: Mapping[str, Any]) -> None:
        if len(saved.get("workers", ())) != len(self._models):
            raise CheckpointError(f"the checkpoint lacks the states of {len(self._models)} custom optimizers")
        check_header(self.first_optimizer, saved["workers"][0])

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        self.check_state(saved)
        for worker, state in enumerate(saved["workers"]):
            self.load_worker_state(worker, state)
