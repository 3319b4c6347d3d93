"""What the dynamics of a run leave in its folder. docs/dynamics.md tells what the numbers are.

    dynamics/scalars.jsonl                  a row for each measured update
    dynamics/units.json                     the units of its numbers
    dynamics/probe_set_DIGEST.safetensors   the tokens it was measured on
    dynamics/arrays/update_00000123.npz     its arrays
    gradients/, updates/update_….safetensors
    token_losses/update_….npy

Files of an update are whole or not there, and written before its row. A run that goes on from a state cuts what lies
behind that state: it is measured again, so every row is there once.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import BinaryIO

import numpy as np
from safetensors.torch import save
from torch import Tensor

from llama_c4.checkpoint.paths import (
    ARRAYS_FOLDER,
    GRADIENTS_FOLDER,
    SCALARS_FILE,
    TOKEN_LOSSES_FOLDER,
    UNITS_FILE,
    UPDATES_FOLDER,
)
from llama_c4.config.errors import TrainingError
from llama_c4.dynamics.objective import ProbeSet
from llama_c4.dynamics.probe_files import save_probe_set
from llama_c4.dynamics.recording.units import UNITS
from llama_c4.metrics.records import Record, from_line
from llama_c4.metrics.sinks import JsonlSink
from llama_c4.runtime.atomic_io import make_folder, remove_side_files, replace_file, write_failure

FOLDERS = (ARRAYS_FOLDER, GRADIENTS_FOLDER, UPDATES_FOLDER, TOKEN_LOSSES_FOLDER)

_NAME = re.compile(r"update_(\d+)\.\w+")


class DynamicsFiles:
    """The files of one run, open for writing; a folder that holds none stays without them until the first is written.

    Attributes:
        scalars: The file with the rows.
    """

    def __init__(self, run_dir: Path) -> None:
        self._dir = run_dir
        self.scalars = run_dir / SCALARS_FILE
        self._scalars: JsonlSink | None = None

    def cut(self, last: int) -> int:
        """Remove rows and files of updates behind the one with this number, and what a killed writer has left.

        Returns:
            Rows that stand.
        Raises:
            TrainingError: The file system refused.
        """
        for folder in (self._dir / name for name in (SCALARS_FILE.parent, *FOLDERS)):
            remove_side_files(folder)
            for path in folder.glob("update_*"):
                if (name := _NAME.fullmatch(path.name)) and int(name[1]) > last:
                    path.unlink()
        if not self.scalars.exists():
            return 0
        self._scalars = JsonlSink(self.scalars)
        numbers = [from_line(line)["update"] for line in self.scalars.read_bytes().splitlines(keepends=True)]
        self._scalars.rewind(sum(number <= last for number in numbers))
        return self._scalars.rows

    def add_row(self, record: Record) -> None:
        """Append a row. Raises TrainingError where the file system refused; no part of it is left then."""
        if self._scalars is None:
            text = json.dumps(UNITS, indent=1) + "\n"
            self._write(UNITS_FILE.parent, UNITS_FILE.name, lambda file: file.write(text.encode()))
            self._scalars = JsonlSink(self.scalars)
        self._scalars.write(record)

    def write_probe_set(self, probe_set: ProbeSet) -> None:
        """Keep a set under its digest, once. Raises TrainingError where the file system refused."""
        name = f"probe_set_{probe_set.digest[:16]}.safetensors"
        if not (self._dir / SCALARS_FILE.parent / name).exists():
            self._write(SCALARS_FILE.parent, name, lambda file: save_probe_set(file, probe_set))

    def write_arrays(self, number: int, arrays: Mapping[str, np.ndarray]) -> None:
        """Write the arrays of an update, by their keys. Raises TrainingError where the file system refused."""
        self._write(ARRAYS_FOLDER, f"update_{number:08d}.npz", lambda file: np.savez(file, **arrays))  # type: ignore[arg-type]

    def write_tensors(self, folder: Path, number: int, tensors: Mapping[str, Tensor]) -> None:
        """Write the tensors of an update by their names. Raises TrainingError where the file system refused."""
        data = save({name: tensor.contiguous() for name, tensor in tensors.items()})
        self._write(folder, f"update_{number:08d}.safetensors", lambda file: file.write(data))

    def write_token_losses(self, number: int, losses: np.ndarray) -> None:
        """Write [M, T] losses, row k for block k. Raises TrainingError where the file system refused."""
        self._write(TOKEN_LOSSES_FOLDER, f"update_{number:08d}.npy", lambda file: np.save(file, losses))

    def _write(self, folder: Path, name: str, write: Callable[[BinaryIO], object]) -> None:
        path = self._dir / folder / name
        try:
            for parent in (path.parent.parent, path.parent):
                make_folder(parent)
            with replace_file(path) as file:
                write(file)
        except OSError as error:
            raise TrainingError(
                f"{write_failure(path, error, needed_bytes=0)}; free some space and give the same command again, "
                f"which goes on from the last state, or measure less (dynamics=off)"
            ) from error

    def sync(self) -> None:
        """Rows are on the disk before a state that knows them."""
        if self._scalars is not None:
            self._scalars.sync()

    def close(self) -> None:
        """No more rows come."""
        if self._scalars is not None:
            self._scalars.close(0)


def has_measured(run_dir: Path) -> bool:
    """Whether a start of the run has left dynamics in its folder."""
    return any((run_dir / name).exists() for name in (SCALARS_FILE.parent, *FOLDERS))
