"""A run of another program, translated to our names and step conventions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any

from llama_c4.metrics.records import Record

UNKNOWN_STATE = "published"
"""The state of a run whose files do not record how it ended."""


@dataclass(frozen=True, kw_only=True)
class ForeignRun:
    """The contents of an equivalent run folder.

    Attributes:
        settings: Dotted key → value. Keys under `run.` do not distinguish recipes.
        records: Rows of metrics.jsonl; `update` counts finished updates and `targets` is cumulative.
        message: The format's name and other remarks for the report.
        lr: Peak learning rate.
        total_targets: The training budget.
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
    """Start a record that was taken after `update` updates of constant size."""
    return {"kind": kind, "update": update, "targets": update * batch_tokens if batch_tokens else None}


def make_dynamics_record(step: int, batch_tokens: int | None) -> dict[str, Any]:
    """Start the dynamics record of a zero-based step, which is measured at the weights before its update."""
    return make_record("dynamics", step, batch_tokens) | {"update": step + 1}


def keep_latest(records: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sort records by update. Where a resumed run logged an update again, the later values win."""
    latest: dict[tuple[int, str], dict[str, Any]] = {}
    for record in records:
        latest.setdefault((record["update"], record["kind"]), {}).update(record)
    return sorted(latest.values(), key=lambda record: record["update"])


def rename_settings(
    settings: Mapping[str, Any], names: Mapping[str, str], *, not_recipe: Sequence[str]
) -> dict[str, Any]:
    """Rename settings, and move those that match a glob pattern of `not_recipe` under `run.`."""
    return {
        f"run.{key}" if any(fnmatchcase(key, pattern) for pattern in not_recipe) else names.get(key, key): value
        for key, value in settings.items()
    }
