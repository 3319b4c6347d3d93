"""Decentralized training across ranks: each rank runs the packed engine on its own n of the N workers.

An update involves only the ranks that hold peers. With awc, the parameters travel while the gradient is computed. Each
rank queues its workers' losses and gradient norms. At an agreement point the ranks gather them and replay the
simulation's divergence checks and records, update by update. Until then, workers that mix keep training and sending
after a divergence, because their peers would otherwise wait forever; nothing is saved between agreement points.
`GatheringLogger` holds the updates' records back in the same way.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, final

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError, DivergedError
from llama_c4.data.batch import Batch
from llama_c4.storage.metrics.records import Record
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.trainer.decentralized.exchange import Exchange
from llama_c4.trainer.decentralized.graphs import Round
from llama_c4.trainer.decentralized.mixing import SLICE_ELEMENTS, mix_
from llama_c4.trainer.decentralized.packed import PackedEngine
from llama_c4.trainer.engine import RanksOutOfSync, collective
from llama_c4.trainer.loop import Logger
from llama_c4.training_plan import Progress, Update


@dataclass(frozen=True)
class _Average:
    """The mean of the non-diverged workers, [1, D], and their consensus distance for each named parameter."""

    row: Tensor
    distances: dict[str, float]


class DistributedPackedEngine(PackedEngine):
    """`PackedEngine` for one rank's workers. The arena, optimizers and batches have only their n rows.

    `gather_outcomes` and the `collective` methods are for agreement points. `diverged` covers all N workers, as of the
    last agreement point.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Set up the engine; see `PackedEngine`. `lrs`, `grad_clips` and `topology` describe all N workers."""
        super().__init__(*args, **kwargs)
        self._exchange = Exchange(self.runtime.ranks, self.num_workers)
        self._pending: list[tuple[Update, Sequence[float | Tensor], Tensor]] = []
        self._frozen_rows: set[int] = set()
        self._average: _Average | None = None
        self._is_agreed = True

    def accumulate(self, batch: Batch, update: Update) -> None:
        """Start sending the parameters if the scheme is awc, then accumulate each worker's gradient."""
        self._is_agreed = False
        self._average = None
        if self._scheme == "awc":
            mixing = self._get_mixing(update)
            if mixing is not None and self._gamma(update.index):
                self._post(mixing)
        super().accumulate(batch, update)

    def _post(self, mixing: Round) -> None:
        if not self._exchange.is_posted:
            self._exchange.post(self.arena.parameters, mixing)

    def _mix(self, mixing: Round, gamma: float | Tensor) -> None:
        if self.communication is None or not gamma:  # independent workers, or a mixing strength of 0
            return
        with self.communication.waiting():
            self._post(mixing)  # for atc, and for an update whose gradient was loaded from a checkpoint
            local_round, received = self._exchange.wait()
        mix_(self.arena.parameters, local_round, gamma, received)

    def step(self, scalars: Sequence[float | Tensor], update: Update) -> StepOutcome:
        """Update this rank's workers and return their measurements. `gather_outcomes` checks them for divergence."""
        self._is_agreed = False
        self._average = None

        loss, norm = self._compute_loss_and_norm(update)
        *lrs, gamma = scalars
        if not self._is_mixing:
            has_diverged = ~(loss.isfinite() & norm.isfinite())  # [n]
            self._frozen_rows.update(has_diverged.nonzero().flatten().tolist())
        clipped = self._update_workers(update, norm, lrs, gamma, frozen_rows=self._frozen_rows)

        measurements = torch.stack((loss, norm, clipped.double()))  # [3, n]
        self._pending.append((update, lrs, measurements))
        communication = self.communication.finish_update() if self.communication else None
        return StepOutcome(loss=loss, grad_norm=norm, clipped=clipped, communication=communication)

    def gather_outcomes(self) -> Iterator[StepOutcome]:
        """Yield the simulation's outcome of each update since the last call, with one all-reduce for all of them.

        Raises:
            DivergedError: The simulation's error, on every rank, in place of the outcome of the update that diverged.
        """
        pending = self._pending
        self._pending = []
        local = torch.stack([measurements for _, _, measurements in pending])  # [updates, 3, n]
        gathered = self._all_gather(local)  # [updates, 3, N]
        last_update, _, _ = pending[-1]

        for (update, lrs, _), (loss, norm, clipped) in zip(pending, gathered, strict=True):
            try:
                newly_diverged = self._check_divergence(update, loss, norm, lrs)
                self.divergence_check.raise_if_diverged()
            except DivergedError:
                self.runtime.ranks.any(False)  # an error ends all ranks, so wait until rank 0 has logged this far
                raise
            self._is_agreed = update is last_update
            yield self._report(update, loss, norm, clipped.bool(), newly_diverged)

    def _all_gather(self, local: Tensor) -> Tensor:
        """Concatenate a small tensor of every rank along its worker axis, [..., n] → [..., N]."""
        values = local.new_zeros(*local.shape[:-1], self.num_workers)
        values[..., self._rows] = local
        self.runtime.ranks.all_reduce([values])
        return values

    def _measure_consensus(self, update: Update) -> Record:
        """Report the consensus distance only at the end of an epoch, where the mean model is computed anyway."""
        if not update.ends_epoch:
            return {}
        return {"consensus_distance": math.hypot(*self._get_average().distances.values())}

    @collective
    def consensus_distances(self) -> dict[str, float]:
        """See `PackedEngine.consensus_distances`."""
        return self._get_average().distances

    @collective
    def evaluation_model(self) -> nn.Module:
        """Return a model with the average weights of the non-diverged workers."""
        return self._load_row(self._get_average().row)

    def _get_average(self) -> _Average:
        """Average the workers with an all-reduce, unless that has been done since the last update.

        The sums are float64, like those of `mixing.consensus_distance`, and cover a slice of columns at a time.
        """
        if self._average is not None:
            return self._average
        self._check_agreed()
        parameters = self.arena.parameters
        layout = self.arena.layout
        ranks = self.runtime.ranks
        rows = [row for row in range(len(parameters)) if row not in self._frozen_rows]
        num_averaged = self.num_workers - len(self.diverged)
        chunk_width = SLICE_ELEMENTS[parameters.device.type] // len(parameters)

        mean = parameters.new_empty(1, layout.width)
        squares = parameters.new_zeros(len(layout.slices), dtype=torch.float64)  # Σ_i |x_i - mean|² of each tensor
        for start in range(0, layout.width, chunk_width):
            end = start + chunk_width
            chunk = parameters[rows, start:end].double()
            chunk_mean = chunk.sum(dim=0)
            ranks.all_reduce([chunk_mean])
            chunk_mean.div_(num_averaged)
            mean[0, start:end] = chunk_mean

            # Add each column's squared deviations to the tensor that it belongs to.
            column_squares = chunk.sub_(chunk_mean).square_().sum(dim=0)
            for index, columns in enumerate(layout.slices.values()):
                tensor_end = columns.offset + columns.size
                if start < tensor_end and columns.offset < end:
                    overlap = slice(max(0, columns.offset - start), tensor_end - start)
                    squares[index] += column_squares[overlap].sum()

        ranks.all_reduce([squares])
        distances = (squares / num_averaged).sqrt().tolist()
        self._average = _Average(mean, dict(zip(layout.slices, distances, strict=True)))
        return self._average

    @collective
    def load_worker_model(self, worker: int) -> nn.Module:
        """Broadcast the weights of any of the N workers into every rank's evaluation model."""
        self._check_agreed()
        return self._load_row(self._exchange.broadcast(self.arena.parameters, worker))

    def _load_row(self, row: Tensor) -> nn.Module:
        return self._load_evaluation_model(self.arena.layout.worker_views(row, 0))

    @collective
    def gather_worker_weights(self) -> dict[int, dict[str, Tensor]]:
        """Return every worker's parameters in rank 0's host memory, and nothing on the other ranks."""
        self._check_agreed()
        if (parameters := self._exchange.gather(self.arena.parameters)) is None:
            return {}
        return {worker: self.arena.layout.worker_views(parameters, worker) for worker in range(self.num_workers)}

    def _collect_state(self) -> dict[str, Any]:
        """Return the simulation's state in rank 0's host memory, and an empty dict on the other ranks.

        Raises:
            RanksOutOfSync: This is not an agreement point.
        """
        self._check_agreed()
        state = _map_worker_tensors(super()._collect_state(), self._exchange.gather)
        counts = torch.tensor(state["optimizer"]["counts"], device=self.runtime.device)
        state["optimizer"]["counts"] = self._all_gather(counts).tolist()
        return state if self.runtime.ranks.is_rank_zero else {}

    def _load_state(self, state: dict[str, Any]) -> None:
        """Load this rank's rows of the simulation's state, without communication.

        Raises:
            CheckpointError: See `PackedEngine._load_state`.
        """

        def select_rows(values: Any) -> Any:
            if len(values) != self.num_workers:
                raise CheckpointError(f"the checkpoint has {len(values)} workers, expected {self.num_workers}")
            return values[self._rows]

        local_state = _map_worker_tensors(state, select_rows)
        local_state["optimizer"]["counts"] = select_rows(state["optimizer"]["counts"])
        super()._load_state(local_state)
        self._frozen_rows = {row for row, worker in enumerate(self.workers) if worker in self.diverged}
        self._pending = []
        self._average = None
        self._is_agreed = True

    def _check_agreed(self) -> None:
        """Check that no transfer is in flight and that every update has passed the divergence check."""
        if not self._is_agreed:
            raise RanksOutOfSync("cannot read the workers' weights: the ranks are not at an agreement point")


