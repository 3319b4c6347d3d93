"""Epoch checkpoints: folders with safetensors weights, the config and the full training state.

    checkpoints/epoch-0004/model.safetensors    float32 weights of a single model; for packed workers, their mean
    checkpoints/epoch-0004/config.yaml          the resolved config
    checkpoints/epoch-0004/state.pt             the training state; it also records the SHA-256 of the other files
    checkpoints/epoch-0004/worker-002/model.safetensors    the weights of one packed worker

The folder is written under a temporary name, renamed once everything is on disk, and never modified afterwards.
"""

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
from torch import Tensor

from llama_c4.config.errors import TrainingError
from llama_c4.runtime.atomic_io import atomic_folder, atomic_write, describe_write_error, explain_read_errors
from llama_c4.runtime.file_lookup import is_file
from llama_c4.storage.checkpoint.format import (
    KIND_ORDINARY,
    Checkpoint,
    CorruptCheckpointError,
    count_tensor_bytes,
    to_plain,
    verify_checkpoint,
    write_checkpoint,
)
from llama_c4.storage.checkpoint.paths import CONFIG_FILE, STATE_FILE, WEIGHTS_FILE, get_worker_weights_path


def write_epoch_checkpoint(
    folder: Path,
    state_dicts: Mapping[str, Any],
    *,
    weights: Mapping[str, Tensor],
    config: str,
    header: Mapping[str, Any],
    progress: Mapping[str, int],
    kind: str = KIND_ORDINARY,
    workers: Mapping[int, Mapping[str, Tensor]] | None = None,
) -> None:
    """Atomically write an epoch checkpoint.

    Args:
        folder: The folder to create. Its parent must exist.
        state_dicts: Component name → state dict, for state.pt.
        weights: The state dict of a single model.
        config: The resolved config as YAML.
        header: The metadata that identifies the run.
        progress: The counters `update`, `micro_step` and `sequences`.
        kind: `ordinary` for a single model, `packed` for packed workers.
        workers: Worker index → state dict, for packed workers.
    Raises:
        FileExistsError: The folder exists. Epoch checkpoints are immutable.
        TrainingError: A write failed. No partial folder remains.
    """
    contents = {CONFIG_FILE: config.encode(), WEIGHTS_FILE: to_safetensors(weights)}
    for worker, worker_weights in (workers or {}).items():
        worker_path = get_worker_weights_path(worker)
        contents[str(worker_path)] = to_safetensors(worker_weights)
    digests = {name: hashlib.sha256(content).hexdigest() for name, content in contents.items()}

    try:
        with atomic_folder(folder) as temp_folder:
            for name, content in contents.items():
                (temp_folder / name).parent.mkdir(exist_ok=True)
                with atomic_write(temp_folder / name) as file:
                    file.write(content)
            # Written last, because it is the manifest of the other files.
            write_checkpoint(
                temp_folder / STATE_FILE, state_dicts, header=header, progress=progress, kind=kind, files=digests
            )
    except FileExistsError:
        raise
    except OSError as error:
        total_bytes = sum(map(len, contents.values())) + count_tensor_bytes(state_dicts)
        raise TrainingError(describe_write_error(folder, error, needed_bytes=total_bytes)) from error


def to_safetensors(weights: Mapping[str, Tensor]) -> bytes:
    """Serialize a state dict, which may have tied weights."""
    tensors = to_plain(weights, key_path="weights")
    addresses = set()
    for name, tensor in tensors.items():
        if tensor.data_ptr() in addresses:  # safetensors rejects tied weights
            tensors[name] = tensor.clone()
        addresses.add(tensor.data_ptr())
    return safetensors.torch.save(tensors, metadata={"format": "pt"})


def verify_epoch_checkpoint(folder: Path) -> Checkpoint:
    """Verify the checksums of all files in an epoch checkpoint.

    Returns:
        The checkpoint's metadata, without state dicts.
    Raises:
        CorruptCheckpointError: A file is missing, truncated or modified.
        CheckpointError: The format version is not supported.
    """
    if not is_file(folder / STATE_FILE):
        raise CorruptCheckpointError(
            f"{folder} is not an epoch checkpoint ({STATE_FILE} is missing); use another epoch"
        )
    checkpoint = verify_checkpoint(folder / STATE_FILE)
    for name, digest in checkpoint.files.items():
        _check_file(folder / name, digest)
    return checkpoint


def _check_file(path: Path, digest: str) -> None:
    with explain_read_errors(path):
        try:
            with path.open("rb") as file:
                actual = hashlib.file_digest(file, "sha256").hexdigest()
        except FileNotFoundError:
            message = f"{path} is missing although {STATE_FILE} lists it; use another epoch"
            raise CorruptCheckpointError(message) from None
    if actual != digest:
        raise CorruptCheckpointError(
            f"{path} is corrupt (sha256 {actual[:16]}…, but {STATE_FILE} records {digest[:16]}…); use another epoch"
        )
