"""When and where states are saved.

What lies in a run folder, and what it is for:

    final.pt                        the end of the run; policies final, interval and explicit
    checkpoints/epoch-0004/         an export (see exports.py); policies interval and explicit
    rescue/update-…-sequence-….pt   rolling states of an unfinished run, the last two; any policy

A state is complete once it has its name, and then it is never changed. Rolling states that fall due are written in the
background; whatever ends a run or is kept is written while it waits.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from llama_c4.checkpoint.async_writer import BackgroundWriter
from llama_c4.checkpoint.components import Parts
from llama_c4.checkpoint.epoch_checkpoint import verify_export, write_export
from llama_c4.checkpoint.epoch_policy import export_epochs
from llama_c4.checkpoint.format import KIND_ORDINARY, verify_state, write_state
from llama_c4.checkpoint.header import Position, StateHeader
from llama_c4.checkpoint.paths import (
    FINAL_FILE,
    RESCUE_FOLDER,
    WEIGHTS_FILE,
    export_folder,
    rescue_files,
    rescue_path,
)
from llama_c4.checkpoint.resume import positions
from llama_c4.config.errors import CheckpointError, DivergedError, TrainingError
from llama_c4.config.schema import TrainingConfig
from llama_c4.runtime.atomic_io import make_folder, set_aside, write_failure
from llama_c4.training_plan import Progress, Update


class CheckpointStore:
    """Decides when the states of a run are due, and writes them."""

    def __init__(
        self,
        run_dir: Path,
        *,
        training: TrainingConfig,
        num_epochs: int,
        header: StateHeader,
        parts: Parts,
        weights: Callable[[], Mapping[str, Tensor]],
        message: Callable[[str], None],
        kind: str = KIND_ORDINARY,
        worker_weights: Callable[[], Mapping[int, Mapping[str, Tensor]]] = dict,
        saving: Callable[[], AbstractContextManager[object]] = nullcontext,
        agree: Callable[[bool], bool] = bool,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """
        Args:
            weights: Gives the weights of one ordinary model, for exports.
            kind: Of the states: `ordinary`, or `packed`.
            worker_weights: Gives the weights of every packed worker, for exports.
            saving: Context in which training waits for a save, so that its time can be told from training.
            agree: Tells the other ranks whether a rolling state is due, since all have a part of it.
        Raises:
            ConfigError: An epoch to export does not exist.
        """
        self._dir = run_dir
        self._training = training
        self._export_epochs = export_epochs(training, num_epochs=num_epochs)
        self._header, self._parts = header, parts
        self._weights, self._worker_weights, self._kind = weights, worker_weights, kind
        self._message = message
        self._saving, self._agree = saving, agree
        self._clock = clock
        self._saved_at = clock()
        self._background = BackgroundWriter()
        self._has_told_memory = False

    def save_if_due(self, progress: Progress, update: Update) -> None:
        """After an update and its probes: export the epoch that it ends, if the policy wants it."""
        if update.ends_epoch and update.epoch in self._export_epochs:
            self._save_export(progress, export_folder(self._dir, update.epoch))

    def rescue_if_due(self, progress: Progress) -> None:
        """Between any two micro-steps: save a rolling state if `training.rescue.every_minutes` have passed."""
        self.raise_failure()
        if self._agree(self.is_rescue_due):
            self.begin_rescue(progress)

    @property
    def is_rescue_due(self) -> bool:
        """Whether the last state is as old as `training.rescue.every_minutes` says."""
        minutes = self._training.rescue.every_minutes
        return minutes is not None and self._clock() - self._saved_at >= 60 * minutes

    def begin_rescue(self, progress: Progress) -> None:
        """Copy a rolling state, and write it while training goes on; where memory is short, write it now.

        Raises:
            TrainingError: As `rescue_if_due`.
        """
        write = partial(self._write_rolling, _position(progress))
        with self._alone():
            parts = self._parts.collect()
            if not self._background.start(parts, write):
                if not self._has_told_memory:
                    self._message("too little memory to copy states: training waits while rolling ones are written")
                self._has_told_memory = True
                write(parts)
        self._saved_at = self._clock()

    def rescue(self, progress: Progress) -> Path:
        """Save a rolling state now; the one before stays, older ones go.

        Returns:
            The file.
        """
        with self._whatever_came_before():
            path = self._write_rolling(_position(progress), self._parts.collect())
        self._saved_at = self._clock()
        return path

    def _write_rolling(self, position: Position, parts: Mapping[str, Any]) -> Path:
        path = rescue_path(self._dir, position)
        # A state at this very position is replaced: the probes may have measured since.
        self._write_state(path, position, parts)
        others = [other for other in rescue_files(self._dir) if other != path]
        for outdated in others[:-1]:
            outdated.unlink(missing_ok=True)
        return path

    def settle(self) -> None:
        """Wait until the state that is being written has its name."""
        with self._alone():
            pass

    def raise_failure(self) -> None:
        """Raise the TrainingError of a state that could not be written since; does not wait."""
        self._background.raise_failure()

    def close(self) -> None:
        """The run ends, for whatever reason: let the state that is being written get its name, or say why not."""
        try:
            self._background.wait()
        except TrainingError as error:
            self._message(str(error))

    def save_final(self, progress: Progress) -> None:
        """After the last update: write final.pt, unless the policy is none.

        The final.pt of a shorter budget stays, as `final-update-NNNNNNNN.pt`.
        """
        path, position = self._dir / FINAL_FILE, _position(progress)
        with self._whatever_came_before():
            if self._training.checkpoint_policy != "none" and self._make_way(path, position):
                self._write_state(path, position, self._parts.collect())

    def finish(self) -> None:
        """The run has its result: remove the rolling states."""
        shutil.rmtree(self._dir / RESCUE_FOLDER, ignore_errors=True)

    def weights_of(self, epoch: int) -> str | None:
        """The file, relative to the run folder, for the weights at the end of an epoch; None if they are not kept."""
        if epoch not in self._export_epochs:
            return None
        return str((export_folder(self._dir, epoch) / WEIGHTS_FILE).relative_to(self._dir))

    @contextmanager
    def _alone(self) -> Iterator[None]:
        """Training waits, and no other state is being written. Raises the error of the one that was."""
        with self._saving():
            self._background.wait()
            yield

    @contextmanager
    def _whatever_came_before(self) -> Iterator[None]:
        """As `_alone`, but the error is told: the state that follows is further, and there may be space for it."""
        with self._saving():
            self.close()
            yield

    def _write_state(self, path: Path, position: Position, parts: Mapping[str, Any]) -> None:
        with self._naming_intact_state(path):
            make_folder(path.parent)
            write_state(path, parts, header=self._header.to_json(), progress=_counts(position), kind=self._kind)

    def _save_export(self, progress: Progress, folder: Path) -> None:
        position = _position(progress)
        with self._whatever_came_before(), self._naming_intact_state(folder):
            make_folder(folder.parent)
            if self._make_way(folder, position):
                write_export(
                    folder,
                    self._parts.collect(),
                    weights=self._weights(),
                    config=self._header.config,
                    header=self._header.to_json(),
                    progress=_counts(position),
                    kind=self._kind,
                    workers=self._worker_weights(),
                )
        self._saved_at = self._clock()

    def _make_way(self, path: Path, position: Position) -> bool:
        """Whether `path` is to be written: not if this very state is there. What else is there is set aside."""
        if not path.exists():
            return True
        try:
            state = verify_export(path) if path.is_dir() else verify_state(path)
        except CheckpointError as error:
            moved = set_aside(path, label="damaged")
            self._message(f"{error}; set aside as {moved.name}")
            return True
        there = Position.from_json(state.progress, file=str(path))
        if there == position:
            return False
        kept = path.with_name(f"{path.stem}-update-{there.update:08d}{path.suffix}")
        moved = set_aside(path, label="shorter") if kept.exists() or path.is_dir() else path.rename(kept)
        self._message(f"{path.name} of {there} stays as {moved.name}")
        return True

    @contextmanager
    def _naming_intact_state(self, path: Path) -> Iterator[None]:
        """Adds to the error of a failed save which older state is intact."""
        try:
            yield
        except DivergedError:  # found only now, and no matter of the file
            raise
        except (TrainingError, OSError) as error:
            reason = write_failure(path, error, needed_bytes=0) if isinstance(error, OSError) else str(error)
            intact = "there is no older state"
            if there := positions(self._dir):
                newest = max(there)
                intact = f"the newest intact state is {there[newest]} ({newest})"
            raise TrainingError(f"{reason}; {intact}; free some space and give the same command again") from error


def _position(progress: Progress) -> Position:
    return Position(update=progress.update, sequences=progress.sequences, micro_step=progress.micro_step)


def _counts(position: Position) -> dict[str, int]:
    return {"update": position.update, "micro_step": position.micro_step, "sequences": position.sequences}
