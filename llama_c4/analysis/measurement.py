"""The `Study` protocol, for one analysis of one checkpoint, and the functions that run a study.

A study is split into parts: resumable work units that separate processes can compute independently.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from llama_c4.analysis.partial_results import Part, try_lock_folder
from llama_c4.runtime.atomic_io import atomic_write, explain_write_errors, write_json
from llama_c4.storage.metrics.records import to_strict


@dataclass(frozen=True)
class StudyResult:
    """Final result of a study.

    Attributes:
        scalars: Values keyed by `group/name`, with any standard error under `group/name_error`.
        arrays: Arrays keyed by `group/name`.
    """

    scalars: Mapping[str, Any]
    arrays: Mapping[str, np.ndarray] = field(default_factory=dict)


PartProgress = Mapping[str, Any]
"""Saved progress of a part, as JSON values; initially empty."""


class Study(Protocol):
    """One analysis of one checkpoint."""

    @property
    def name(self) -> str:
        """Prefix of the study's file names."""

    @property
    def settings(self) -> Mapping[str, Any]:
        """JSON values of all settings that affect the result, other than the weights and the run's config."""

    @property
    def parts(self) -> Sequence[str]:
        """Names of the study's parts."""

    def run(self, name: str, part: Part) -> None:
        """Compute the remaining work of a part, saving progress periodically."""

    def collect(self, progress: Mapping[str, PartProgress]) -> StudyResult | None:
        """Combine the saved progress of all parts into the result. Returns None if any part is unfinished."""


def run_study(study: Study, folder: Path, metadata: Mapping[str, Any]) -> Path | None:
    """Run all unfinished parts of a study that no other process has locked, then merge the results.

    The result is `NAME_IDENTITY.json`, with arrays in a matching `.npz`. The identity hashes everything that affects
    the result, so different settings or weights never overwrite an existing file.

    Args:
        study: The study to run.
        folder: Output folder.
        metadata: Leading fields of the JSON result, which identify the checkpoint, its weights and the run's settings.

    Returns:
        The path of the result, or None if other processes are still working on parts.
    """
    if not _build_result_path(study, folder, metadata).exists():
        for name in study.parts:
            run_part(study, name, folder, metadata)
    return merge_parts(study, folder, metadata)


def run_part(study: Study, name: str, folder: Path, metadata: Mapping[str, Any]) -> bool:
    """Finish one part. Returns False if another process has locked it."""
    part = Part(_build_result_path(study, folder, metadata).with_suffix(".parts") / name)
    with part.try_lock() as acquired:
        if acquired:
            study.run(name, part)
    return acquired


def merge_parts(study: Study, folder: Path, metadata: Mapping[str, Any]) -> Path | None:
    """Merge all parts and write the result. Returns its path, or None if other processes are not finished."""
    result_path = _build_result_path(study, folder, metadata)
    if result_path.exists():
        return result_path
    parts_dir = result_path.with_suffix(".parts")
    result = study.collect({name: Part(parts_dir / name).read() for name in study.parts})
    if result is None:
        return None
    record = {
        "kind": study.name,
        "identity": _compute_identity(study, metadata),
        **metadata,
        **to_strict(result.scalars),
    }
    with try_lock_folder(parts_dir) as acquired:  # several processes may finish at once
        if acquired and not result_path.exists():
            _write_result(result_path, {**record, "settings": dict(study.settings)}, result.arrays)
    return result_path if result_path.exists() else None


def _build_result_path(study: Study, folder: Path, metadata: Mapping[str, Any]) -> Path:
    return folder / f"{study.name}_{_compute_identity(study, metadata)[:8]}.json"


def _write_result(result_path: Path, record: Mapping[str, Any], arrays: Mapping[str, np.ndarray]) -> None:
    """Write the arrays before the JSON record, whose existence marks the result as complete."""
    if arrays:
        path = result_path.with_suffix(".npz")
        num_bytes = sum(array.nbytes for array in arrays.values())
        with explain_write_errors(path, needed_bytes=num_bytes), atomic_write(path) as file:
            np.savez(file, **arrays)  # type: ignore[arg-type]
    write_json(result_path, record)


def _compute_identity(study: Study, metadata: Mapping[str, Any]) -> str:
    """Compute the SHA-256 hex digest of everything that affects the result, as canonical JSON."""
    value = {"study": study.name, **metadata, "settings": study.settings}
    text = json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False)
    return hashlib.sha256(text.encode()).hexdigest()
