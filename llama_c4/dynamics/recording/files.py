"""Dynamics files in a run folder. docs/appendix/formats.md defines their contents.

    dynamics/scalars.jsonl                  one row per measured update
    dynamics/units.json                     units of the scalars
    dynamics/probe_set_DIGEST.safetensors   the fixed batches on which loss and curvature are measured
    dynamics/arrays/update_00000123.npz     arrays of one update
    gradients/, updates/update_….safetensors    the gradient and the weight change of one update
    token_losses/update_….npy               per-token losses at one update

An update's files are written atomically and before its row. A resumed run deletes everything recorded after its
checkpoint and measures those updates again, so each row appears exactly once.
"""

import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import BinaryIO

import numpy as np
from safetensors.torch import save
from torch import Tensor

from llama_c4.config.errors import TrainingError
from llama_c4.dynamics.objective import ProbeSet
from llama_c4.dynamics.probe_sets import save_probe_set
from llama_c4.dynamics.recording.statistics import DIMENSIONLESS, NATS, STATISTICS
from llama_c4.runtime.atomic_io import atomic_write, describe_write_error, make_folder, remove_temp_files
from llama_c4.runtime.file_lookup import exists
from llama_c4.storage.checkpoint.paths import (
    ARRAYS_FOLDER,
    GRADIENTS_FOLDER,
    SCALARS_FILE,
    TOKEN_LOSSES_FOLDER,
    UNITS_FILE,
    UPDATES_FOLDER,
)
from llama_c4.storage.metrics.records import Record, from_line
from llama_c4.storage.metrics.sinks import JsonlSink

FOLDERS = (ARRAYS_FOLDER, GRADIENTS_FOLDER, UPDATES_FOLDER, TOKEN_LOSSES_FOLDER)

_HEADER_UNITS = {
    "update": DIMENSIONLESS,
    "lr": DIMENSIONLESS,
    "loss": NATS,
    "targets": "targets",
    "probe_targets": "targets",
}
_UPDATE_FILE_PATTERN = re.compile(r"update_(\d+)\.\w+")


class DynamicsFiles:
    """Writer for the dynamics files of one run. Nothing is created until the first write.

    All writing methods raise `TrainingError` on file system errors.

    Attributes:
        scalars: Path of scalars.jsonl.
    """

    def __init__(self, run_dir: Path) -> None:
        self._dir = run_dir
        self.scalars = run_dir / SCALARS_FILE
        self._scalars: JsonlSink | None = None

    def truncate(self, last_update: int) -> int:
        """Delete the rows and files of updates after `last_update`, and temporary files left by a killed writer.

        Returns:
            The number of remaining rows.
        """
        for folder_name in (SCALARS_FILE.parent, *FOLDERS):
            folder = self._dir / folder_name
            remove_temp_files(folder)
            for path in folder.glob("update_*"):
                match = _UPDATE_FILE_PATTERN.fullmatch(path.name)
                if match and int(match[1]) > last_update:
                    path.unlink()

        if not exists(self.scalars):
            return 0
        self._scalars = JsonlSink(self.scalars)
        lines = self.scalars.read_bytes().splitlines(keepends=True)
        num_kept_rows = sum(from_line(line)["update"] <= last_update for line in lines)
        self._scalars.rewind(num_kept_rows)
        return self._scalars.rows

    def add_row(self, record: Record) -> None:
        """Append a row. A failed write leaves no partial row."""
        if self._scalars is None:
            units = dict(_HEADER_UNITS)
            for statistic in STATISTICS.values():
                units.update(statistic.units)
            text = json.dumps(units, indent=1) + "\n"
            self._write(UNITS_FILE.parent, UNITS_FILE.name, lambda file: file.write(text.encode()))
            self._scalars = JsonlSink(self.scalars)
        self._scalars.write(record)

    def write_probe_set(self, probe_set: ProbeSet) -> None:
        """Save a probe set under its digest, unless that file exists."""
        name = f"probe_set_{probe_set.digest[:16]}.safetensors"
        if not (self._dir / SCALARS_FILE.parent / name).exists():
            self._write(SCALARS_FILE.parent, name, lambda file: save_probe_set(file, probe_set))

    def write_arrays(self, update: int, arrays: Mapping[str, np.ndarray]) -> None:
        """Write the named arrays of an update."""
        self._write(ARRAYS_FOLDER, f"update_{update:08d}.npz", lambda file: np.savez(file, **arrays))  # type: ignore[arg-type]

    def write_tensors(self, folder: Path, update: int, tensors: Mapping[str, Tensor]) -> None:
        """Write the named tensors of an update."""
        data = save({name: tensor.contiguous() for name, tensor in tensors.items()})
        self._write(folder, f"update_{update:08d}.safetensors", lambda file: file.write(data))

    def write_token_losses(self, update: int, losses: np.ndarray) -> None:
        """Write the per-token losses [sequences, tokens] of an update."""
        self._write(TOKEN_LOSSES_FOLDER, f"update_{update:08d}.npy", lambda file: np.save(file, losses))

    def _write(self, folder: Path, name: str, write: Callable[[BinaryIO], object]) -> None:
        path = self._dir / folder / name
        try:
            for parent in (path.parent.parent, path.parent):
                make_folder(parent)
            with atomic_write(path) as file:
                write(file)
        except OSError as error:
            raise TrainingError(
                f"{describe_write_error(path, error, needed_bytes=0)}. Free some space and run the same command to "
                "resume from the last checkpoint, or disable these measurements (dynamics=off)."
            ) from error

    def sync(self) -> None:
        """Flush the rows to disk. Call this before saving a checkpoint that counts them."""
        if self._scalars is not None:
            self._scalars.sync()

    def close(self) -> None:
        """Close the scalars file."""
        if self._scalars is not None:
            self._scalars.close(0)


def has_dynamics_files(run_dir: Path) -> bool:
    """Check whether the run folder contains dynamics files, including any from before a resume."""
    return any(exists(run_dir / name) for name in (SCALARS_FILE.parent, *FOLDERS))
