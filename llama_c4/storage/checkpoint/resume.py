"""Resume a run from its latest valid checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.atomic_io import move_aside
from llama_c4.storage.checkpoint.components import Components
from llama_c4.storage.checkpoint.format import (
    KIND_ORDINARY,
    Checkpoint,
    CorruptCheckpointError,
    read_checkpoint,
    read_index,
)
from llama_c4.storage.checkpoint.header import (
    CheckpointHeader,
    ExtensionRule,
    Position,
    check_header,
    list_machine_changes,
)
from llama_c4.storage.checkpoint.paths import RECOVERY_FOLDER, list_checkpoints


@dataclass(frozen=True, kw_only=True)
class LoadedCheckpoint:
    """The checkpoint that a run resumed from.

    Attributes:
        machine_changes: The hardware and speed settings that differ from the checkpoint's, as "key: saved → current".
        is_extended: True if the run resumes with a larger token budget.
    """

    path: Path
    position: Position
    machine_changes: tuple[str, ...]
    is_extended: bool


class CheckpointLoader:
    """Finds, validates and loads the checkpoints in a run folder.

    Attributes:
        loaded: The checkpoint that was loaded, or None for a new run.
    """

    def __init__(
        self,
        run_dir: Path,
        *,
        header: CheckpointHeader,
        components: Components,
        log: Callable[[str], None],
        kind: str = KIND_ORDINARY,
        cache_ancestors: Collection[str] = (),
        extend: bool = False,
        extension_rule: ExtensionRule | None = None,
    ) -> None:
        """Set up the loader without reading any file.

        Args:
            header: The header that this run writes, which a checkpoint's header must match.
            components: The components whose state is restored.
            log: Reports skipped corrupt checkpoints and the checkpoint that is loaded.
            kind: The expected checkpoint kind: `ordinary` (one model) or `packed` (decentralized training).
            cache_ancestors: Hashes of the smaller token caches that this run's token cache was extended from.
            extend: Allow resuming with a larger token budget.
            extension_rule: Returns the reason why a checkpoint cannot be extended, or None. Required with `extend`.
        """
        if extend and extension_rule is None:
            raise ValueError("extend requires extension_rule")
        self.loaded: LoadedCheckpoint | None = None
        self._corrupt: dict[Path, str] = {}
        self._dir, self._header, self._components, self._log, self._kind = run_dir, header, components, log, kind
        self._cache_ancestors, self._extend, self._extension_rule = cache_ancestors, extend, extension_rule

    def load_latest(self) -> bool:
        """Load the latest valid checkpoint.

        Corrupt checkpoints are skipped with a warning. If a checkpoint has a different recipe (the settings that affect
        the result), cache, loader, precision or format version, raise an error instead: the folder belongs to another
        run.

        Returns:
            False if the folder has no checkpoint.
        Raises:
            CheckpointError: The latest checkpoint does not match this run, or all checkpoints are corrupt.
        """
        if any(self._try_load(path, checkpoint) for _, path, checkpoint in self._iter_latest_first()):
            return True
        if self._corrupt:
            raise _build_corruption_error(self._dir, self._corrupt.values())
        return False

    def load_at(self, position: Position) -> bool:
        """Load the checkpoint at exactly this position, for runs that train together in one process (a pack).

        Returns:
            False if there is no valid checkpoint at the position. Corrupt checkpoints are skipped with a warning.
        Raises:
            CheckpointError: The checkpoint does not match this run.
        """
        return any(
            saved == position and self._try_load(path, checkpoint)
            for saved, path, checkpoint in self._iter_latest_first()
        )

    def remove_later_checkpoints(self) -> None:
        """Remove the recovery checkpoints (the periodic, rotated ones) that are later than the loaded checkpoint.

        Such checkpoints exist if this run trains in a pack with other runs, and the pack resumes from a position before
        this run's latest checkpoint. If they stayed, they would count toward the two recovery checkpoints that are
        kept, and the run would load them when resumed outside the pack.

        Call this before truncating the metric records, because a checkpoint cannot be resumed without its records.
        """
        if self.loaded is None:
            return
        for position, path in index_checkpoints(self._dir).items():
            if position > self.loaded.position and path.parent.name == RECOVERY_FOLDER:
                path.unlink()

    def _iter_latest_first(self) -> Iterator[tuple[Position, Path, Checkpoint]]:
        """Yield the checkpoints whose metadata is readable, latest first, and skip the others."""
        for position, path, checkpoint in read_indexes(self._dir, self._skip_corrupt):
            if path not in self._corrupt:
                yield position, path, checkpoint

    def _skip_corrupt(self, path: Path, error: CorruptCheckpointError) -> None:
        if path not in self._corrupt:
            self._corrupt[path] = str(error)
            self._log(f"warning: {error}; skipping this file")

    def _try_load(self, path: Path, checkpoint: Checkpoint) -> bool:
        """Load a checkpoint, and return False if it is corrupt.

        Corrupt recovery checkpoints are renamed only after another checkpoint has loaded. Otherwise, repeating the
        command would find no checkpoint, train from scratch and truncate the records.
        """
        try:
            self._load(path, checkpoint)
        except CorruptCheckpointError as error:
            self._skip_corrupt(path, error)
            return False
        for corrupt_path in self._corrupt:
            if corrupt_path.parent.name == RECOVERY_FOLDER and corrupt_path.exists():
                # The file must not count as one of the two checkpoints kept, or block a new one at its position.
                move_aside(corrupt_path, label="damaged")
        return True

    def _load(self, path: Path, checkpoint: Checkpoint) -> None:
        header = CheckpointHeader.from_json(checkpoint.header, file=str(path))
        position = Position.from_json(checkpoint.progress, file=str(path))
        is_extended = self._check(path, checkpoint, header, position)
        self._components.restore(path, read_checkpoint(path))
        self.loaded = LoadedCheckpoint(
            path=path,
            position=position,
            machine_changes=tuple(list_machine_changes(header, self._header)),
            is_extended=is_extended,
        )
        self._log(f"resuming from {path} ({position})")

    def _check(self, path: Path, checkpoint: Checkpoint, header: CheckpointHeader, position: Position) -> bool:
        if checkpoint.kind != self._kind:
            raise CheckpointError(
                f"{path}: checkpoint has kind {checkpoint.kind}, but this run needs kind {self._kind}"
            )
        rule = self._extension_rule
        return check_header(
            header,
            self._header,
            file=str(path),
            cache_ancestors=self._cache_ancestors,
            extend=self._extend,
            find_extension_error=(lambda: None) if rule is None else (lambda: rule(header, position)),
        )


def read_latest_header(run_dir: Path) -> tuple[Path, CheckpointHeader, Position]:
    """Read the metadata of a run's latest checkpoint, without its tensors. Raises CheckpointError if all is corrupt."""
    errors: list[str] = []
    for position, path, checkpoint in read_indexes(run_dir, lambda path, error: errors.append(str(error))):
        return path, CheckpointHeader.from_json(checkpoint.header, file=str(path)), position
    raise _build_corruption_error(run_dir, errors)


def _build_corruption_error(run_dir: Path, errors: Collection[str]) -> CheckpointError:
    listed = "".join(f"\n  {error}" for error in errors)
    return CheckpointError(
        f"{run_dir}: all checkpoints are corrupt:{listed}\n"
        "Move them away to train from scratch, or choose another run.name."
    )


def read_indexes(
    run_dir: Path, on_corrupt: Callable[[Path, CorruptCheckpointError], None] = lambda path, error: None
) -> list[tuple[Position, Path, Checkpoint]]:
    """Read the metadata of a run's checkpoints, latest first. A corrupt file is skipped and passed to `on_corrupt`."""
    entries = []
    for path in list_checkpoints(run_dir):
        try:
            checkpoint = read_index(path)
            entries.append((Position.from_json(checkpoint.progress, file=str(path)), path, checkpoint))
        except CorruptCheckpointError as error:
            on_corrupt(path, error)
    return sorted(entries, key=lambda entry: entry[0], reverse=True)


def index_checkpoints(run_dir: Path) -> dict[Position, Path]:
    """Map the position of each checkpoint with intact metadata to its file, preferring a recovery checkpoint."""
    return {position: path for position, path, _ in read_indexes(run_dir)}
