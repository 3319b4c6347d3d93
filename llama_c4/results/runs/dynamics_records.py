"""Load a run's training dynamics for figures: online measurements and post-hoc analyses of checkpoints.

These files can be large, so only reports read them; run listings and sweeps do not.
"""

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np

from llama_c4.results.runs.run_summary import Metrics, RunSummary
from llama_c4.storage.checkpoint.paths import ARRAYS_FOLDER
from llama_c4.storage.metrics.records import Record, read_json, read_lines

MAX_PLOTTED_UPDATES = 5
"""Maximum number of updates that get a curve in a figure, evenly spaced over the measured updates."""
_CURVES = {
    "line/a_star": ("line/points", "line/changes"),
    "spectrum/trace": ("spectrum/grid", "spectrum/density"),
}
"""Scalar key → names of the arrays (x, y) of the curve that is measured together with that scalar."""
_SECANT_PREFIX = "secant/"


def load_dynamics(run: RunSummary) -> RunSummary:
    """Return a copy of the run whose records include dynamics/scalars.jsonl and the results in dynamics/analysis.

    Rows of scalars.jsonl and post-hoc curvature results have the kind `dynamics`. Other post-hoc results have their
    analysis name as the kind. A few rows also get the arrays of their curves, for plotting.

    If an analysis was repeated for an update, the newest result is used. Results for individual workers of simulated
    decentralized training are skipped.
    """
    errors: list[str] = []
    scalars = run.path / "dynamics" / "scalars.jsonl"
    scalar_rows = [dict(row) for row in read_lines(scalars, errors)]
    logged_counts = [record.get("rows", 0) for record in run.records if record["kind"] == "dynamics_time"]
    expected_rows = max(logged_counts, default=0)
    if len(scalar_rows) < expected_rows:
        errors.append(f"{scalars}: measurements are missing (found {len(scalar_rows)} of {expected_rows} rows)")

    arrays_folder = run.path / ARRAYS_FOLDER
    if arrays_folder.is_dir():  # a downloaded run may lack the arrays
        for scalar_key, array_keys in _CURVES.items():
            measured_rows = [row for row in scalar_rows if row.get(scalar_key) is not None]
            for row in subsample_rows(measured_rows):
                row.update(_read_arrays(arrays_folder / f"update_{row['update']:08d}.npz", array_keys, errors))

    rows: list[dict[str, Any]] = []
    for row in scalar_rows:
        rows += _split_secant_row(row)
    rows += _read_analysis_results(run.path / "dynamics" / "analysis", errors)
    rows.sort(key=lambda row: row.get("targets") or 0)  # by tokens trained on
    metrics = Metrics.from_records((*run.records, *rows))
    return dataclasses.replace(run, metrics=metrics, errors=(*run.errors, *errors))


def subsample_rows[R: Record](rows: Sequence[R]) -> list[R]:
    """Select at most `MAX_PLOTTED_UPDATES` evenly spaced rows, including the first and the last."""
    num_selected = min(MAX_PLOTTED_UPDATES, len(rows))
    indices = np.linspace(0, len(rows) - 1, num_selected).round().astype(int)
    return [rows[index] for index in indices]


def _split_secant_row(row: dict[str, Any]) -> list[dict[str, Any]]:
    """Move a row's secant statistics into a separate row for the previous update, which is the update they describe.

    A secant (the gradient difference across an update) needs the next gradient, so it is logged one update late.
    Secants exist only in full-batch runs, where all updates have the same number of tokens.
    """
    secant = {key: value for key, value in row.items() if key.startswith(_SECANT_PREFIX)}
    if not secant:
        return [row]
    previous_update = row["update"] - 1
    previous_row = {
        "kind": row["kind"],
        "update": previous_update,
        "targets": row["targets"] * (previous_update - 1) // previous_update,
    }
    current_row = {key: value for key, value in row.items() if key not in secant}
    return [previous_row | secant, current_row]


def _read_analysis_results(folder: Path, errors: list[str]) -> list[dict[str, Any]]:
    """Read the newest result file of each analysis and update."""
    latest: dict[tuple[str, int], dict[str, Any]] = {}
    for path in sorted(folder.glob("update_????????/*.json"), key=lambda path: path.stat().st_mtime_ns):
        record = dict(read_json(path, errors))
        if "kind" in record and "update" in record:
            arrays = path.with_suffix(".npz")
            if arrays.exists():
                record |= _read_arrays(arrays, None, errors)
            latest[record["kind"], record["update"]] = record
    for record in latest.values():
        if record["kind"] == "curvature":
            record["kind"] = "dynamics"
    return list(latest.values())


def _read_arrays(path: Path, names: tuple[str, ...] | None, errors: list[str]) -> dict[str, Any]:
    """Read arrays from an .npz file by name. If the file is corrupt, append to `errors` and return no arrays."""
    try:
        with np.load(path, allow_pickle=False) as archive:
            return {name: archive[name] for name in names or archive.files}
    except (OSError, ValueError, KeyError, BadZipFile) as error:
        errors.append(f"{path}: {error}")
        return {}
