"""Sum a run's communication over its updates and attempts."""

from __future__ import annotations

from typing import Any

from llama_c4.runtime.distributed.communication import Communication


class CommunicationTotals:
    """Cumulative bytes sent per worker and waiting time. A run that has never communicated has no fields."""

    def __init__(self) -> None:
        self._bytes_sent, self._wait_seconds, self._has_communicated, self._is_known = 0.0, 0.0, False, True
        self._latest: Communication | None = None

    def add(self, communication: Communication | None) -> None:
        """Add one update, without host synchronization."""
        if communication is not None:
            self._bytes_sent += communication.bytes_sent
            self._latest, self._has_communicated = communication, True

    def get_volume(self) -> dict[str, int]:
        """Return the record field `bytes_sent`, if the run has it."""
        return {"bytes_sent": round(self._bytes_sent)} if self._has_communicated and self._is_known else {}

    def fetch_fields(self) -> dict[str, float]:
        """Return the record fields `bytes_sent` and `wait_seconds`, if the run has them. May wait for the device."""
        if self._latest is not None:
            self._wait_seconds += self._latest.pop_wait_seconds()
        return {**volume, "wait_seconds": self._wait_seconds} if (volume := self.get_volume()) else {}

    def state_dict(self) -> dict[str, Any] | None:
        """Return the totals, or None if they are unknown."""
        self.fetch_fields()
        totals = {"bytes_sent": self._bytes_sent, "wait_seconds": self._wait_seconds, "any": self._has_communicated}
        return totals if self._is_known else None

    def load_state_dict(self, state: dict[str, Any] | None, *, with_time: bool = True) -> None:
        """Restore the totals.

        Args:
            state: None for a checkpoint without totals. The run then reports none, because they would be too low.
            with_time: False for a branch, whose times start at zero.
        """
        self._is_known = state is not None
        if state is not None:
            self._bytes_sent, self._has_communicated = state["bytes_sent"], state["any"]
            self._wait_seconds = state["wait_seconds"] if with_time else 0.0
