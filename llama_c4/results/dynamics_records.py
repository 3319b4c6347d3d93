"""The dynamics of a run as records for figures: what it measured while it trained, and what was analysed afterwards.

Only reports read them: lists of runs and campaigns have no use for these files, which can be large.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeVar
from zipfile import BadZipFile

import numpy as np

from llama_c4.checkpoint.paths import ARRAYS_FOLDER
from llama_c4.metrics.readers import read_json, read_lines
from llama_c4.metrics.records import Record
from llama_c4.results.run_summary import RunSummary

R = TypeVar("R", bound=Record)

SHOWN_UPDATES = 5
"""Updates of which a figure shows a curve each, spread evenly over those that were measured."""
_CURVES = {
    "line/a_star": ("line/points", "line/changes"),
    "spectrum/trace": ("spectrum/grid", "spectrum/density"),
}
"""Number of a row → the arrays of the curve that was measured with it."""
_SECANT = "secant/"


def with_dynamics(run: RunSummary) -> RunSummary:
    """The run with its rows of dynamics/scalars.jsonl and the results of dynamics/analysis among its records.

    Rows are of kind `dynamics`, and some of them have the points of their curves too. Curvature that was analysed
    afterwards makes rows of the same kind and names; other results have the name of their study as kind. Of several
    about the weights of one update the latest counts; those of single packed workers are left out.
    """
    faults: list[str] = []
    scalars = run.path / "dynamics" / "scalars.jsonl"
    rows = [*map(dict, read_lines(scalars, faults))]
    measured = max((record.get("rows", 0) for record in run.records if record["kind"] == "dynamics_time"), default=0)
    if len(rows) < measured:
        faults.append(f"{scalars}: lacks measurements that the run has made (rows there: {len(rows)} of {measured})")
    for number, curve in _CURVES.items() if (run.path / ARRAYS_FOLDER).is_dir() else ():  # a published run may lack it
        for row in thinned([row for row in rows if row.get(number) is not None]):
            row |= _arrays(run.path / ARRAYS_FOLDER / f"update_{row['update']:08d}.npz", curve, faults)
    rows = [own for row in rows for own in _by_update(row)]
    rows += _results(run.path / "dynamics" / "analysis", faults)
    rows.sort(key=lambda row: row.get("targets") or 0)
    return dataclasses.replace(run, records=(*run.records, *rows), faults=(*run.faults, *faults))


def thinned(rows: Sequence[R]) -> list[R]:
    """At most so many of the rows, the first and the last among them."""
    places = np.linspace(0, len(rows) - 1, min(SHOWN_UPDATES, len(rows))).round().astype(int)
    return [rows[place] for place in places]


def _by_update(row: dict[str, Any]) -> list[dict[str, Any]]:
    """The row, with what it tells of the update before in a row of that one: a secant is known a gradient later.

    All updates have the same number of targets where there are secants: each takes the whole set.
    """
    if not (secant := {key: value for key, value in row.items() if key.startswith(_SECANT)}):
        return [row]
    before = row["update"] - 1
    head = {"kind": row["kind"], "update": before, "targets": row["targets"] * (before - 1) // before}
    return [head | secant, {key: value for key, value in row.items() if key not in secant}]


def _results(folder: Path, faults: list[str]) -> list[dict[str, Any]]:
    """Of every study and update the latest file."""
    latest: dict[tuple[str, int], dict[str, Any]] = {}
    for place in sorted(folder.glob("update_????????/*.json"), key=lambda place: place.stat().st_mtime_ns):
        record = dict(read_json(place, faults))
        if "kind" in record and "update" in record:
            arrays = place.with_suffix(".npz")
            record |= _arrays(arrays, None, faults) if arrays.exists() else {}
            latest[record["kind"], record["update"]] = record
    return [row | ({"kind": "dynamics"} if row["kind"] == "curvature" else {}) for row in latest.values()]


def _arrays(path: Path, names: tuple[str, ...] | None, faults: list[str]) -> dict[str, Any]:
    """Arrays of a .npz file by name; none where it is damaged."""
    try:
        with np.load(path, allow_pickle=False) as found:
            return {name: found[name] for name in names or found.files}
    except (OSError, ValueError, KeyError, BadZipFile) as error:
        faults.append(f"{path}: {error}")
        return {}
