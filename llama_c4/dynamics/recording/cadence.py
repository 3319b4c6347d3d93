"""When a statistic is measured: by the number of the update alone, so a resumed run measures when it would have."""

from __future__ import annotations

from llama_c4.config.schema import Cadence


def is_due(cadence: Cadence, number: int) -> bool:
    """Whether to measure the update with this one-based number. The first is at the initial weights."""
    if cadence is None:
        return False
    if cadence == "log":
        return str(number).rstrip("0") in ("1", "2", "5")
    return (number - 1) % cadence == 0