def _map_worker_tensors(state: dict[str, Any], function: Callable[[Tensor], Any]) -> dict[str, Any]:
    """Copy a state dict, applying `function` to each tensor, in order. All its tensors have a leading worker axis."""

    def convert(value: Any) -> Any:
        if isinstance(value, dict):
            return _map_worker_tensors(value, function)
        return function(value) if isinstance(value, Tensor) else value

    return {key: convert(value) for key, value in state.items()}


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
            unread = iter([self.wait_seconds])  # the first call returns the waiting time, and later calls return 0
            communication = replace(communication, pop_wait_seconds=lambda: next(unread, 0.0))
        return replace(outcome, seconds=self.seconds, communication=communication)


@final
@dataclass(eq=False)
class GatheringLogger:
    """The training loop's `Logger` on every rank. It holds updates back until the next agreement point."""

    logger: Logger
    engine: DistributedPackedEngine
    is_agreement_point: Callable[[Update], bool]
    read_clock: ReadClock

    def __post_init__(self) -> None:
        self._queue: list[_QueuedUpdate] = []

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None:
        """Queue the update. At an agreement point, log all queued updates with the measurements of all workers.

        Raises:
            DivergedError: An update diverged. The earlier updates are logged, and `progress` is set back to where the
                simulation would have stopped.
        """
        seconds = self.read_clock(progress)
        communication = outcome.communication
        wait_seconds = communication.pop_wait_seconds() if seconds and communication else None
        progress_copy = replace(progress)  # the loop changes `progress` in place
        self._queue.append(_QueuedUpdate(progress_copy, update, lr, seconds, wait_seconds))
        if not self.is_agreement_point(update):
            return

        queue = self._queue
        self._queue = []
        outcomes = self.engine.gather_outcomes()
        for queued in queue:
            try:
                gathered = next(outcomes)
            except DivergedError:
                progress.update = queued.update.index
                progress.sequences = queued.update.end_sequence
                raise
            if queued.update.ends_epoch:
                # The record includes the consensus distance. Only rank 0 builds records, but all ranks must reduce.
                with self.logger.phase("evaluation"):
                    self.engine.consensus_distances()
            self.logger.log_update(queued.progress, queued.update, queued.restore_times(gathered), queued.lr)

    def log_record(self, record: Record) -> None:
        self.logger.log_record(record)

    def phase(self, name: str) -> AbstractContextManager[object]:
        return self.logger.phase(name)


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
