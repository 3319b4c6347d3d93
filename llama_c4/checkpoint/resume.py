"""From which state a run continues: the one that is furthest, intact, and its own."""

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
class LoadedState:
    """From what a run continues.

    Attributes:
        machine_changes: Machine settings that are different now, "key: found → expected".
        is_extended: Whether the budget has grown.
    """

    path: Path
    position: Position
    machine_changes: tuple[str, ...]
    is_extended: bool


class SavedStates:
    """The states in a run folder, for the run to continue from.

    Attributes:
        loaded: From what this process continues; None for a fresh start.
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
        """
        Args:
            message: Told what a user should know: a damaged state, the file continued from.
            kind: Of the states: `ordinary`, or `packed`.
            cache_ancestors: Identities of the caches that this run's cache was extended from.
            extend: Whether a larger budget may be continued to.
            refuse_extension: Why a state cannot continue to one, or None; required with `extend`.
        """
        if extend and refuse_extension is None:
            raise ValueError("extend needs refuse_extension")
        self.loaded: LoadedState | None = None
        self._damaged: dict[Path, str] = {}
        self._dir, self._header, self._parts, self._message, self._kind = run_dir, header, parts, message, kind
        self._cache_ancestors, self._extend, self._refuse_extension = cache_ancestors, extend, refuse_extension

    def load_newest(self) -> bool:
        """Continue from the intact state that is furthest.

        A damaged one is passed over with a message. A state of another recipe, cache, loader, precision or version is
        not passed over: it says that this run does not belong here.

        Returns:
            Whether there was a state.
        Raises:
            CheckpointError: The furthest state does not belong to this run, or there are states and none is intact.
        """
        if any(self._is_continued_from(path, state) for path, state in self._furthest_first()):
            return True
        if self._damaged:
            listed = "".join(f"\n  {fault}" for fault in self._damaged.values())
            raise CheckpointError(
                f"{self._dir}: none of its states is intact:{listed}\n"
                f"move them away to start from the beginning, or choose another run.name"
            )
        return False

    def load_at(self, position: Position) -> bool:
        """Continue from the state of this very position, for runs that go on together.

        Returns:
            Whether there was an intact one; a damaged one is passed over with a message.
        Raises:
            CheckpointError: It does not belong to this run.
        """
        return any(
            Position.from_json(state.progress, file=str(path)) == position and self._is_continued_from(path, state)
            for path, state in self._furthest_first()
        )

    def drop_further(self) -> None:
        """Remove rolling states beyond the one loaded; before records are cut, without which none can be continued.

        Runs that go on together may start before the furthest state of one of them. It would take the place of one of
        the two that are kept, and be chosen by this run once it is started alone.
        """
        if self.loaded is None:
            return
        for position, path in positions(self._dir).items():
            if position > self.loaded.position and path.parent.name == RESCUE_FOLDER:
                path.unlink()

    def _furthest_first(self) -> Iterator[tuple[Path, State]]:
        """The states of the folder whose index can be read; the others are passed over."""
        found: list[tuple[Position, Path, State]] = []
        for path in state_files(self._dir):
            if path in self._damaged:
                continue
            try:
                state = read_index(path)
            except DamagedState as error:
                self._pass_over(path, error)
                continue
            found.append((Position.from_json(state.progress, file=str(path)), path, state))
        for _, path, state in sorted(found, key=lambda entry: entry[0], reverse=True):
            yield path, state

    def _pass_over(self, path: Path, error: DamagedState) -> None:
        self._damaged[path] = str(error)
        self._message(f"{error}; looking for an older one")

    def _is_continued_from(self, path: Path, state: State) -> bool:
        """Restore a state; False for a damaged one.

        Damaged ones are set aside only once another is restored: a run without any would start from the beginning when
        its command is given again, and cut its records.
        """
        try:
            self._continue_from(path, state)
        except DamagedState as error:
            self._pass_over(path, error)
            return False
        for damaged in self._damaged:
            if damaged.parent.name == RESCUE_FOLDER and damaged.exists():
                # It must not count among the two newest, nor be in the way of the state that comes here again.
                set_aside(damaged, label="damaged")
        return True

    def _continue_from(self, path: Path, state: State) -> None:
        header = StateHeader.from_json(state.header, file=str(path))
        position = Position.from_json(state.progress, file=str(path))
        is_extended = self._check(path, state, header, position)
        self._parts.restore(path, read_state(path))
        self.loaded = LoadedState(
            path=path,
            position=position,
            machine_changes=tuple(machine_differences(header, self._header)),
            is_extended=is_extended,
        )
        self._message(f"continuing from {path} ({position})")

    def _check(self, path: Path, state: State, header: StateHeader, position: Position) -> bool:
        if state.kind != self._kind:
            raise CheckpointError(f"{path}: is a state of kind {state.kind}, this run needs kind {self._kind}")
        rule = self._refuse_extension
        return check_header(
            header,
            self._header,
            file=str(path),
            cache_ancestors=self._cache_ancestors,
            extend=self._extend,
            refuse_extension=(lambda: None) if rule is None else (lambda: rule(header, position)),
        )


def positions(run_dir: Path) -> dict[Position, Path]:
    """Of the states in a run folder, with their files; those whose index is damaged are left out."""
    found = {}
    for path in state_files(run_dir):
        with suppress(DamagedState):
            found[Position.from_json(read_index(path).progress, file=str(path))] = path
    return found
