"""Read the optional JSON files of a run folder as dataclasses. Does not import torch."""

from __future__ import annotations

from pathlib import Path
from typing import TypeVar

from pydantic import TypeAdapter, ValidationError

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.atomic_io import read_json

Record = TypeVar("Record")


def read_optional_record(path: Path, record_type: type[Record]) -> Record | None:
    """Read and validate a JSON file, or return None if it does not exist.

    Raises:
        CheckpointError: The file is unreadable or corrupt.
    """
    if not path.is_file():
        return None
    try:
        return TypeAdapter(record_type).validate_python(read_json(path))
    except ValidationError as error:
        first = error.errors()[0]
        key = ".".join(map(str, first["loc"])) or "content"
        raise CheckpointError(f"{path}: invalid {key} ({first['msg']}). Restore the original file.") from error
