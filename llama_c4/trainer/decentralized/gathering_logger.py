"""Log the updates of packed workers across ranks, whose measurements are gathered only at agreement points."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import final

from llama_c4.config.errors import DivergedError
from llama_c4.trainer.decentralized.packed_ranks import DistributedPackedEngine
from llama_c4.trainer.engine import Record, StepOutcome
from llama_c4.trainer.loop import Logger
from llama_c4.training_plan import Progress, Update

ReadClock = Callable[[Progress], tuple[float, float] | None]
"""Returns the training and elapsed seconds if a training record is due at this position, and None otherwise."""


@dataclass(frozen=True)
class _QueuedUpdate:
    progress: Progress
    update: Update
    lr: float
    seconds: tuple[float, float] | None
    wait_seconds: float | None

    def restore_times(self, outcome: StepOutcome) -> StepOutcome:
        """Give a gathered outcome the times that were measured when the update ended."""
        communication = outcome.communication
        if communication is not None and self.wait_seconds is not None:
            unread = iter([self.wait_seconds])
            communication = replace(communication, pop_wait_seconds=lambda: next(unread, 0.0))
        return replace(outcome, seconds=self.seconds, communication=communication)


@final
class GatheringLogger:
    """The training loop's `Logger` on every rank. It holds updates back until the next agreement point."""

    def __init__(
        self,
        logger: Logger,
        engine: DistributedPackedEngine,
        is_agreement_point: Callable[[Update], bool],
        read_clock: ReadClock,
    ) -> None:
        self._logger, self._engine, self._is_agreement_point = logger, engine, is_agreement_point
        self._read_clock = read_clock
        self._queue: list[_QueuedUpdate] = []

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None:
        """Queue the update. At an agreement point, log all queued updates with the measurements of all workers.

        Raises:
            DivergedError: An update diverged. The earlier updates are logged, and `progress` is set back to where the
                simulation would have stopped.
        """
        seconds, communication = self._read_clock(progress), outcome.communication
        wait_seconds = communication.pop_wait_seconds() if seconds and communication else None
        self._queue.append(_QueuedUpdate(replace(progress), update, lr, seconds, wait_seconds))
        if not self._is_agreement_point(update):
            return
        queue, self._queue, outcomes = self._queue, [], self._engine.gather_outcomes()
        for queued in queue:
            try:
                gathered = next(outcomes)
            except DivergedError:
                progress.update, progress.sequences = queued.update.index, queued.update.end_block
                raise
            if queued.update.ends_epoch:
                # The record includes the consensus distance. Only rank 0 builds records, but all ranks must reduce.
                with self._logger.phase("evaluation"):
                    self._engine.consensus_distances()
            self._logger.log_update(queued.progress, queued.update, queued.restore_times(gathered), queued.lr)

    def log_record(self, record: Record) -> None:
        self._logger.log_record(record)

    def phase(self, name: str) -> AbstractContextManager[object]:
        return self._logger.phase(name)


def gather_if_distributed(
    logger: Logger,
    engine: object,
    is_agreement_point: Callable[[Update], bool] | None,
    read_clock: ReadClock = lambda progress: None,
) -> Logger:
    """Wrap the logger of packed workers on several ranks, and return any other run's logger unchanged."""
    if not isinstance(engine, DistributedPackedEngine):
        return logger
    assert is_agreement_point is not None
    return GatheringLogger(logger, engine, is_agreement_point, read_clock)
