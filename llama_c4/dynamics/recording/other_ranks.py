"""Micro-batch statistics of the data-parallel ranks other than 0, for the gradient noise of full-batch training.

Each rank computes the rows of its own micro-batches. Rank 0 collects them before it measures an update or saves a
checkpoint, so the rows in a checkpoint do not depend on the world size.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from torch import Tensor, nn

from llama_c4.config.schema import DynamicsConfig
from llama_c4.dynamics.flat_params import FlatLayout
from llama_c4.dynamics.passes import Passes, PassResult
from llama_c4.dynamics.recording.cadence import is_due
from llama_c4.dynamics.recording.micro_batches import MicroBatchRows
from llama_c4.dynamics.recording.update_snapshot import Snapshot, flatten_gradient
from llama_c4.training_plan import Update


class MicroBatchObserver:
    """The `UpdateObserver` of the ranks other than 0. Rank 0 uses its replica to reach them through `Passes`."""

    def __init__(self, config: DynamicsConfig, model: nn.Module) -> None:
        self._config, self._layout, self._rows = config, FlatLayout.from_model(model), MicroBatchRows()
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        self._gradients: dict[int, Tensor] = {}  # update number → gradient [D], for at most one update

    def _needs_rows(self, number: int) -> bool:
        return "noise" in self._config.on_event or is_due(self._config.noise, number)

    def should_observe(self, update: Update) -> bool:
        return self._needs_rows(update.number) or self._needs_rows(update.number + 1)

    def after_micro_batch(
        self, update: Update, index: int, gradients: Sequence[Tensor], loss_sum: Tensor, num_targets: int
    ) -> None:
        """Record a micro-batch gradient's norms and its alignment with the previous update's gradient."""
        if self._needs_rows(update.number):
            previous = self._gradients.get(update.number - 1)
            views = None if previous is None else self._layout.views(previous)
            self._rows.add(index, gradients, loss_sum, num_targets, views)

    def before_step(self, update: Update, gradients: Sequence[Tensor], lr: float, loss: float) -> None:
        """Keep the all-reduced gradient if the next update needs it."""
        self._gradients = {}
        if self._needs_rows(update.number + 1):
            self._gradients[update.number] = flatten_gradient(self._parameters, self._layout, gradients)

    def after_step(self, update: Update) -> None:
        """Do nothing: only rank 0 records the weight update."""

    def send_gradient(self, passes: Passes, snapshot: Snapshot) -> None:
        """Give the other ranks the gradient of the last update, which rank 0 has restored from a checkpoint."""
        if self._needs_rows(snapshot.number + 1):
            passes.run(partial(self._keep_gradient, snapshot.number, snapshot.gradient), range(passes.num_shares))
            self._gradients = {}

    def _keep_gradient(self, number: int, gradient: Tensor, _: Sequence[int]) -> PassResult:
        self._gradients = {number: gradient}
        return None, []

    def collect_rows(self, passes: Passes) -> list[dict[str, Any]]:
        """Move the new rows of all ranks to rank 0, as one `MicroBatchRows.state_dict` per rank."""
        return passes.run(self._pop_rows, range(passes.num_shares))[1]

    def _pop_rows(self, _: Sequence[int]) -> PassResult:
        rows, self._rows = self._rows, MicroBatchRows()
        return None, [rows.state_dict()]
