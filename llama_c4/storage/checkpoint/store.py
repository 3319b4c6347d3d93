"""Decide when checkpoints are due, and write them to the run folder.

    final.pt                        the final checkpoint, unless `training.checkpoint_policy` is `none`
    ema/model.safetensors           the final EMA of the weights, if the run has one and keeps final.pt
    checkpoints/epoch-0004/         an epoch checkpoint (epoch_checkpoint.py), if the policy is `interval` or `explicit`
    rescue/update-…-sequence-….pt   the two latest recovery checkpoints of an unfinished run, under every policy

Recovery checkpoints are saved on a timer and when the run is stopped, so that it can resume. Checkpoints are written
atomically and never modified. Periodic recovery checkpoints are copied to host memory and written in a background
thread. All other checkpoints, including the recovery checkpoint of a stopping run, are written synchronously.
"""

import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent import futures
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import KW_ONLY, asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError, DivergedError, RankError, TrainingError
from llama_c4.config.schema import TrainingConfig
from llama_c4.runtime.atomic_io import atomic_write_files, describe_write_error, make_folder, move_aside
from llama_c4.runtime.file_lookup import exists, is_dir
from llama_c4.runtime.hardware.memory import read_free_memory
from llama_c4.storage.checkpoint.components import Components
from llama_c4.storage.checkpoint.epoch_checkpoint import to_safetensors, verify_epoch_checkpoint, write_epoch_checkpoint
from llama_c4.storage.checkpoint.format import (
    KIND_ORDINARY,
    count_tensor_bytes,
    to_plain,
    verify_checkpoint,
    write_checkpoint,
)
from llama_c4.storage.checkpoint.header import CheckpointHeader, Position
from llama_c4.storage.checkpoint.paths import (
    EMA_FOLDER,
    FINAL_FILE,
    RECOVERY_FOLDER,
    WEIGHTS_FILE,
    get_epoch_folder,
    get_recovery_path,
    list_recovery_checkpoints,
)
from llama_c4.storage.checkpoint.resume import index_checkpoints
from llama_c4.training_plan import Progress, Update, select_checkpoint_epochs


