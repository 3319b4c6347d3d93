"""A training run that another program wrote, translated to llama_c4's names and step numbering."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any

from llama_c4.storage.metrics.records import Record

UNKNOWN_STATE = "published"
"""The state shown for an imported run whose files do not record how it ended."""


@dataclass(frozen=True, kw_only=True)
class ForeignRun:
    """An imported run, in the structure of a llama_c4 run folder.

    Attributes:
        settings: Dotted key → value. Keys under `run.` are ignored when runs are grouped by configuration.
        records: Rows of metrics.jsonl. `update` counts finished optimizer steps, and `targets` counts the tokens
            trained on so far.
        state: How the run ended, such as `finished`, or `UNKNOWN_STATE`.
        message: The format's name and other remarks for the report.
        lr: Peak learning rate.
        total_targets: The training budget, in tokens.
        totals: Fields of result.json in addition to the final validation.
        dynamics: Rows of dynamics/scalars.jsonl.
        environment: Fields of environment.json.
        assumptions: Conventions that the reader had to assume; shown to the user as warnings.
    """

    settings: Mapping[str, Any]
    records: Sequence[Record]
    state: str
    message: str
    lr: float | None = None
    total_targets: int | None = None
    totals: Record = field(default_factory=dict)
    dynamics: Sequence[Record] = ()
    environment: Record = field(default_factory=dict)
    assumptions: Sequence[str] = ()


def make_record(kind: str, update: int, batch_tokens: int | None) -> dict[str, Any]:
    """Create the common fields of a record taken after `update` updates of `batch_tokens` tokens each."""
    return {"kind": kind, "update": update, "targets": update * batch_tokens if batch_tokens else None}


def make_dynamics_record(step: int, batch_tokens: int | None) -> dict[str, Any]:
    """Create the common fields of the dynamics record of a zero-based step, measured before that step's update."""
    return make_record("dynamics", step, batch_tokens) | {"update": step + 1}


def keep_latest(records: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sort records by update. If a resumed run logged an update again, the later values replace the earlier values."""
    latest: dict[tuple[int, str], dict[str, Any]] = {}
    for record in records:
        latest.setdefault((record["update"], record["kind"]), {}).update(record)
    return sorted(latest.values(), key=lambda record: record["update"])


def rename_settings(
    settings: Mapping[str, Any], names: Mapping[str, str], *, metadata_patterns: Sequence[str]
) -> dict[str, Any]:
    """Rename settings by `names`. Move keys that match a metadata glob pattern under `run.`, which grouping ignores."""
    return {
        f"run.{key}" if any(fnmatchcase(key, pattern) for pattern in metadata_patterns) else names.get(key, key): value
        for key, value in settings.items()
    }
