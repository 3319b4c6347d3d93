"""What benchmarks of training measured, a line each; a later forecast finds the rate of the same run again."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, final

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.identity import settings_of_kind
from llama_c4.config.schema import RunConfig
from llama_c4.runtime.atomic_io import append_json_line, write_failure

RECORDS = Path("outputs/benchmarks.jsonl")
WITHOUT_EFFECT = ("runtime.device", "evaluation.batch_size")
"""Of `machine_settings`, what the rate does not depend on: the device itself has its name in the record."""

LARGEST_MEMORY_SHARE = 0.9
"""A candidate above it is not chosen: evaluation and a fragmented heap need the rest. One that is estimated above it
does not start. Nor is one chosen for which CUDA's allocator had to give memory back to get some: it is at the limit
too, and its speed is a matter of luck."""
Settings = Mapping[str, Any]
"""Dotted key of a machine setting → value."""


@final
@dataclass(frozen=True)
class Tried:
    """Settings and what came out, see `turns.Result`."""

    settings: Settings
    result: Mapping[str, Any]

    @property
    def rate(self) -> float:
        """Targets per second; 0 for what cannot be chosen."""
        found = self.result
        if found["status"] != "measured" or (found["memory_share"] or 0) > LARGEST_MEMORY_SHARE:
            return 0.0
        return 0.0 if found["allocation_retries"] else found["targets_per_second"]


def machine_settings(config: RunConfig) -> dict[str, Any]:
    """Dotted key → value of all that `runtime=tuned` brings: what the speed depends on beside recipe and machine."""
    found = settings_of_kind(config, "machine")
    return {
        **{key: value for key, value in found.items() if key.startswith("runtime.") and key != "runtime.tuned_for"},
        "training.micro_batch_size": config.training.micro_batch_size,
        "evaluation.batch_size": config.evaluation.batch_size,
    }


def check_records(records: Path, profile: Path | None = None) -> None:
    """Make sure that results can be written, before minutes are spent on them.

    Args:
        records: The file of lines.
        profile: Folder for profiles, if any.
    Raises:
        TrainingError: They cannot.
    """
    place = records
    try:
        records.parent.mkdir(parents=True, exist_ok=True)
        records.open("ab").close()
        if profile is not None:
            place = profile
            profile.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise TrainingError(write_failure(place, error, needed_bytes=0)) from error


def add_record(records: Path, overrides: Sequence[str], settings: Mapping[str, Any], result: Mapping[str, Any]) -> None:
    """Write down a candidate and what came out."""
    check_records(records)
    line = {"benchmark": "training", "overrides": list(overrides), **result, "settings": dict(settings)}
    append_json_line(records, line)


def recorded_rate(records: Path, config: RunConfig, *, tuned_for: str, is_compiled: bool) -> float | None:
    """Targets per second as last measured for the same machine, shape and batch with the settings of this run.

    Args:
        records: The file of lines.
        config: Of the run.
        tuned_for: Machine and shape, as the records name them.
        is_compiled: What `runtime.compile` comes to.
    Returns:
        None where nothing like it was measured.
    Raises:
        CheckpointError: A line is damaged.
    """
    if not records.is_file():
        return None
    own = machine_settings(config) | {"runtime.compile": is_compiled}

    def is_same(line: Mapping[str, Any]) -> bool:
        settings = line.get("machine_settings", {}) | line["settings"]
        return all(key in own and own[key] == value for key, value in settings.items() if key not in WITHOUT_EFFECT)

    rates = [
        line["targets_per_second"]
        for line in _lines(records)
        if line["benchmark"] == "training" and line["status"] == "measured" and line["tuned_for"] == tuned_for
        if is_same(line)
    ]
    return rates[-1] if rates else None


def _lines(records: Path) -> Iterator[dict[str, Any]]:
    """The whole ones: what a killed writer left behind the last of them is cut when the next one comes."""
    data = records.read_bytes()
    for number, line in enumerate(data[: data.rfind(b"\n") + 1].splitlines(), 1):
        try:
            found = json.loads(line)
            found["benchmark"]
        except (ValueError, TypeError, KeyError) as error:
            raise CheckpointError(f"{records}, line {number}: is no record of a benchmark; remove the line") from error
        yield found
