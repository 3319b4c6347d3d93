"""Reproducibility checks that a full-batch run performs whenever it starts or resumes.

Determinism: the gradient of the first micro-batch is computed twice. If any bit differs, some operation on this device
is nondeterministic, and an interrupted run will not match an uninterrupted run.

Recorded losses: some micro-batch losses are recomputed with the restored weights and compared with the recorded values.
Such values exist if the checkpoint was saved in the middle of an update, or if the run completed another update after
saving the checkpoint.
"""

import math
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.data.batch import Batch
from llama_c4.runtime.compilation import treat_compiler_error_as_stop
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.loop import Stream
from llama_c4.trainer.micro_batch_records import delete_micro_batches_after, read_micro_batches
from llama_c4.training_plan import Progress, TrainingPlan, Update

MAX_DRIFT = 1e-3
"""Largest relative loss difference that is attributed to a different machine, precision or kernel."""


def check_reproducibility(
    engine: FullBatchEngine,
    stream: Stream,
    plan: TrainingPlan,
    progress: Progress,
    *,
    micro_batch_size: int,
    run_dir: Path,
    max_rechecked: int | None,
    is_deterministic: bool,
    stop_requested: Callable[[], bool],
    log: Callable[[str], None],
) -> None:
    """Check determinism and recorded losses, then delete the loss files of updates that will be repeated.

    Args:
        max_rechecked: Maximum number of micro-batch losses to recompute; None recomputes all recorded losses.
        is_deterministic: True if the run requests deterministic algorithms.
        stop_requested: Polled before each recomputed loss, and when compilation fails.
        log: Receives the outcome of the checks, including warnings.

    Raises:
        TrainingError: `is_deterministic` is set, but the gradients are not reproducible.
        CheckpointError: The recomputed losses differ from the recorded losses by more than `MAX_DRIFT`.
        Stopped: A stop was requested. No file has changed, and the check is repeated on resume.
    """
    if progress.update == plan.num_updates:
        return
    update = plan.update(progress.update)

    def load_micro_batch(index: int) -> Batch:
        first_sequence = update.first_sequence + index * micro_batch_size
        return stream.batch(first_sequence, min(micro_batch_size, update.end_sequence - first_sequence))

    with treat_compiler_error_as_stop(stop_requested):
        nondeterministic_names = find_nondeterministic_gradients(engine, load_micro_batch(0), update)
    if nondeterministic_names:
        listed = ", ".join(nondeterministic_names[:8])
        if len(nondeterministic_names) > 8:
            listed += ", …"
        problem = (
            f"computing the same gradient twice gives different results in {len(nondeterministic_names)} of "
            f"{len(engine.parameter_names)} tensors: {listed}"
        )
        if is_deterministic:
            raise TrainingError(
                f"runtime.deterministic=true, but {problem}. "
                "An operation has no deterministic implementation on this device."
            )
        log(
            f"warning: {problem}. A resumed run will differ from an uninterrupted run in the last digits; use "
            "runtime=deterministic to avoid this."
        )

    recorded_losses = read_recorded_losses(engine, progress, run_dir)
    if recorded_losses is not None:
        recorded_indices = np.flatnonzero(np.isfinite(recorded_losses)).tolist()
        indices = select_evenly_spaced(recorded_indices, max_rechecked)
        compare_recorded_losses(
            engine, load_micro_batch, recorded_losses, indices, update=update, stop_requested=stop_requested, log=log
        )
    elif progress.update:
        log(f"no losses were recorded at the weights after update {progress.update}; skipping the comparison")
    delete_micro_batches_after(run_dir, progress.update)


def find_nondeterministic_gradients(engine: FullBatchEngine, batch: Batch, update: Update) -> list[str]:
    """Compute the gradient twice and return the names of the parameters whose gradients are not bitwise equal."""

    def compute_gradients() -> list[Tensor]:
        with engine.dry_run(update, 0):
            _, gradients = engine.compute_gradients(batch)
            return engine.densify(gradients)

    first_gradients = [g.cpu() for g in compute_gradients()]  # offload to save device memory
    engine.calibrate(first_gradients)  # sets the scale of fixed-point gradient accumulation, if it is used
    second_gradients = compute_gradients()

    names = []
    for name, first, second in zip(engine.parameter_names, first_gradients, second_gradients, strict=True):
        if not torch.equal(first.nan_to_num(), second.cpu().nan_to_num()):
            names.append(name)
    return names


def read_recorded_losses(engine: FullBatchEngine, progress: Progress, run_dir: Path) -> np.ndarray | None:
    """Return the recorded micro-batch losses at the current weights, with NaN for missing entries, or None.

    If the run completed the next update after saving the checkpoint, that update's file has all losses.
    """
    if (arrays := read_micro_batches(run_dir, progress.update + 1)) is not None:
        losses: np.ndarray = arrays["loss_sum"]
        return losses
    return engine.micro_batches.loss_sums.cpu().numpy() if engine.is_mid_update else None


def select_evenly_spaced(indices: Sequence[int], count: int | None) -> list[int]:
    """Select up to `count` evenly spaced indices, starting with the first. None selects all."""
    count = len(indices) if count is None else min(count, len(indices))
    return [indices[k * len(indices) // count] for k in range(count)]


def compare_recorded_losses(
    engine: FullBatchEngine,
    load_micro_batch: Callable[[int], Batch],
    recorded_losses: np.ndarray,
    indices: Sequence[int],
    *,
    update: Update,
    stop_requested: Callable[[], bool],
    log: Callable[[str], None],
) -> None:
    """Recompute the losses of the given micro-batches and compare them with the recorded losses.

    Raises:
        CheckpointError: The sums differ by more than `MAX_DRIFT`.
        Stopped: A stop was requested.
    """
    if not indices:
        return
    losses = []
    for index in indices:
        if stop_requested():
            raise Stopped
        with engine.dry_run(update, index):
            loss_sum = engine.compute_loss(load_micro_batch(index)).detach()
            losses.append(float(loss_sum))

    mismatched_indices = [index for index, loss in zip(indices, losses, strict=True) if loss != recorded_losses[index]]
    if not mismatched_indices:
        log(f"the recomputed losses of {len(indices)} micro-batches match the recorded losses bitwise")
        return

    recorded_sum = math.fsum(recorded_losses[index] for index in indices)
    recomputed_sum = math.fsum(losses)
    problem = (
        f"the loss over {len(indices)} micro-batches of update {update.number} is {recomputed_sum:.9g}, but "
        f"{recorded_sum:.9g} was recorded (first difference: micro-batch {mismatched_indices[0]})"
    )
    if not abs(recomputed_sum - recorded_sum) <= MAX_DRIFT * abs(recorded_sum):
        raise CheckpointError(
            f"{problem}. The weights, data or model have changed. Resume from an older checkpoint, or set "
            "trainer.rechecked_micro_batches=0 to skip this check."
        )
    log(
        f"warning: {problem}. The difference is small enough to come from rounding on another machine, thread count "
        "or library version. The run resumes, but not bit-exactly."
    )
