"""Read the vocabulary size from nanoGPT's `meta.pkl` without unpickling it, which could run code."""

from __future__ import annotations

import itertools
import pickletools
from pathlib import Path

from llama_c4.config.errors import DataError

META = "meta.pkl"
_BOOKKEEPING = {"MEMOIZE", "PUT", "BINPUT", "LONG_BINPUT", "FRAME"}


def read_vocab_size(path: Path) -> int:
    """Return the integer that follows the key `vocab_size` in the pickle's opcodes."""
    problem = "no integer vocab_size"
    try:
        values = (
            value for opcode, value, _ in pickletools.genops(path.read_bytes()) if opcode.name not in _BOOKKEEPING
        )
        for key, value in itertools.pairwise(values):
            if key == "vocab_size" and isinstance(value, int):
                return value
    except (OSError, ValueError) as error:
        problem = str(error)
    raise DataError(f"{path}: expected nanoGPT metadata ({problem}). Write the file again or remove it.")
