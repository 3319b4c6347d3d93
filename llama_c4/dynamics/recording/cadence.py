"""Measurement schedules. They depend only on the update number, so resuming does not shift them. Imports no torch."""

from llama_c4.config.schema import DYNAMICS_NEEDS, Cadence, DynamicsConfig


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


def list_due(config: DynamicsConfig, number: int, *, after_event: bool) -> list[str]:
    """List the `dynamics.*` settings that are scheduled for an update, plus `on_event` if `after_event` is true."""
    triggered = config.on_event if after_event else ()
    return [name for name in DYNAMICS_NEEDS if name in triggered or is_due(getattr(config, name), number)]


def needs_micro_batches(config: DynamicsConfig, number: int) -> bool:
    """Check whether a measurement of an update may use its micro-batch gradients."""
    return any(DYNAMICS_NEEDS[name].micro_batches for name in list_due(config, number, after_event=True))
