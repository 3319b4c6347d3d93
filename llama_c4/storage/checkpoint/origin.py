"""`origin.json`: the record of the source that a run was initialized or branched from. Does not import torch."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from llama_c4.config.errors import CheckpointError
from llama_c4.config.schema import TrainingConfig
from llama_c4.runtime.atomic_io import write_json
from llama_c4.storage.checkpoint.json_records import read_optional_record

ORIGIN_FILE = "origin.json"

SourceKind = Literal["init", "branch"]


@dataclass(frozen=True, kw_only=True)
class Origin:
    """The starting point of a run that did not start from random weights.

    Attributes:
        kind: `init` for `training.init_from`, `branch` for `training.branch_from`.
        source: The value of that setting.
        path: The absolute folder of the parent run at the time, or None if the source was not inside a run folder.
        digest: `training.source_digest`.
        update: The updates that the parent had completed at the branch point; 0 for `init`.
        targets: The targets of those updates; 0 for `init`.
        run_id: The parent's run id, or None if the source was not inside a run folder.
        recipe: Dotted key → value of the parent's recipe settings, or None for a model from another program.
        origin: The parent's own origin.
        config: The source's nested settings. If the source is gone, repeating the command inherits them from here.
        tokenizer: The `data` settings, without the prefix, that select the source's tokenizer.
    """

    kind: SourceKind
    source: str
    path: str | None
    digest: str
    update: int
    targets: int
    run_id: str | None
    recipe: Mapping[str, Any] | None
    origin: Origin | None
    config: Mapping[str, Any] = field(default_factory=dict, repr=False)
    tokenizer: Mapping[str, str | None] = field(default_factory=dict, repr=False)


def get_source(training: TrainingConfig) -> tuple[SourceKind, str] | None:
    """Return the kind and the name of a run's source, or None if it starts from random weights."""
    if training.branch_from is not None:
        return "branch", training.branch_from
    return None if training.init_from is None else ("init", training.init_from)


def write_origin(folder: Path, origin: Origin) -> None:
    """Write a run's origin.json atomically. Raises TrainingError when it cannot be written."""
    write_json(folder / ORIGIN_FILE, dataclasses.asdict(origin))


def read_origin(folder: Path) -> Origin | None:
    """Read a run's origin.json, or return None if the run has none.

    Raises:
        CheckpointError: The file is unreadable or corrupt.
    """
    return read_optional_record(folder / ORIGIN_FILE, Origin)


def find_runs_from(output_dir: Path, kind: SourceKind, source: str) -> Iterator[tuple[Path, Origin]]:
    """Yield the folder and origin of each run in a directory that started from this source name."""
    for file in sorted(output_dir.glob(f"*/{ORIGIN_FILE}")):
        with suppress(CheckpointError):
            origin = read_origin(file.parent)
            if origin is not None and origin.kind == kind and Path(origin.source) == Path(source):
                yield file.parent, origin
