"""Resume a run from its latest valid checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from llama_c4.checkpoint.components import Parts
from llama_c4.checkpoint.format import KIND_ORDINARY, DamagedState, State, read_index, read_state
from llama_c4.checkpoint.header import ExtensionRule, Position, StateHeader, check_header, machine_differences
from llama_c4.checkpoint.paths import RESCUE_FOLDER, state_files
from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.atomic_io import set_aside


@dataclass(frozen=True, kw_only=True)
class LoadedCheckpoint:
    """The checkpoint that a run resumed from.

    Attributes:
        machine_changes: The machine settings that differ from the checkpoint's, as "key: saved → current".
        is_extended: True if the budget has grown.
    """

    path: Path
    position: Position
    machine_changes: tuple[str, ...]
    is_extended: bool


class SavedStates:
    """Finds, validates and loads the checkpoints in a run folder.

    Attributes:
        loaded: The checkpoint that was loaded, or None for a new run.
    """

    def __init__(
        self,
        run_dir: Path,
        *,
        header: StateHeader,
        parts: Parts,
        message: Callable[[str], None],
        kind: str = KIND_ORDINARY,
        cache_ancestors: Collection[str] = (),
        extend: bool = False,
        refuse_extension: ExtensionRule | None = None,
    ) -> None:
        """Set up the loader without reading any file.

        Args:
            message: Reports skipped corrupt checkpoints and the checkpoint that is loaded.
            kind: The expected checkpoint kind, `ordinary` or `packed`.
            cache_ancestors: Identities of the caches that this run's cache was extended from.
            extend: Allow resuming with a larger budget.
            refuse_extension: Returns the reason why a checkpoint cannot be extended, or None. Required with `extend`.
        """
        if extend and refuse_extension is None:
            raise ValueError("extend requires extension_rule")
        self.loaded: LoadedCheckpoint | None = None
        self._corrupt: dict[Path, str] = {}
        self._dir, self._header, self._components, self._log, self._kind = run_dir, header, parts, message, kind
        self._cache_ancestors, self._extend, self._extension_rule = cache_ancestors, extend, refuse_extension

    def load_newest(self) -> bool:
        """Load the latest valid checkpoint.

        Corrupt checkpoints are skipped with a message. A checkpoint with a different recipe, cache, loader, precision
        or format
        version is an error instead, because it means that the folder belongs to another run.

        Returns:
            False if the folder has no checkpoint.
        Raises:
            CheckpointError: The latest checkpoint does not match this run, or all checkpoints are corrupt.
        """
        if any(self._try_load(path, checkpoint) for path, checkpoint in self._iter_latest_first()):
            return True
        if self._corrupt:
            listed = "".join(f"\n  {error}" for error in self._corrupt.values())
            raise CheckpointError(
                f"{self._dir}: all checkpoints are corrupt:{listed}\n"
                "Move them away to train from scratch, or choose another run.name."
            )
        return False

    def load_at(self, position: Position) -> bool:
        """Load the checkpoint at exactly this position, for runs that resume together as a pack.

        Returns:
            False if there is no valid checkpoint at the position. Corrupt checkpoints are skipped with a message.
        Raises:
            CheckpointError: The checkpoint does not match this run.
        """
        return any(
            Position.from_json(checkpoint.progress, file=str(path)) == position and self._try_load(path, checkpoint)
            for path, checkpoint in self._iter_latest_first()
        )

    def drop_further(self) -> None:
        """Remove the recovery checkpoints that are later than the loaded checkpoint.

        Call this before truncating the records, without which those checkpoints cannot be resumed. A pack may resume
        from
        before one run's latest checkpoint. That checkpoint would count as one of the two that are kept, and the run
        would load
        it when resumed outside the pack.
        """
        if self.loaded is None:
            return
        for position, path in positions(self._dir).items():
            if position > self.loaded.position and path.parent.name == RESCUE_FOLDER:
                path.unlink()

    def _iter_latest_first(self) -> Iterator[tuple[Path, State]]:
        """Yield the checkpoints with a readable index, latest first, and skip the others."""
        candidates: list[tuple[Position, Path, State]] = []
        for path in state_files(self._dir):
            if path in self._corrupt:
                continue
            try:
                checkpoint = read_index(path)
            except DamagedState as error:
                self._skip_corrupt(path, error)
                continue
            candidates.append((Position.from_json(checkpoint.progress, file=str(path)), path, checkpoint))
        for _, path, checkpoint in sorted(candidates, key=lambda entry: entry[0], reverse=True):
            yield path, checkpoint

    def _skip_corrupt(self, path: Path, error: DamagedState) -> None:
        self._corrupt[path] = str(error)
        self._log(f"{error}; skipping this file")

    def _try_load(self, path: Path, checkpoint: State) -> bool:
        """Load a checkpoint, and return False if it is corrupt.

        Corrupt checkpoints are moved aside only after another checkpoint has loaded. Otherwise, repeating the command
        would find
        no checkpoint, train from scratch and truncate the records.
        """
        try:
            self._load(path, checkpoint)
        except DamagedState as error:
            self._skip_corrupt(path, error)
            return False
        for corrupt_path in self._corrupt:
            if corrupt_path.parent.name == RESCUE_FOLDER and corrupt_path.exists():
                # It must neither count as one of the two latest nor block a new checkpoint at the same position.
                set_aside(corrupt_path, label="damaged")
        return True

    def _load(self, path: Path, checkpoint: State) -> None:
        header = StateHeader.from_json(checkpoint.header, file=str(path))
        position = Position.from_json(checkpoint.progress, file=str(path))
        is_extended = self._check(path, checkpoint, header, position)
        self._components.restore(path, read_state(path))
        self.loaded = LoadedCheckpoint(
            path=path,
            position=position,
            machine_changes=tuple(machine_differences(header, self._header)),
            is_extended=is_extended,
        )
        self._log(f"resuming from {path} ({position})")

    def _check(self, path: Path, checkpoint: State, header: StateHeader, position: Position) -> bool:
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
            refuse_extension=(lambda: None) if rule is None else (lambda: rule(header, position)),
        )


def positions(run_dir: Path) -> dict[Position, Path]:
    """Map the position of each checkpoint in a run folder to its file, skipping files with a corrupt index."""
    paths = {}
    for path in state_files(run_dir):
        with suppress(DamagedState):
            paths[Position.from_json(read_index(path).progress, file=str(path))] = path
    return paths
