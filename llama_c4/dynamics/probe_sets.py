"""Build probe sets from a run's training data, and save and load them.

Saving them lets different runs be measured on the same tokens. A safetensors file stores each batch as int32 tensors
`tokens.0`, `targets.0`, `tokens.1`, …, with -100 for ignored targets. Its metadata holds the set's name and SHA-256
digest as JSON. Each recorded measurement names the digest of the set that it used.
"""

import json
from pathlib import Path
from typing import BinaryIO

import safetensors.torch
import torch
from safetensors import SafetensorError, safe_open

from llama_c4.config.errors import DataError
from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.data.cache import TokenSplit
from llama_c4.data.loading.indexed_sequences import read_sequences, select_evenly_spaced_sequences
from llama_c4.dynamics.objective import ProbeSet

METADATA_KEY = "probe_set"
PROBE_SET_FORMAT = "llama-c4 probe set 2"


def spread_set(
    split: TokenSplit,
    *,
    num_blocks: int,
    wanted: int,
    batch_size: int,
    context_length: int,
    device: torch.device,
) -> ProbeSet:
    """Build a probe set from evenly spaced sequences of a split.

    The selection is deterministic and does not depend on a run's seed or data order.

    Args:
        split: Tokens to read.
        num_blocks: Select from the first `num_blocks` sequences of the split.
        wanted: Number of sequences to select, capped at `num_blocks`.
        batch_size: Sequences per batch. The last batch may be smaller.
        context_length: Tokens per sequence.
        device: Device of the batches.
    """
    indices = select_evenly_spaced_sequences(num_blocks, max_sequences=wanted)
    num_selected = len(indices)
    batches = (
        read_sequences(split, indices[first : first + batch_size], context_length=context_length, device=device)
        for first in range(0, num_selected, batch_size)
    )
    return ProbeSet(f"{split.name}-{num_selected}-of-{num_blocks}x{context_length}", tuple(batches))


def save_probe_set(file: BinaryIO, probe_set: ProbeSet) -> None:
    """Write a probe set to an open file."""
    tensors = {}
    for index, batch in enumerate(probe_set.batches):
        tensors[f"tokens.{index}"] = batch.tokens.to("cpu", torch.int32).contiguous()
        tensors[f"targets.{index}"] = batch.targets.to("cpu", torch.int32).contiguous()
    # Use a single metadata key: safetensors writes keys in arbitrary order, and equal sets must give identical files.
    header = json.dumps({"format": PROBE_SET_FORMAT, "name": probe_set.name, "digest": probe_set.digest})
    file.write(safetensors.torch.save(tensors, metadata={METADATA_KEY: header}))


def load_probe_set(path: Path, *, device: torch.device | str = "cpu") -> ProbeSet:
    """Load a probe set and verify its digest.

    Raises:
        DataError: The file is missing, is not a probe set, or is corrupt.
    """
    try:
        with safe_open(path, framework="pt") as file:
            file_metadata = file.metadata() or {}
            metadata = json.loads(file_metadata.get(METADATA_KEY, "{}"))
            if metadata.get("format") != PROBE_SET_FORMAT:
                raise DataError(
                    f"{path} is not a probe set file (expected format: {PROBE_SET_FORMAT}). A run that records "
                    "dynamics saves its probe set as dynamics/probe_set_*.safetensors in its run folder."
                )
            num_batches = len(file.keys()) // 2
            batches = []
            for index in range(num_batches):
                tokens = file.get_tensor(f"tokens.{index}").long()
                targets = file.get_tensor(f"targets.{index}").long()
                num_targets = int((targets != IGNORE_INDEX).sum())
                batches.append(Batch(tokens.to(device), targets.to(device), num_targets))
    except FileNotFoundError as error:
        raise DataError(f"{path}: probe set not found.") from error
    except (SafetensorError, OSError, json.JSONDecodeError) as error:
        raise DataError(f"{path} cannot be read as a probe set ({error}).") from error

    try:
        probe_set = ProbeSet(metadata["name"], tuple(batches))
    except (KeyError, ValueError) as error:
        raise DataError(f"{path}: probe set is corrupt ({error}).") from error
    if probe_set.digest != metadata.get("digest"):
        raise DataError(f"{path}: probe set is corrupt (its tokens do not match the saved digest). Recreate it.")
    return probe_set
