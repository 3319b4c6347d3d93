"""Per-batch validation losses, used to estimate how much the loss depends on the choice of validation text.

validation_sums/update_00000640.json holds the `loss_sum` (nats) and `num_targets` (tokens) of each batch, in the order
of the validation split.

Until a run has its result, rescue/validation-pass-001.json holds the same lists for the batches that a pass of its
final validation has evaluated so far, and the `digest` of the weights and settings that they belong to.
"""

import json
import math
from pathlib import Path
from typing import Any

import numpy as np

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.atomic_io import make_folder, write_text
from llama_c4.runtime.file_lookup import exists, read_bytes
from llama_c4.storage.checkpoint.paths import RECOVERY_FOLDER

VALIDATION_SUMS_FOLDER = "validation_sums"


def _get_path(run_dir: Path, update: int) -> Path:
    return run_dir / VALIDATION_SUMS_FOLDER / f"update_{update:08d}.json"


def _get_partial_path(run_dir: Path, pass_number: int) -> Path:
    return run_dir / RECOVERY_FOLDER / f"validation-pass-{pass_number:03d}.json"


def _write_sums(path: Path, sums: np.ndarray, **fields: str) -> None:
    loss_sums, token_counts = sums.tolist()
    content = {
        **fields,
        "loss_sum": [loss_sum if math.isfinite(loss_sum) else None for loss_sum in loss_sums],  # null is read as NaN
        "num_targets": [int(number) for number in token_counts],
    }
    make_folder(path.parent)
    write_text(path, json.dumps(content, allow_nan=False) + "\n")


def _parse_sums(content: dict[str, Any]) -> np.ndarray:
    return np.array([content["loss_sum"], content["num_targets"]], dtype=np.float64).reshape(2, -1)


def write_validation_sums(run_dir: Path, update: int, sums: np.ndarray) -> None:
    """Write the per-batch sums of the validation after an update.

    Args:
        sums: Loss sums and token counts, float64 [2, batches].
    Raises:
        TrainingError: The file cannot be written.
    """
    _write_sums(_get_path(run_dir, update), sums)


def read_validation_sums(run_dir: Path, update: int) -> np.ndarray | None:
    """Read the loss sums and token counts as float64 [2, batches], or None if the file is missing or corrupt."""
    try:
        content = json.loads(_get_path(run_dir, update).read_bytes())
        return _parse_sums(content)
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return None


def write_partial_sums(run_dir: Path, pass_number: int, sums: np.ndarray, *, digest: str) -> None:
    """Write the sums of the first batches of a pass. Raises TrainingError if the file cannot be written."""
    _write_sums(_get_partial_path(run_dir, pass_number), sums, digest=digest)


def read_partial_sums(run_dir: Path, pass_number: int, *, digest: str) -> np.ndarray:
    """Read the saved sums of a pass as float64 [2, batches]. A pass without a file has no batches.

    Raises:
        CheckpointError: The file is corrupt, or has another digest.
    """
    path = _get_partial_path(run_dir, pass_number)
    if not exists(path):
        return np.zeros((2, 0))
    try:
        content = json.loads(read_bytes(path))
        saved_digest = content["digest"]
        sums = _parse_sums(content)
    except (ValueError, KeyError, TypeError) as error:
        raise CheckpointError(f"{path} is corrupt ({error})") from error
    if saved_digest != digest:
        raise CheckpointError(f"{path} was saved with other weights, data, code or evaluation settings")
    return sums
