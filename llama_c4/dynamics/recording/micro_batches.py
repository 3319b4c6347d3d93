"""What is kept of the gradients of an update's micro-batches: a few numbers for each tensor, never a gradient.

Letters: n micro-batches.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor


@dataclass(frozen=True, eq=False)
class ProbeMicroBatches:
    """Rows in the order of the micro-batches; those without a target that counts are left out.

    Attributes:
        num_targets: w_i, [n].
        losses: Mean loss of each, [n].
        squared_norms: |g_i|² of the gradient of the mean loss, tensor by tensor, [n, tensors].
        alignments: <g_i, earlier> with the gradient of the update before, likewise [n, tensors]; NaN without one.
    """

    num_targets: np.ndarray
    losses: np.ndarray
    squared_norms: np.ndarray
    alignments: np.ndarray

    def __len__(self) -> int:
        return len(self.num_targets)


class MicroBatchRows:
    """Collects the rows of one update; a checkpoint part, since a state may be saved between two micro-batches."""

    def __init__(self) -> None:
        self._rows: dict[int, tuple[int, Tensor]] = {}

    def add(
        self,
        index: int,
        gradients: Sequence[Tensor],
        loss_sum: Tensor,
        num_targets: int,
        earlier: Sequence[Tensor] | None,
    ) -> None:
        """Take a micro-batch in; nothing waits for the device.

        Args:
            index: Its place in the update; a row that is there already is replaced.
            gradients: Of its summed loss, one for each tensor.
            loss_sum: That sum, [].
            num_targets: w_i.
            earlier: The gradient of the update before, in the same shapes.
        """
        wide = [g.detach().double().flatten() for g in gradients]
        squares = torch.stack([g @ g for g in wide])
        dots = torch.full_like(squares, torch.nan)
        if earlier is not None:
            dots = torch.stack([g @ e.double().flatten() for g, e in zip(wide, earlier, strict=True)])
        row = torch.cat((loss_sum.detach().double().reshape(1), squares, dots))
        self._rows[index] = (num_targets, row)

    def clear(self) -> None:
        """Begin another update."""
        self._rows = {}

    def table(self) -> ProbeMicroBatches | None:
        """The rows of the whole update; None where the engine shows none.

        No row at all where some are missing, since the noise was switched on in the middle of the update.
        """
        rows = self._rows
        if not rows:
            return None
        if sorted(rows) != list(range(len(rows))):
            return ProbeMicroBatches(np.zeros(0, int), np.zeros(0), np.zeros((0, 0)), np.zeros((0, 0)))
        counts = np.array([rows[index][0] for index in range(len(rows))])
        table = torch.stack([rows[index][1] for index in range(len(rows))]).cpu().numpy()[counts > 0]
        counts = counts[counts > 0]
        squares, dots = np.split(table[:, 1:], 2, axis=1)
        each = counts[:, None].astype(np.float64)
        return ProbeMicroBatches(counts, table[:, 0] / counts, squares / each**2, dots / each)

    def state_dict(self) -> dict[str, Any]:
        """Index and targets of each row, and the rows as one tensor; None where there is none."""
        rows = [row for _, row in self._rows.values()]
        return {
            "places": [(index, num_targets) for index, (num_targets, _) in self._rows.items()],
            "rows": torch.stack(rows) if rows else None,
        }

    def load_state_dict(self, state: dict[str, Any], device: torch.device) -> None:
        """Take over what `state_dict` gave."""
        rows = () if state["rows"] is None else state["rows"].to(device).unbind()
        self._rows = {index: (count, row) for (index, count), row in zip(state["places"], rows, strict=True)}
