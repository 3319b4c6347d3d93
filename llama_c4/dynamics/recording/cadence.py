"""Measurement schedules. They depend only on the update number, so resuming a run does not shift them."""

from __future__ import annotations

from llama_c4.config.schema import Cadence


def is_due(cadence: Cadence, number: int) -> bool:
    """Check whether to measure an update.

    Args:
        cadence: An interval in updates, "log" for updates 1, 2, 5, 10, 20, 50, …, or None for never.
        number: One-based update number. Update 1 is measured at the initial weights.
    """
    if cadence is None:
        return False
    if cadence == "log":
        return str(number).rstrip("0") in ("1", "2", "5")
    return (number - 1) % cadence == 0
