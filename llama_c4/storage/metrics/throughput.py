"""Measure the time and peak memory of training, excluding startup, evaluation and checkpointing."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


class TrainingClock:
    """Measures wall-clock time, and training time, which excludes pauses. Both carry over when a run resumes."""

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock = clock
        self._started = clock()
        self._previous_seconds = 0.0
        self._paused_seconds = 0.0
        self._paused_at: float | None = None

    def pause(self) -> None:
        """Stop counting training time. Idempotent."""
        if self._paused_at is None:
            self._paused_at = self._clock()

    def resume(self) -> None:
        """Resume counting training time."""
        assert self._paused_at is not None
        self._paused_seconds += self._clock() - self._paused_at
        self._paused_at = None

    @contextmanager
    def exclude_time(self) -> Iterator[None]:
        """Exclude the enclosed code from training time. Has no effect if the clock is already paused."""
        was_running = self._paused_at is None
        self.pause()
        try:
            yield
        finally:
            if was_running:
                self.resume()

    @property
    def elapsed_seconds(self) -> float:
        """Wall-clock time of this process, plus the time up to the checkpoint that it resumed from."""
        return self._previous_seconds + self._clock() - self._started

    @property
    def training_seconds(self) -> float:
        """Elapsed seconds without pauses."""
        now = self._clock()
        current_pause_seconds = 0.0 if self._paused_at is None else now - self._paused_at
        return self._previous_seconds + now - self._started - self._paused_seconds - current_pause_seconds

    def state_dict(self) -> dict[str, Any]:
        """Return the elapsed and training times, for a checkpoint."""
        return {"elapsed_seconds": self.elapsed_seconds, "training_seconds": self.training_seconds}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the output of `state_dict`, adding the time that this process has already spent."""
        self._previous_seconds = state["elapsed_seconds"]
        self._paused_seconds += state["elapsed_seconds"] - state["training_seconds"]


class PeakMemory:
    """Tracks the peak memory of training, excluding other phases.

    The system keeps a single high-water mark, so it is read when training pauses and reset when training resumes. Peaks
    before the first `resume` do not count.

    Args:
        read: Returns the high-water mark in bytes, or None if the system has none.
        reset: Resets the mark, or returns False if the system does not allow it.
    """

    def __init__(self, read: Callable[[], int | None], reset: Callable[[], bool]) -> None:
        self._read = read
        self._reset = reset
        self._peak: int | None = None
        self._was_reset = False

    def pause(self) -> None:
        """Save the current peak before a non-training phase."""
        self._peak = self.peak_bytes

    def resume(self) -> None:
        """Reset the high-water mark as training resumes."""
        self._was_reset = bool(self._reset())

    @property
    def peak_bytes(self) -> int | None:
        """Peak training memory of this process; None if it cannot be separated from other phases."""
        mark = self._read() if self._was_reset else None
        known_peaks = [peak for peak in (mark, self._peak) if peak is not None]
        return max(known_peaks, default=None)
