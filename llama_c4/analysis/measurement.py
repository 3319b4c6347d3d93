"""What every analysis of a state is to the command: parts that processes share out, and one record at the end."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from llama_c4.analysis.partial_results import Part, taken
from llama_c4.config.errors import TrainingError
from llama_c4.metrics.records import to_strict
from llama_c4.runtime.atomic_io import replace_file, write_failure, write_json


@dataclass(frozen=True)
class Findings:
    """Attributes:
    numbers: `group/name` → value, with `group/name_error` beside it where it has one.
    arrays: `group/name` → array.
    """

    numbers: Mapping[str, Any]
    arrays: Mapping[str, np.ndarray] = field(default_factory=dict)


PartProgress = Mapping[str, Any]
"""What is done of a part, as plain JSON values; empty at first."""


class Study(Protocol):
    """One analysis of one state."""

    @property
    def name(self) -> str:
        """Of its files."""

    @property
    def settings(self) -> Mapping[str, Any]:
        """What decides its numbers beside the weights and the recipe of the run; plain JSON values."""

    @property
    def parts(self) -> Sequence[str]:
        """Names of its parts."""

    def run(self, name: str, part: Part) -> None:
        """Do what is left of a part, saving on the way."""

    def collect(self, progress: Mapping[str, PartProgress]) -> Findings | None:
        """The result from what all parts have kept; None while one is not done."""


def run_study(study: Study, folder: Path, head: Mapping[str, Any]) -> Path | None:
    """Do an analysis, or those parts of it that no other process is doing; what was done before is not done again.

    The result is `NAME_IDENTITY.json`, with arrays beside it in `.npz`. The identity is that of everything that decides
    its numbers, so other settings or weights make another file and never replace one.

    Args:
        head: What the record begins with: the state, its weights, the recipe.
    Returns:
        The file with the record; None where other processes are still at work on parts.
    """
    if not _place(study, folder, head).exists():
        for name in study.parts:
            run_part(study, name, folder, head)
    return put_together(study, folder, head)


def run_part(study: Study, name: str, folder: Path, head: Mapping[str, Any]) -> bool:
    """Do what is left of a part; gives False where another process is doing it."""
    part = Part(_place(study, folder, head).with_suffix(".parts") / name)
    with part.taken() as is_ours:
        if is_ours:
            study.run(name, part)
    return is_ours


def put_together(study: Study, folder: Path, head: Mapping[str, Any]) -> Path | None:
    """Write the result from what all parts have kept. Returns as `run_study`."""
    place = _place(study, folder, head)
    if place.exists():
        return place
    work = place.with_suffix(".parts")
    found = study.collect({name: Part(work / name).read() for name in study.parts})
    if found is None:
        return None
    record = {"kind": study.name, "identity": _identity(study, head), **head, **to_strict(found.numbers)}
    with taken(work) as is_ours:  # processes that end together would write the same files
        if is_ours and not place.exists():
            _write(place, {**record, "settings": dict(study.settings)}, found.arrays)
    return place if place.exists() else None


def _place(study: Study, folder: Path, head: Mapping[str, Any]) -> Path:
    return folder / f"{study.name}_{_identity(study, head)[:8]}.json"


def _write(place: Path, record: Mapping[str, Any], arrays: Mapping[str, np.ndarray]) -> None:
    """The arrays first: the record says that all is there."""
    if arrays:
        path = place.with_suffix(".npz")
        try:
            with replace_file(path) as file:
                np.savez(file, **arrays)  # type: ignore[arg-type]
        except OSError as error:
            needed = sum(array.nbytes for array in arrays.values())
            raise TrainingError(write_failure(path, error, needed_bytes=needed)) from error
    write_json(place, record)


def _identity(study: Study, head: Mapping[str, Any]) -> str:
    """SHA-256 over canonical JSON of all that decides the numbers, hex."""
    value = {"study": study.name, **head, "settings": study.settings}
    text = json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False)
    return hashlib.sha256(text.encode()).hexdigest()
