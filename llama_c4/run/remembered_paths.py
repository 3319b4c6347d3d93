"""Keep the training callbacks out of the folder in which their state was saved, if the run continues in another.

A callback may overwrite or delete a file that it remembers, such as its best model. In a branch, or in a copied or
moved run, each remembered path into the earlier folder therefore names the same place in the present one.
"""

import os
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from llama_c4.config.errors import UserError
from llama_c4.config.identity import run_folder
from llama_c4.config.stored import parse_config
from llama_c4.run.sources.read import SourceRun
from llama_c4.runtime.atomic_io import atomic_write, explain_write_errors, make_folder
from llama_c4.runtime.file_lookup import is_dir, is_file
from llama_c4.storage.checkpoint.paths import is_run_file
from llama_c4.storage.checkpoint.resume import LoadedCheckpoint
from llama_c4.storage.checkpoint.run_folder import RunFolder, read_status
from llama_c4.trainer.rank_states import State, map_texts

_KEY = re.compile(r"""\[(['"])(.*?)\1\]""")
"""Matches the key of a dictionary in the name of a remembered value, such as `callbacks.best.losses['a.pt']`."""


def redirect_resumed_paths(state: State, checkpoint: LoadedCheckpoint, folder: RunFolder) -> State:
    """Adapt the callbacks' part of a run's own checkpoint. Their files have moved with the folder."""
    saved_config = parse_config(checkpoint.config, source=checkpoint.path)
    redirection = _Redirection(run_folder(saved_config), folder.path, folder.run_id, folder.path)
    return redirection.apply(state)


def inherit_remembered_files(state: State, source: SourceRun, folder: Path, log: Callable[[str], None]) -> State:
    """Adapt the callbacks' part of a parent's checkpoint, and copy the files that it names to the branch's folder.

    A file that is newer than the checkpoint is not copied, because it may hold the parent's later training.
    """
    configured = run_folder(source.config)
    parent = Path(source.origin.path or configured)
    redirection = _Redirection(configured, parent, source.origin.run_id, folder)
    redirected = redirection.apply(state)

    assert source.weights.checkpoint is not None
    saved_at = source.weights.checkpoint.state_file.stat().st_mtime_ns
    for name in sorted(redirection.names):
        for path in (parent / name, *(parent / name).rglob("*")):
            relative = path.relative_to(parent)
            if is_run_file(relative):
                continue
            with explain_write_errors(folder / relative):
                if is_dir(path):
                    make_folder(folder / relative)
                elif is_file(path) and path.stat().st_mtime_ns <= saved_at:
                    _copy_file(path, folder / relative)
                else:
                    log(f"warning: this branch has no copy of {path}, which is gone or newer than the checkpoint")
    return redirected


def _copy_file(source: Path, target: Path) -> None:
    make_folder(target.parent)
    with source.open("rb") as reader, atomic_write(target) as writer:
        shutil.copyfileobj(reader, writer)


class _Redirection:
    """Replaces a run's earlier folder with another one, at the start of texts.

    Attributes:
        names: The relative paths of the files and subfolders that have been redirected.
    """

    def __init__(self, configured: Path, actual: Path, run_id: str | None, target: Path) -> None:
        """Set up for a run whose config names the folder `configured`, and which is now in `actual`."""
        self.names: set[Path] = set()
        self._configured = configured
        self._run_id = run_id
        self._target = target
        self._earlier = {configured.resolve(), actual.resolve()}
        alternatives = "|".join(re.escape(path.name) for path in {configured, *self._earlier})
        self._folder_name = re.compile(rf"(?<![^/])({alternatives})(?![^/])")

    def apply(self, state: State) -> State:
        """Convert the callbacks' state. An observer that remembers such a path starts afresh instead."""
        observers = {name: entry for name, entry in state["callbacks"].items() if "memory" in entry}
        others = {name: entry for name, entry in state["callbacks"].items() if name not in observers}
        converted: State = map_texts(state | {"callbacks": others}, self._convert_text)
        return converted | {"callbacks": converted["callbacks"] | observers}

    def _convert_text(self, text: str) -> str:
        return _KEY.sub(self._convert_key, self._convert_path(text))

    def _convert_key(self, match: re.Match[str]) -> str:
        converted = self._convert_path(match[2])
        return match[0] if converted == match[2] else f"[{converted!r}]"

    def _convert_path(self, text: str) -> str:
        for match in self._folder_name.finditer(text):
            prefix = text[: match.end()]
            rest = text[match.end() :]
            name = Path(os.path.normpath(f".{rest}"))
            if ".." in name.parts or not self._is_earlier_folder(Path(prefix)):
                continue
            if name.parts:
                self.names.add(name)
            target = self._target if prefix == str(self._configured) else self._target.absolute()
            return f"{target}{rest}"
        return text

    def _is_earlier_folder(self, path: Path) -> bool:
        if not path.is_dir():
            return path.absolute() in {self._configured.absolute(), *self._earlier}
        if path.resolve() == self._target.resolve():
            return False
        if path.resolve() in self._earlier:
            return True
        # The original of a copied project is known only by its id, because `configured` is usually relative.
        with suppress(UserError):
            return bool(read_status(path)["run_id"] == self._run_id)
        return False
