"""Select the scalar metrics that W&B and TensorBoard receive, and read a run's logged records."""

from __future__ import annotations

from pathlib import Path

from llama_c4.config.errors import CheckpointError
from llama_c4.storage.metrics.records import BUILT_IN_KINDS, Record, from_line

LAYER_GRADIENT_NORMS = "norm/grad/"
"""Prefix of the only per-layer statistic that W&B and TensorBoard receive. The others would add hundreds of charts."""


def select_scalars(record: Record) -> dict[str, float]:
    """Return the numeric fields of a record, under names such as `train/loss` (the record's kind, then the field)."""
    return {
        f"{record['kind']}/{key}": value
        for key, value in record.items()
        if key != "update"
        and isinstance(value, (int, float))
        and (key.count("/") < 2 or key.startswith(LAYER_GRADIENT_NORMS) or record["kind"] not in BUILT_IN_KINDS)
    }


def read_history(run_dir: Path) -> list[Record]:
    """Read a run's records, including training-dynamics measurements, in the order in which they were logged.

    Raises:
        CheckpointError: metrics.jsonl is missing, or a line is corrupt.
    """
    records = _read_records(run_dir / "metrics.jsonl")
    if not (dynamics := run_dir / "dynamics" / "scalars.jsonl").exists():
        return records
    # Records of the same optimizer step are ordered: training, dynamics, then evaluation.
    return sorted(
        [*records, *_read_records(dynamics)],
        key=lambda record: (record.get("update", 0), record["kind"] != "train", record["kind"] != "dynamics"),
    )


def _read_records(path: Path) -> list[Record]:
    try:
        lines = path.read_bytes().split(b"\n")
    except OSError as error:
        raise CheckpointError(
            f"{path} cannot be read ({error.strerror}). Expected a run folder with records."
        ) from error
    records: list[Record] = []
    for number, line in enumerate(lines[:-1], start=1):  # text after the last newline is still being written
        try:
            records.append(from_line(line))
        except ValueError as error:
            raise CheckpointError(f"{path}, line {number}: {error}") from error
    return records
