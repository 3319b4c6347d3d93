"""Track the best loss of the periodic evaluations, which use a subset of the validation split."""

from __future__ import annotations

import math
from typing import Any

from llama_c4.storage.metrics.records import Record


class BestTracker:
    """Tracks the validation record with the lowest finite loss. The earlier record wins a tie.

    Attributes:
        record: The best record so far, or None.
    """

    def __init__(self) -> None:
        self.record: dict[str, Any] | None = None

    def update(self, record: Record) -> bool:
        """Compare a record with the best so far, and return True if it is the new best."""
        loss = record["loss"]
        # Every comparison with NaN is false, so check finiteness first.
        if loss is None or not math.isfinite(loss):
            return False
        if self.record is not None and loss >= self.record["loss"]:
            return False
        self.record = dict(record)
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return the best record, for a checkpoint."""
        return {"record": self.record}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the output of `state_dict`."""
        self.record = state["record"]