@dataclass(eq=False)
class CheckpointStore:
    """Saves a run's recovery, epoch and final checkpoints.

    Args:
        header: The metadata that identifies the run in each checkpoint.
        components: The components whose state is saved.
        weights: Returns the state dict of a single model, for epoch checkpoints.
        log: Reports warnings and renamed files.
        kind: `ordinary` for a single model, `packed` for decentralized training.
        worker_weights: Returns each worker's state dict in decentralized training, for epoch checkpoints.
        saving: Returns a context manager that is entered while training blocks on a save, so that this time is not
            counted as training time.
        on_update: Called after every update and its evaluations, to save further checkpoints.
        validates_at_end: True if the final validation follows `save_final`.
        clock: Returns the time in seconds, for the recovery timer.
    Raises:
        ConfigError: A requested checkpoint epoch does not exist.
    """

    run_dir: Path
    _: KW_ONLY
    training: TrainingConfig
    num_epochs: int
    header: CheckpointHeader
    components: Components
    weights: Callable[[], Mapping[str, Tensor]]
    log: Callable[[str], None]
    kind: str = KIND_ORDINARY
    worker_weights: Callable[[], Mapping[int, Mapping[str, Tensor]]] = dict
    saving: Callable[[], AbstractContextManager[object]] = nullcontext
    on_update: Callable[[Progress], None] = lambda progress: None
    validates_at_end: bool = False
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        """Set up the store and start the recovery timer."""
        self._checkpoint_epochs = select_checkpoint_epochs(self.training, num_epochs=self.num_epochs)
        self._saved_at = self.clock()
        self._writer = AsyncWriter()
        self._has_logged_low_memory = False

    def save_if_due(self, progress: Progress, update: Update) -> None:
        """Save an epoch checkpoint if this update ends a selected epoch. Call this after the evaluations."""
        self.on_update(progress)
        if update.ends_epoch and update.epoch in self._checkpoint_epochs:
            self._save_epoch(progress, get_epoch_folder(self.run_dir, update.epoch))

    def save_recovery_if_due(self, progress: Progress) -> None:
        """Save a recovery checkpoint if `training.rescue.every_minutes` have passed. Safe between micro-batches."""
        self.raise_if_failed()
        if self.is_recovery_due:
            self.save_recovery_async(progress)

    @property
    def is_recovery_due(self) -> bool:
        """True if `training.rescue.every_minutes` have passed since the last checkpoint."""
        minutes = self.training.rescue.every_minutes
        return minutes is not None and self.clock() - self._saved_at >= 60 * minutes

    def save_recovery_async(self, progress: Progress) -> None:
        """Save a recovery checkpoint asynchronously, or synchronously if there is too little memory for a copy.

        Raises:
            TrainingError: The previous asynchronous write or a synchronous write failed.
        """
        write = partial(self._write_recovery, _to_position(progress))
        with self._blocking_save():
            state_dicts = self.components.collect()
            if not self._writer.start(state_dicts, write):
                if not self._has_logged_low_memory:
                    self.log(
                        "warning: not enough memory for asynchronous checkpointing; "
                        "recovery checkpoints will block training"
                    )
                self._has_logged_low_memory = True
                write(state_dicts)
        self._saved_at = self.clock()

    def save_recovery(self, progress: Progress) -> Path:
        """Save a recovery checkpoint synchronously and return its path. Only the two latest are kept."""
        with self._blocking_save_logging_errors():
            path = self._write_recovery(_to_position(progress), self.components.collect())
        self._saved_at = self.clock()
        return path

    def save_start(self, progress: Progress, observer_states: Mapping[str, Any]) -> Path:
        """Save a recovery checkpoint before the observers have started, with the given states in place of theirs."""
        with self._blocking_save():
            state_dicts = self.components.collect(observers=False) | dict(observer_states)
            return self._write_recovery(_to_position(progress), state_dicts)

    def _write_recovery(self, position: Position, state_dicts: Mapping[str, Any]) -> Path:
        path = get_recovery_path(self.run_dir, position)
        # Replace any checkpoint at the same position, because evaluations may have run since it was saved.
        self._write_file(path, position, state_dicts)
        others = [other for other in list_recovery_checkpoints(self.run_dir) if other != path]
        for outdated in others[:-1]:
            outdated.unlink(missing_ok=True)
        return path

    def wait(self) -> None:
        """Wait for the pending asynchronous write."""
        with self._blocking_save():
            pass

    def raise_if_failed(self) -> None:
        """Re-raise the TrainingError of a failed asynchronous write, without blocking."""
        self._writer.raise_if_failed()

    def close(self) -> None:
        """Wait for the pending asynchronous write, and log its error instead of raising it."""
        try:
            self._writer.wait()
        except TrainingError as error:
            self.log(f"warning: {error}")

    def save_final(self, progress: Progress) -> None:
        """Write final.pt after the last update, unless the policy is `none`.

        If the run was extended to more tokens, its previous final.pt is kept as `final-update-NNNNNNNN.pt`.

        Without final.pt, a recovery checkpoint keeps the weights that the saved sums of the final validation belong to.
        It cannot wait until it is due, because the model may then hold other weights, such as the EMA.
        """
        has_periodic_saves = self.training.rescue.every_minutes is not None
        if self.training.checkpoint_policy == "none" and self.validates_at_end and has_periodic_saves:
            self.save_recovery(progress)
        path = self.run_dir / FINAL_FILE
        position = _to_position(progress)
        with self._blocking_save_logging_errors():
            if self.training.checkpoint_policy != "none" and self._clear_path(path, position):
                self._write_file(path, position, self.components.collect())

    def save_ema(self, weights: Mapping[str, Tensor]) -> None:
        """Write the final EMA as a weights-only model, whose evaluations are never stored among the run's results."""
        if self.training.checkpoint_policy != "none":
            path = self.run_dir / EMA_FOLDER / WEIGHTS_FILE
            with self.saving(), self._explain_save_errors(path):
                make_folder(path.parent)
                atomic_write_files({path: to_safetensors(weights)})

    def finish(self) -> None:
        """Remove the recovery checkpoints and the partial validation sums once the run has its result."""
        shutil.rmtree(self.run_dir / RECOVERY_FOLDER, ignore_errors=True)

    def get_weights_path(self, epoch: int) -> str | None:
        """Return the path of an epoch's weights relative to the run folder, or None if that epoch is not saved."""
        if epoch not in self._checkpoint_epochs:
            return None
        path = get_epoch_folder(self.run_dir, epoch) / WEIGHTS_FILE
        return str(path.relative_to(self.run_dir))

    @contextmanager
    def _blocking_save(self) -> Iterator[None]:
        """Enter the `saving` context and wait for the pending asynchronous write, re-raising its error."""
        with self.saving():
            self._writer.wait()
            yield

    @contextmanager
    def _blocking_save_logging_errors(self) -> Iterator[None]:
        """Like `_blocking_save`, but only log the pending write's error: the next checkpoint may still succeed."""
        with self.saving():
            self.close()
            yield

    def _write_file(self, path: Path, position: Position, state_dicts: Mapping[str, Any]) -> None:
        with self._explain_save_errors(path):
            make_folder(path.parent)
            write_checkpoint(path, state_dicts, header=self.header.to_json(), progress=asdict(position), kind=self.kind)

    def _save_epoch(self, progress: Progress, folder: Path) -> None:
        position = _to_position(progress)
        with self._blocking_save_logging_errors(), self._explain_save_errors(folder):
            make_folder(folder.parent)
            if self._clear_path(folder, position):
                write_epoch_checkpoint(
                    folder,
                    self.components.collect(),
                    weights=self.weights(),
                    config=self.header.config,
                    header=self.header.to_json(),
                    progress=asdict(position),
                    kind=self.kind,
                    workers=self.worker_weights(),
                )
        self._saved_at = self.clock()

    def _clear_path(self, path: Path, position: Position) -> bool:
        """Move an existing file or folder at `path` aside. Return False if it already holds this checkpoint."""
        if not exists(path):
            return True
        try:
            checkpoint = verify_epoch_checkpoint(path) if is_dir(path) else verify_checkpoint(path)
        except CheckpointError as error:
            moved = move_aside(path, label="damaged")
            self.log(f"warning: {error}; moved to {moved.name}")
            return True
        saved = Position.from_json(checkpoint.progress, file=str(path))
        if saved == position:
            return False
        renamed = path.with_name(f"{path.stem}-update-{saved.update:08d}{path.suffix}")
        if exists(renamed) or is_dir(path):
            moved = move_aside(path, label="shorter")  # the checkpoint is from before the run was extended
        else:
            moved = path.rename(renamed)
        self.log(f"keeping {path.name} from {saved} as {moved.name}")
        return True

    @contextmanager
    def _explain_save_errors(self, path: Path) -> Iterator[None]:
        """Extend the error message of a failed save with the path of the latest intact checkpoint."""
        try:
            yield
        except DivergedError, RankError:  # detected while collecting the state; not a write error
            raise
        except (TrainingError, OSError) as error:
            reason = describe_write_error(path, error, needed_bytes=0) if isinstance(error, OSError) else str(error)
            fallback = "there is no older checkpoint"
            if checkpoints := index_checkpoints(self.run_dir):
                latest = max(checkpoints)
                fallback = f"the latest intact checkpoint is {checkpoints[latest]} ({latest})"
            raise TrainingError(f"{reason}; {fallback}; free some space and run the same command again") from error


