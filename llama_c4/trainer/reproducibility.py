"""What a full-batch run makes sure of before it trains: equal gradients, and the losses that are on record.

The gradient of the set's first micro-batch is taken twice. Where any bit differs, some operation on this device is not
deterministic, and a run that was stopped ends elsewhere than one that was not.

Where a run was stopped inside an update, or got further than its newest state, losses of micro-batches at the very
weights that it continues from are on record. Some of them are computed again and compared. At the
weights of a state between two updates nothing is known, unless an earlier process finished the next one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import torch

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.data.batch import Batch
from llama_c4.runtime.compilation import stopped_compilers
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.trainer.engine import Engine, Progress
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.loop import Stream
from llama_c4.trainer.micro_batch_records import cut_micro_batches, read_micro_batches, write_micro_batches
from llama_c4.training_plan import TrainingPlan, Update

MAX_DRIFT = 1e-3
"""Relative difference of a recomputed loss that another machine, precision or kernel may make; beyond it, something is
wrong."""


class MicroBatchFiles:
    """Writes the micro-batches of every update into the run folder; a probe without a record."""

    def __init__(self, run_dir: Path, engine: FullBatchEngine) -> None:
        self._run_dir, self._engine = run_dir, engine

    def due(self, update: Update) -> bool:
        return True

    def measure(self, engine: Engine, progress: Progress) -> None:
        """Write the file of the last update.

        Raises:
            TrainingError: the file system refused.
        """
        try:
            write_micro_batches(self._run_dir, progress.update, self._engine.micro_batches)
        except OSError as error:
            raise TrainingError(f"{self._run_dir}: the losses of update {progress.update}: {error.strerror}") from error


def make_sure(
    engine: FullBatchEngine,
    stream: Stream,
    plan: TrainingPlan,
    progress: Progress,
    *,
    micro_batch_size: int,
    run_dir: Path,
    rechecked: int | None,
    is_deterministic: bool,
    stop_requested: Callable[[], bool],
    tell: Callable[[str], None],
) -> None:
    """Check gradients and losses at the start of a process, and remove the files of updates that will be done again.

    Args:
        rechecked: Micro-batches whose loss is computed again, at most; None takes all that are on record.
        is_deterministic: Whether the run asks for deterministic algorithms.
        stop_requested: Asked before every loss that is computed again, and where the compiler fails.
    Raises:
        TrainingError: a deterministic run is none.
        CheckpointError: a loss is not the recorded one, not even nearly.
        Stopped: A stop was requested; all files are as they were, and the next start compares.
    """
    if progress.update == plan.num_updates:
        return
    update = plan.update(progress.update)

    def micro_batch(index: int) -> Batch:
        first = update.first_block + index * micro_batch_size
        return stream.batch(first, min(micro_batch_size, update.end_block - first))

    with stopped_compilers(stop_requested):
        odd = unrepeatable(engine, micro_batch(0))
    if odd:
        fault = (
            f"the same gradient twice differs in {len(odd)} of {len(engine.parameter_names)} tensors: "
            f"{', '.join(odd[:8])}{', …' if len(odd) > 8 else ''}"
        )
        if is_deterministic:
            raise TrainingError(f"runtime.deterministic=true, and {fault}; this device has no deterministic form of it")
        tell(f"{fault}; a run that is stopped will differ in the last digits, but not with runtime=deterministic")
    if (known := recorded(engine, progress, run_dir)) is not None:
        chosen = evenly_spaced(np.flatnonzero(np.isfinite(known)).tolist(), rechecked)
        compare(engine, micro_batch, known, chosen, update=update, stop_requested=stop_requested, tell=tell)
    elif progress.update:
        tell(f"no loss is on record at the weights after update {progress.update}, so none is compared")
    cut_micro_batches(run_dir, progress.update)


def unrepeatable(engine: FullBatchEngine, batch: Batch) -> list[str]:
    """Names of the parameters whose gradient is not the same in every bit when it is taken twice."""
    first = [g.cpu() for g in engine.gradient_of(batch)[1]]  # off the device: it must hold no more than in training
    engine.calibrate(first)
    pairs = zip(engine.parameter_names, first, engine.gradient_of(batch)[1], strict=True)
    return [name for name, a, b in pairs if not torch.equal(a.nan_to_num(), b.cpu().nan_to_num())]


def recorded(engine: FullBatchEngine, progress: Progress, run_dir: Path) -> np.ndarray | None:
    """Losses [n] of the next update's micro-batches at the weights as they are, NaN where not known; None without any.

    An earlier process may have finished this update after the state was saved: then its file has them all.
    """
    if (rows := read_micro_batches(run_dir, progress.update + 1)) is not None:
        losses: np.ndarray = rows["loss_sum"]
        return losses
    return engine.micro_batches.loss_sums.cpu().numpy() if engine.is_inside_update else None


def evenly_spaced(indices: Sequence[int], count: int | None) -> list[int]:
    """So many of them at most, evenly from the first on; None takes all."""
    count = len(indices) if count is None else min(count, len(indices))
    return [indices[k * len(indices) // count] for k in range(count)]


def compare(
    engine: FullBatchEngine,
    micro_batch: Callable[[int], Batch],
    known: np.ndarray,
    indices: Sequence[int],
    *,
    update: Update,
    stop_requested: Callable[[], bool],
    tell: Callable[[str], None],
) -> None:
    """Compute the losses of these micro-batches again and hold them against the record.

    Raises:
        CheckpointError: the sums differ by more than rounding.
        Stopped: A stop was requested.
    """
    if not indices:
        return
    again = []
    for index in indices:
        if stop_requested():
            raise Stopped
        again.append(float(engine.loss_of(micro_batch(index)).detach()))
    odd = [index for index, loss in zip(indices, again, strict=True) if loss != known[index]]
    if not odd:
        tell(f"the losses of {len(indices)} micro-batches are the recorded ones in every bit")
        return
    before, now = math.fsum(known[index] for index in indices), math.fsum(again)
    fault = (
        f"the loss over {len(indices)} micro-batches of update {update.number} is {now:.9g}, and {before:.9g} on "
        f"record (first different: micro-batch {odd[0]})"
    )
    if not abs(now - before) <= MAX_DRIFT * abs(before):
        raise CheckpointError(
            f"{fault}: the weights, the data or the model are not those that were trained; take an older state, or set "
            "trainer.rechecked_micro_batches=0 to go on regardless"
        )
    tell(f"{fault}: this machine, its threads or its libraries round otherwise; the run goes on, but not bit for bit")
