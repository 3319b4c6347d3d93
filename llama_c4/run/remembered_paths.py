"""Keep the training callbacks out of the folder in which their state was saved, if the run continues in another.

A callback may overwrite or delete a file that it remembers, such as its best model. In a branch, or in a copied or
moved run, each remembered path into the earlier folder therefore names the same place in the present one.
"""

import math
import os
import re
import shutil
from collections.abc import Callable
from itertools import filterfalse
from pathlib import Path

from llama_c4.config.errors import CheckpointError
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import parse_config
from llama_c4.run.extensions import spell_for_callbacks
from llama_c4.run.sources.read import SourceRun
from llama_c4.runtime.atomic_io import atomic_write, explain_write_errors, make_folder
from llama_c4.runtime.file_lookup import exists, is_dir, is_file
from llama_c4.storage.checkpoint.paths import CHECKPOINTS_FOLDER, is_run_file
from llama_c4.storage.checkpoint.resume import LoadedCheckpoint
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.trainer.rank_states import State, map_texts

_KEY = re.compile(r"""\[(['"])(.*?)\1\]""")
"""Matches the key of a dictionary in the name of a remembered value, such as `callbacks.best.losses['a.pt']`."""


def redirect_resumed_paths(state: State, checkpoint: LoadedCheckpoint, folder: Path) -> State:
    """Adapt the callbacks' part of a run's own checkpoint. Their files have moved with the folder."""
    saved_config = parse_config(checkpoint.config, source=checkpoint.path)
    redirection = _Redirection(state, run_folder(saved_config), folder, folder)
    return redirection.apply()


def inherit_remembered_files(state: State, source: SourceRun, config: RunConfig, log: Callable[[str], None]) -> State:
    """Adapt the callbacks' part of a parent's checkpoint, and copy the files that it names to the branch's folder.

    Raises:
        CheckpointError: A callback remembers an epoch checkpoint, which the branch would take for one of its own.
    """
    configured = run_folder(source.config)
    parent = Path(source.origin.path or configured)
    folder = run_folder(config)
    redirection = _Redirection(state, configured, parent, folder)
    redirected = redirection.apply()

    names = set()
    for name in sorted(redirection.names):
        is_checkpoint = name.parts[0] == CHECKPOINTS_FOLDER and is_run_file(name) and exists(parent / name)
        if is_checkpoint and config.run.code_change != "accept":
            raise CheckpointError(
                f"training.branch_from={source.origin.source}: a callback remembers {parent / name}, but a branch does "
                "not get its parent's checkpoints. If training does not read that file, add run.code_change=accept. "
                "Otherwise, let the callback keep the weights in an attribute, or in a file of its own."
            )
        names.add(name)
        names.update(path.relative_to(parent) for path in (parent / name).rglob("*"))

    latest_change = _find_latest_change(source, parent)
    missing = []
    for name in sorted(filterfalse(is_run_file, names)):
        with explain_write_errors(folder / name):
            if is_dir(parent / name):
                make_folder(folder / name)
            elif is_file(parent / name) and (parent / name).stat().st_mtime <= latest_change:
                _copy_file(parent / name, folder / name)
            else:
                missing.append(name)
    if missing:
        others = f", and {len(missing) - 1} more" if missing[1:] else ""
        log(f"warning: this branch has no copy of {parent / missing[0]}{others}: missing, or newer than the checkpoint")
    return redirected


def _find_latest_change(source: SourceRun, parent: Path) -> float:
    """Return the modification time after which a file may hold the parent's later training. `cp -r` resets times."""
    status = {} if source.origin.path is None else read_status(parent)
    if status.get("state") in ("finished", "interrupted") and status.get("update") == source.origin.update:
        return math.inf
    assert source.weights.checkpoint is not None
    return source.weights.checkpoint.state_file.stat().st_mtime


def _copy_file(source: Path, target: Path) -> None:
    make_folder(target.parent)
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