def _to_position(progress: Progress) -> Position:
    return Position(update=progress.update, sequences=progress.sequences, micro_step=progress.micro_step)


class AsyncWriter:
    """Writes one checkpoint at a time in the background, from a private copy of the state.

    Training blocks only for the copy and for a previous write that is still running. The saved checkpoint therefore
    never lags by more than the save interval, and a slow disk shows up as a stall instead of a growing backlog. On a
    GPU the copy could overlap with the next micro-steps, but that would save only milliseconds per checkpoint.
    """

    def __init__(self) -> None:
        self._staging = _StagingBuffers()
        self._pending: futures.Future[object] | None = None

    def start(self, state_dicts: Mapping[str, Any], write: Callable[[Mapping[str, Any]], object]) -> bool:
        """Copy the state and start writing the copy in the background. Call `wait` first.

        Args:
            state_dicts: Component name → state dict. The tensors may be modified as soon as this returns.
            write: Writes the copy to disk. It is called in the background thread.
        Returns:
            False, without starting a write, if the copy would take more than half of the free memory.
        """
        assert self._pending is None, "a write is still reading the staging buffers"
        if not self._staging.fits(state_dicts):
            return False
        executor = futures.ThreadPoolExecutor(1, thread_name_prefix="state")
        self._pending = executor.submit(write, self._staging.stage(state_dicts))
        executor.shutdown(wait=False)  # the thread exits after the write
        return True

    def wait(self) -> None:
        """Wait for the pending write and re-raise its error, if any."""
        pending = self._pending
        if pending is not None:
            futures.wait([pending])  # if this is interrupted, the write stays pending for the next call
            self._pending = None
            pending.result()

    def raise_if_failed(self) -> None:
        """Re-raise the error of a completed write, without blocking."""
        if self._pending is not None and self._pending.done():
            self.wait()


class _StagingBuffers:
    """Host buffers that are reused across checkpoints. Buffers for GPU tensors are pinned, for much faster copies."""

    def __init__(self) -> None:
        self._buffers: dict[tuple[torch.Size, torch.dtype, bool], list[Tensor]] = defaultdict(list)

    def fits(self, state_dicts: Mapping[str, Any]) -> bool:
        """Check that the buffers still to be allocated would take at most half of the free memory."""
        free_bytes = read_free_memory()
        if free_bytes is None:
            return True
        missing_bytes = count_tensor_bytes(state_dicts) - count_tensor_bytes(self._buffers)
        return 2 * missing_bytes <= free_bytes

    def stage(self, state_dicts: Mapping[str, Any]) -> dict[str, Any]:
        """Copy all tensors into the buffers, overwriting the previous checkpoint's copy."""
        reusable = self._buffers
        self._buffers = defaultdict(list)

        def copy(tensor: Tensor) -> Tensor:
            key = (tensor.shape, tensor.dtype, tensor.is_cuda)
            if reusable[key]:
                buffer = reusable[key].pop()
            else:
                buffer = torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=tensor.is_cuda)
            self._buffers[key].append(buffer)
            return buffer.copy_(tensor.detach(), non_blocking=True)

        copies = {name: to_plain(state_dict, key_path=name, convert=copy) for name, state_dict in state_dicts.items()}
        if torch.cuda.is_initialized():
            torch.cuda.current_stream().synchronize()  # the copies are non-blocking
        return copies
