"""The parts of a validation beside its run, from which follows how much the loss depends on the choice of the text.

validation_sums/update_00000640.json    loss_sum in nats and num_targets of every batch, in the order of the split
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

from llama_c4.runtime.atomic_io import make_folder, write_text

FOLDER = "validation_sums"


def _path_of(run_dir: Path, update: int) -> Path:
    return run_dir / FOLDER / f"update_{update:08d}.json"


def write_validation_sums(run_dir: Path, update: int, sums: np.ndarray) -> None:
    """Write the file of an update.

    Args:
        sums: Losses and targets, float64 [2, batches].
    Raises:
        TrainingError: It cannot be written.
    """
    make_folder(run_dir / FOLDER)
    losses, targets = sums.tolist()
    content = {"loss_sum": losses, "num_targets": [int(number) for number in targets]}
    write_text(_path_of(run_dir, update), json.dumps(content, allow_nan=False) + "\n")


def read_validation_sums(run_dir: Path, update: int) -> np.ndarray | None:
    """Losses and targets, float64 [2, batches]; None where there is no file, or a damaged one: that is no record."""
    try:
        content = json.loads(_path_of(run_dir, update).read_bytes())
        return np.array([content["loss_sum"], content["num_targets"]], dtype=np.float64)
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return None
