"""Keep the training callbacks out of the folder in which their state was saved, if the run continues in another.

A callback may overwrite or delete a file that it remembers, such as its best model. In a branch, or in a copied or
moved run, each remembered path into the earlier folder therefore names the same place in the present one.
"""

import math
import os
import re
import shutil
from collections.abc import Iterator
from datetime import datetime
from itertools import chain, filterfalse
from pathlib import Path
from typing import Any

from llama_c4.config.environment_text import fill_references
from llama_c4.config.errors import CheckpointError
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import parse_config
from llama_c4.run.extensions import spell_for_callbacks
from llama_c4.run.sources.read import SourceRun
from llama_c4.run.sources.rules import list_changes
from llama_c4.runtime.atomic_io import atomic_write, explain_write_errors
from llama_c4.runtime.file_lookup import exists, is_dir, is_file
from llama_c4.storage.checkpoint.paths import CHECKPOINTS_FOLDER, LINEAGE_FILE, is_run_file
from llama_c4.storage.checkpoint.resume import LoadedCheckpoint
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.storage.metrics.records import iter_lines
from llama_c4.trainer.callbacks.observer_memory import OTHER_FOLDER
from llama_c4.trainer.rank_states import State, map_texts, select_rank

_KEY = re.compile(r"""\[(['"])(.*?)\1\]""")
"""Matches the key of a dictionary in the name of a remembered value, such as `callbacks.best.losses['a.pt']`."""
_WORD = re.compile(r"[A-Za-z]*")
"""Matches a text such as `train`, which may equal the name of a folder by chance."""


def redirect_resumed_paths(state: State, checkpoint: LoadedCheckpoint, folder: Path) -> State:
    """Adapt the callbacks' part of a run's own checkpoint. Their files have moved with the folder."""
    saved_config = parse_config(checkpoint.config, source=checkpoint.path)
    redirection = _Redirection(state, run_folder(saved_config), folder, folder)
    return redirection.apply()


def inherit_remembered_files(state: State, source: SourceRun, config: RunConfig) -> State:
    """Adapt the callbacks' part of a parent's checkpoint, and copy the files that it names to the branch's folder.

    A callback continues only with its own copy of each remembered file that the parent has written, as it was at the
    checkpoint. Otherwise an observer starts afresh.

    Raises:
        CheckpointError: A training callback or an auxiliary loss would continue without such a copy.
    """
    configured = run_folder(source.config)
    parent = Path(source.origin.path or configured)
    folder = run_folder(config)
    redirection = _Redirection(state, configured, parent, folder)
    state = redirection.apply()
    uncopied = _copy_files(redirection.names, parent, folder, _find_latest_change(source, parent))
    start = _find_start(parent)

    def find_lost_file(content: Any) -> Path | None:
        for path in _list_paths(content):
            if folder.absolute() in path.parents:
                lost = [parent / name for name in uncopied if (folder / name).absolute().is_relative_to(path)]
                if lost:
                    return lost[0]
            elif _is_written_since(path, start) and not folder.resolve().is_relative_to(path.resolve()):
                return path
        return None

    for name, entry in state["callbacks"].items():
        if "memory" in entry and find_lost_file([entry["state"], [saved for _, saved in entry["memory"]["entries"]]]):
            state["callbacks"][name] = entry | {"memory": entry["memory"] | {"folder": OTHER_FOLDER}}
    if config.run.code_change == "accept":
        return state
    for holder, content in _iter_continuing_memory(state, source.config, config):
        if file := find_lost_file(content):
            raise CheckpointError(
                f"training.branch_from={source.origin.source}: {holder} names {file}, of which this branch cannot "
                "get its own copy. It gets only a callback's files below run.folder that the parent has not changed "
                "since the checkpoint. Keep the data in an attribute, or in a new file each time. If training does "
                "not need that file, and cannot overwrite or delete the parent's, add run.code_change=accept."
            )
    return state


def _iter_continuing_memory(state: State, parent: RunConfig, config: RunConfig) -> Iterator[tuple[str, Any]]:
    """Yield the name and content of each saved value of the training callbacks and losses that a branch continues."""
    owners = {f"callbacks.{name}" for name, entry in parent.callbacks.items() if entry.affects_training}
    owners.update(f"aux_losses.{name}" for name in parent.aux_losses)
    restarting = owners & {".".join(key.split(".")[:2]) for key in list_changes(config, parent)}
    if owners == restarting:
        return
    for name, entry in state["callbacks"].items():
        if "memory" not in entry and f"callbacks.{name}" not in restarting:
            yield f"the state_dict of {name}", entry
    for rank in range(state.get("num_ranks") or 1):
        for path, entry in select_rank(state.get("memory", {}), rank).get("entries", ()):
            if ".".join(re.split(r"[.\[<]", path)[:2]) not in restarting:
                yield path, entry
    yield f"on_train_start of {' or '.join(sorted(owners - restarting))}", state.get("start_paths")


def _list_paths(content: Any) -> list[Path]:
    """Read each text of a saved value as an absolute path, also the keys of its dictionaries."""
    texts: set[str] = set()

    def collect(text: str) -> str:
        filled = fill_references(text)  # as the observer gets it back
        texts.update([filled, *(match[2] for match in _KEY.finditer(filled))])
        return text

    map_texts(content, collect)
    return [Path(text).absolute() for text in sorted(texts) if not _WORD.fullmatch(text)]


