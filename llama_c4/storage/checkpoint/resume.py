"""Find the latest valid checkpoint of a run, and resume from it."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import NamedTuple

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

_RESTART_HINT = "Move them away to train from scratch, or choose another run.name."


class IndexedCheckpoint(NamedTuple):
    """A checkpoint file whose metadata is readable. Its tensors have not been read or verified."""

    position: Position
    path: Path
    metadata: Checkpoint


class CheckpointSearch:
    """Iterates over a run's checkpoints, latest first, and skips those that are known to be corrupt.

    Attributes:
        errors: Path → error message of each corrupt checkpoint found so far.
    """

    def __init__(self, run_dir: Path, log: Callable[[str], None] = lambda message: None) -> None:
        self.errors: dict[Path, str] = {}
        self._dir = run_dir
        self._log = log

    def __iter__(self) -> Iterator[IndexedCheckpoint]:
        checkpoints = []
        for path in list_checkpoints(self._dir):
            if path not in self.errors:
                with self.skip_if_corrupt(path):
                    index = read_index(path)
                    position = Position.from_json(index.progress, file=str(path))
                    checkpoints.append(IndexedCheckpoint(position, path, index))
        return iter(sorted(checkpoints, key=lambda checkpoint: checkpoint.position, reverse=True))

    @contextmanager
    def skip_if_corrupt(self, path: Path) -> Iterator[None]:
        """Record and log a CorruptCheckpointError of the enclosed code, instead of raising it."""
        try:
            yield
        except CorruptCheckpointError as error:
            self.errors[path] = str(error)
            self._log(f"warning: {error}; skipping this file")

    def describe_failure(self) -> str:
        """Report that all checkpoints are corrupt, with one line for each."""
        listed = "".join(f"\n  {error}" for error in self.errors.values())
        return f"{self._dir}: all checkpoints are corrupt:{listed}"


@dataclass(frozen=True, kw_only=True)
class LoadedCheckpoint:
    """The checkpoint that a run resumed from.

    Attributes:
        config: The config that it was saved with, as YAML.
        machine_changes: The hardware and speed settings that differ from the checkpoint's, as "key: saved → current".
        is_extended: True if the run resumes with a larger token budget.
    """

    path: Path
    position: Position
    config: str
    machine_changes: tuple[str, ...]
    is_extended: bool


@dataclass(eq=False)
class CheckpointLoader:
    """Finds, validates and loads the checkpoints in a run folder.

    Attributes:
        loaded: The checkpoint that was loaded, or None for a new run.

    Args:
        header: The header that this run writes, which a checkpoint's header must match.
        components: The components whose state is restored.
        log: Reports skipped corrupt checkpoints and the checkpoint that is loaded.
        kind: The expected checkpoint kind: `ordinary` (one model) or `packed` (decentralized training).
        cache_ancestors: Hashes of the smaller token caches that this run's token cache was extended from.
        extend: Allow resuming with a larger token budget.
        extension_rule: Returns the reason why a checkpoint cannot be extended, or None. Required with `extend`.
    """

    run_dir: Path
    _: KW_ONLY
    header: CheckpointHeader
    components: Components
    log: Callable[[str], None]
    kind: str = KIND_ORDINARY
    cache_ancestors: Collection[str] = ()
    extend: bool = False
    extension_rule: ExtensionRule | None = None

    def __post_init__(self) -> None:
        """Set up the loader without reading any file."""
        if self.extend and self.extension_rule is None:
            raise ValueError("extend requires extension_rule")
        self.loaded: LoadedCheckpoint | None = None
        self._search = CheckpointSearch(self.run_dir, self.log)

    def load_latest(self) -> bool:
        """Load the latest valid checkpoint.

        Corrupt checkpoints are skipped with a warning. If a checkpoint has a different recipe, cache, loader, precision
        or format version, raise an error instead: the folder belongs to another run.

        Returns:
            False if the folder has no checkpoint.
        Raises:
            CheckpointError: The latest checkpoint does not match this run, or all checkpoints are corrupt.
        """
        for checkpoint in self._search:
            if self._try_load(checkpoint):
                return True
        if self._search.errors:
            raise CheckpointError(f"{self._search.describe_failure()}\n{_RESTART_HINT}")
        return False

    def load_at(self, position: Position) -> bool:
        """Load the checkpoint at exactly this position, for the runs of a pack.

        Returns:
            False if there is no valid checkpoint at the position. Corrupt checkpoints are skipped with a warning.
        Raises:
            CheckpointError: The checkpoint does not match this run.
        """
        return any(self._try_load(checkpoint) for checkpoint in self._search if checkpoint.position == position)

    def remove_later_checkpoints(self) -> None:
        """Remove the recovery checkpoints that are later than the loaded checkpoint.

        Such checkpoints exist if this run trains in a pack with other runs, and the pack resumes from a position before
        this run's latest checkpoint. If they stayed, they would count toward the two recovery checkpoints that are
        kept, and the run would load them when resumed outside the pack.

        Call this before truncating the metric records, because a checkpoint without its records would leave a gap.
        """
        if self.loaded is None:
            return
        for position, path in index_checkpoints(self.run_dir).items():
            if position > self.loaded.position and path.parent.name == RECOVERY_FOLDER:
                path.unlink()

    def _try_load(self, checkpoint: IndexedCheckpoint) -> bool:
        """Load a checkpoint, and return False if it is corrupt.

        Corrupt recovery checkpoints are renamed only after another checkpoint has loaded. Otherwise, repeating the
        command would find no checkpoint, train from scratch and truncate the records.
        """
        with self._search.skip_if_corrupt(checkpoint.path):
            self._load(*checkpoint)
        if checkpoint.path in self._search.errors:
            return False
        for corrupt_path in self._search.errors:
            if corrupt_path.parent.name == RECOVERY_FOLDER and corrupt_path.exists():
                # The file must not count as one of the two checkpoints kept, or block a new one at its position.
                move_aside(corrupt_path, label="damaged")
        return True

    def _load(self, position: Position, path: Path, index: Checkpoint) -> None:
        header = CheckpointHeader.from_json(index.header, file=str(path))
        rule = self.extension_rule
        if index.kind != self.kind:
            raise CheckpointError(f"{path}: checkpoint has kind {index.kind}, but this run needs kind {self.kind}")
        is_extended = check_header(
            header,
            self.header,
            file=str(path),
            cache_ancestors=self.cache_ancestors,
            extend=self.extend,
            find_extension_error=lambda: None if rule is None else rule(header, position),
        )
        self.components.restore(path, read_checkpoint(path))
        self.loaded = LoadedCheckpoint(
            path=path,
            position=position,
            config=header.config,
            machine_changes=tuple(list_machine_changes(header, self.header)),
            is_extended=is_extended,
        )
        self.log(f"resuming from {path} ({position})")


def read_latest_header(run_dir: Path) -> tuple[Path, CheckpointHeader, Position]:
    """Read the metadata of a run's latest checkpoint, without its tensors. Raises CheckpointError if all is corrupt."""
    search = CheckpointSearch(run_dir)
    checkpoints = list(search)
    if not checkpoints:
        raise CheckpointError(f"{search.describe_failure()}\n{_RESTART_HINT}")
    position, path, index = checkpoints[0]
    return path, CheckpointHeader.from_json(index.header, file=str(path)), position


def index_checkpoints(run_dir: Path) -> dict[Position, Path]:
    """Map the position of each checkpoint with intact metadata to its file, preferring a recovery checkpoint."""
    return {position: path for position, path, _ in CheckpointSearch(run_dir)}
