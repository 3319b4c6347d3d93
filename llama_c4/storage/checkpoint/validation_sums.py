"""Per-batch validation losses, used to estimate how much the loss depends on the choice of validation text.

validation_sums/update_00000640.json holds the `loss_sum` (nats) and `num_targets` (tokens) of each batch, in the order
of the validation split.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

from llama_c4.runtime.atomic_io import make_folder, write_text

VALIDATION_SUMS_FOLDER = "validation_sums"


def _get_path(run_dir: Path, update: int) -> Path:
    return run_dir / VALIDATION_SUMS_FOLDER / f"update_{update:08d}.json"


def write_validation_sums(run_dir: Path, update: int, sums: np.ndarray) -> None:
    """Write the per-batch sums of the validation after an update.

    Args:
        sums: Loss sums and token counts, float64 [2, batches].
    Raises:
        TrainingError: The file cannot be written.
    """
    make_folder(run_dir / VALIDATION_SUMS_FOLDER)
    loss_sums, token_counts = sums.tolist()
    content = {"loss_sum": loss_sums, "num_targets": [int(number) for number in token_counts]}
    write_text(_get_path(run_dir, update), json.dumps(content, allow_nan=False) + "\n")


def read_validation_sums(run_dir: Path, update: int) -> np.ndarray | None:
    """Read the loss sums and token counts as float64 [2, batches], or None if the file is missing or corrupt."""
    try:
        content = json.loads(_get_path(run_dir, update).read_bytes())
        return np.array([content["loss_sum"], content["num_targets"]], dtype=np.float64)
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return None
