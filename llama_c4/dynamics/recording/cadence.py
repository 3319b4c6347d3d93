"""Measurement schedules. They depend only on the update number, so resuming a run does not shift them."""

from __future__ import annotations

from llama_c4.config.schema import Cadence


def is_due(cadence: Cadence, number: int) -> bool:
    """Check whether to measure the update with this one-based number. Update 1 is measured at the initial weights."""
    if cadence is None:
        return False
    if cadence == "log":
        return str(number).rstrip("0") in ("1", "2", "5")
    return (number - 1) % cadence == 0
