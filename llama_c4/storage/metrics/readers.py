"""Read the files of a run folder, collecting errors with their file and line instead of raising them.

Each reader appends to a list of error messages. A partial last JSONL line, which a crash can leave, is not an error.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_count
from llama_c4.config.yaml_io import read_tree
from llama_c4.storage.metrics.records import Record, from_line

_MAX_ERRORS_PER_FILE = 5
# Fields that must be numeric in every file, because tables and figures do arithmetic on them.
_NUMERIC_FIELDS = {
    *("update", "epoch", "targets", "total_targets", "num_targets", "loss", "perplexity", "bits_per_byte"),
    *("lr", "grad_norm", "targets_per_second", "training_seconds", "elapsed_seconds", "peak_memory_bytes"),
    *("num_parameters", "parameters", "non_embedding_parameters", "bytes_sent", "wait_seconds"),
}


def read_settings(path: Path, errors: list[str]) -> dict[str, Any]:
    """Read a config.yaml as dotted key → value, in file order. Returns an empty dict if it is corrupt."""
    try:
        return flatten_keys(read_tree(path))
    except ConfigError as error:
        errors += error.messages
        return {}


def read_json(path: Path, errors: list[str]) -> Record:
    """Read a JSON object. Returns an empty dict if the file is missing or corrupt."""
    if not path.exists():
        return {}
    try:
        return _parse_record(path.read_bytes())
    except ValueError as error:
        errors.append(f"{path}: {error}")
        return {}


def read_lines(path: Path, errors: list[str]) -> tuple[Record, ...]:
    """Read all records of a JSONL file; see `iter_lines`."""
    return tuple(iter_lines(path, errors))


def iter_lines(path: Path, errors: list[str]) -> Iterator[Record]:
    """Yield the records of a JSONL file. A last line without a newline may still be incomplete, so it is ignored."""
    if not path.exists():
        return
    num_errors = 0
    with path.open("rb") as file:
        for number, line in enumerate(file, start=1):
            if not line.endswith(b"\n"):
                break
            try:
                yield _parse_record(line[:-1])
            except ValueError as error:
                num_errors += 1
                errors += [f"{path}, line {number}: {error}"] if num_errors <= _MAX_ERRORS_PER_FILE else []
    if num_errors > _MAX_ERRORS_PER_FILE:
        errors.append(f"{path}: {format_count(num_errors - _MAX_ERRORS_PER_FILE, 'more corrupt line')}")


def _parse_record(text: bytes) -> Record:
    """Parse a strict JSON object and restore its non-finite numbers. Raises ValueError if it is invalid."""
    try:
        record = from_line(text)
    except UnicodeDecodeError as error:
        raise ValueError(f"not UTF-8 text (byte {error.start})") from error
    except json.JSONDecodeError as error:
        raise ValueError(f"not JSON ({error.msg} at column {error.colno})") from error
    for key, value in record.items():
        if key in _NUMERIC_FIELDS and not isinstance(value, (int, float, type(None))):
            raise ValueError(f"{key} is {value!r}, not a number")
    return record
