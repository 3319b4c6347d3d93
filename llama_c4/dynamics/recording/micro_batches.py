"""Per-tensor summary statistics of an update's micro-batch gradients. The gradients themselves are not stored.

In data-parallel full-batch training, each rank computes the rows of its own micro-batches. Rank 0 collects them before
it measures an update or saves a checkpoint, so the rows in a checkpoint do not depend on the world size.

Notation: n = number of micro-batches.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from llama_c4.config.schema import DynamicsConfig
from llama_c4.dynamics.flat_params import FlatLayout
from llama_c4.dynamics.passes import Passes, PassResult
from llama_c4.dynamics.recording.cadence import needs_micro_batches
from llama_c4.dynamics.recording.update_snapshot import Snapshot, flatten_gradient
from llama_c4.training_plan import Update


@dataclass(frozen=True, eq=False)
class MicroBatchStats:
    """Gradient statistics with one row per micro-batch, in order. Micro-batches without valid targets are omitted.

    Attributes:
        num_targets: Number of tokens in the loss, [n].
        losses: Mean loss, [n].
        squared_norms: Per-tensor |g_i|², where g_i is the gradient of the mean loss, [n, tensors].
        alignments: Per-tensor inner product of g_i with the previous update's gradient, [n, tensors]; NaN if that
            gradient is unavailable.
    """

    num_targets: np.ndarray
    losses: np.ndarray
    squared_norms: np.ndarray
    alignments: np.ndarray

    def __len__(self) -> int:
        return len(self.num_targets)


class MicroBatchRows:
    """Collects one row of statistics per micro-batch. It has a `state_dict` because checkpoints can be mid-update."""

    def __init__(self) -> None:
        self._rows: dict[int, tuple[int, Tensor]] = {}  # micro-batch index → (token count, row)

    def add(
        self,
        index: int,
        gradients: Sequence[Tensor],
        loss_sum: Tensor,
        num_targets: int,
        previous_gradient: Sequence[Tensor] | None,
    ) -> None:
        """Record one micro-batch without synchronizing with the device.

        Args:
            index: Position in the update. An existing row with this index is replaced.
            gradients: Per-tensor gradients of the summed loss.
            loss_sum: Summed loss, a scalar.
            num_targets: Number of tokens in the loss.
            previous_gradient: Per-tensor gradient of the previous update.
        """
        flat_gradients = [g.detach().double().flatten() for g in gradients]
        squared_norms = torch.stack([g @ g for g in flat_gradients])
        dots = torch.full_like(squared_norms, torch.nan)
        if previous_gradient is not None:
            pairs = zip(flat_gradients, previous_gradient, strict=True)
            dots = torch.stack([g @ previous.double().flatten() for g, previous in pairs])
        loss = loss_sum.detach().double().reshape(1)
        row = torch.cat((loss, squared_norms, dots))  # [1 + 2 · tensors]
        self._rows[index] = (num_targets, row)

    def compute_stats(self) -> MicroBatchStats | None:
        """Return the statistics of the whole update, or None if the engine reported no micro-batches.

        If the measurement was enabled mid-update, some micro-batches are missing and the statistics are empty.
        """
        rows = self._rows
        if not rows:
            return None
        if sorted(rows) != list(range(len(rows))):
            return MicroBatchStats(np.zeros(0, int), np.zeros(0), np.zeros((0, 0)), np.zeros((0, 0)))

        entries = [rows[index] for index in range(len(rows))]
        token_counts = np.array([count for count, _ in entries])
        table = torch.stack([row for _, row in entries]).cpu().numpy()  # [n, 1 + 2 · tensors]
        has_tokens = token_counts > 0
        token_counts = token_counts[has_tokens]
        table = table[has_tokens]

        # The rows describe summed losses. Convert them to mean losses.
        loss_sums = table[:, 0]
        squared_norms, dots = np.split(table[:, 1:], 2, axis=1)
        divisor = token_counts[:, None].astype(np.float64)
        return MicroBatchStats(
            num_targets=token_counts,
            losses=loss_sums / token_counts,
            squared_norms=squared_norms / divisor**2,
            alignments=dots / divisor,
        )

    def state_dict(self) -> dict[str, Any]:
        """Return each row's index and token count ("places"), and the stacked rows (None if there are none)."""
        indices_and_counts = []
        rows = []
        for index, (num_targets, row) in sorted(self._rows.items()):
            indices_and_counts.append((index, num_targets))
            rows.append(row)
        stacked_rows = torch.stack(rows).cpu() if rows else None
        return {"places": indices_and_counts, "rows": stacked_rows}

    def merge(self, state: dict[str, Any], device: torch.device) -> None:
        """Add the rows of a `state_dict`, such as those of another rank."""
        rows = () if state["rows"] is None else state["rows"].to(device).unbind()
        self._rows |= {index: (count, row) for (index, count), row in zip(state["places"], rows, strict=True)}


class MicroBatchObserver:
    """The `UpdateObserver` of the ranks other than 0. Rank 0 uses its replica to reach them through `Passes`."""

    def __init__(self, config: DynamicsConfig, model: nn.Module) -> None:
        self._config = config
        self._layout = FlatLayout.from_model(model)
        self._rows = MicroBatchRows()
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        self._gradients: dict[int, Tensor] = {}  # update number → gradient [D], for at most one update

    def _needs_rows(self, number: int) -> bool:
        return needs_micro_batches(self._config, number)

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
            keep_gradient = partial(self._keep_gradient, snapshot.number, snapshot.gradient)
            passes.run(keep_gradient, range(passes.num_shares))  # one item per rank
            self._gradients = {}  # rank 0 has run it too, but uses the snapshot

    def _keep_gradient(self, number: int, gradient: Tensor, _: Sequence[int]) -> PassResult:
        self._gradients = {number: gradient}
        return None, []

    def collect_rows(self, passes: Passes) -> list[dict[str, Any]]:
        """Move the new rows of all ranks to rank 0, as one `MicroBatchRows.state_dict` per rank."""
        _, states = passes.run(self._pop_rows, range(passes.num_shares))
        return states

    def _pop_rows(self, _: Sequence[int]) -> PassResult:
        rows = self._rows
        self._rows = MicroBatchRows()
        return None, [rows.state_dict()]