def _is_written_since(path: Path, start: float) -> bool:
    """Check for a file, or a folder with only such files, that has been written since a time."""
    files = filter(Path.is_file, path.rglob("*") if path.is_dir() else [path])
    first = next(files, None)
    return first is not None and all(file.stat().st_mtime >= start for file in chain([first], files))


def _find_start(parent: Path) -> float:
    """Return the time before which the parent has written nothing. `cp -r` resets the times of its files."""
    times = [path.stat().st_mtime for path in filter(Path.exists, parent.glob("*"))]
    if attempt := next(iter_lines(parent / LINEAGE_FILE, []), None):
        times.append(datetime.fromisoformat(attempt["time"]).timestamp() + 1)  # it is rounded down to a second
    return min(times, default=math.inf)


def _copy_files(remembered: set[Path], parent: Path, folder: Path, latest_change: float) -> list[Path]:
    """Copy the parent's files and subfolders with these relative paths, and list those that cannot be copied."""
    names = set(remembered)
    uncopied = []
    for name in remembered:
        if name.parts[0] == CHECKPOINTS_FOLDER and is_run_file(name) and exists(parent / name):
            uncopied.append(name)  # the branch would take it for one of its own checkpoints
        names.update(path.relative_to(parent) for path in (parent / name).rglob("*"))

    for name in sorted(filterfalse(is_run_file, names)):
        with explain_write_errors(folder / name):
            if is_dir(parent / name):
                (folder / name).mkdir(parents=True, exist_ok=True)
            elif is_file(parent / name) and (parent / name).stat().st_mtime <= latest_change:
                _copy_file(parent / name, folder / name)
            elif latest_change < math.inf:  # otherwise, the parent lacks it too
                uncopied.append(name)
    return sorted(uncopied)


def _find_latest_change(source: SourceRun, parent: Path) -> float:
    """Return the modification time after which a file may hold the parent's later training. `cp -r` resets times."""
    status = {} if source.origin.path is None else read_status(parent)
    if status.get("state") in ("finished", "interrupted") and status.get("update") == source.origin.update:
        return math.inf
    assert source.weights.checkpoint is not None
    return source.weights.checkpoint.state_file.stat().st_mtime


def _copy_file(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    with source.open("rb") as reader, atomic_write(target) as writer:
        shutil.copyfileobj(reader, writer)


class _Redirection:
    """Replaces a run's earlier folder with another one, at the start of texts.

    Attributes:
        names: The relative paths of the files and subfolders that have been redirected.
    """

    def __init__(self, state: State, configured: Path, actual: Path, target: Path) -> None:
        """Set up for the callbacks' state of a run whose config names `configured`, and which is now in `actual`."""
        self.names: set[Path] = set()
        self._state = state
        self._configured = configured
        self._actual = actual
        self._target = spell_for_callbacks(target)
        self._earlier = {configured, configured.resolve(), actual.resolve(), *map(Path, state.get("folders", ()))}
        alternatives = "|".join(re.escape(path.name) for path in self._earlier)
        self._folder_name = re.compile(rf"(?<![^/])({alternatives})(?![^/])")

    def apply(self) -> State:
        """Convert the callbacks' state. An observer that remembers such a path starts afresh instead."""
        entries = self._state["callbacks"]
        observers = {name: entry for name, entry in entries.items() if entry.get("memory", {}).get("folder")}
        others = {name: entry for name, entry in entries.items() if name not in observers}
        converted: State = map_texts(self._state | {"callbacks": others}, self._convert_text)
        return converted | {"callbacks": converted["callbacks"] | observers}

    def _convert_text(self, text: str) -> str:
        if "/" not in text or "\0" in text:  # see `spell_for_callbacks`
            return text
        return _KEY.sub(self._convert_key, self._convert_path(text))

    def _convert_key(self, match: re.Match[str]) -> str:
        converted = self._convert_path(match[2])
        return match[0] if converted == match[2] else f"[{converted!r}]"

    def _convert_path(self, text: str) -> str:
        for match in self._folder_name.finditer(text):
            prefix = text[: match.end()]
            rest = text[match.end() :]
            name = Path(os.path.normpath(f".{rest}"))
            is_file_name = name.suffix or (self._actual / name).is_file()  # up to 0.23, `run.folder` could be a word
            is_word = "/" not in prefix and (self._state.get("folders") or not is_file_name)  # as in train/loss
            if is_word or ".." in name.parts or not self._is_earlier_folder(Path(prefix)):
                continue
            if name.parts:
                self.names.add(name)
            target = self._target if Path(prefix) == self._configured else self._target.absolute()
            is_unmoved = "/" in prefix and Path(prefix).absolute() == target.absolute()
            return text if is_unmoved else f"{target}{rest}"
        return text

    def _is_earlier_folder(self, path: Path) -> bool:
        if path == self._configured:  # even if the target has taken that place
            return True
        resolved = path.resolve()
        return resolved != self._target.resolve() and not self._earlier.isdisjoint([path, resolved])
