"""JSONL records of training benchmarks. Cost forecasts look up a run's measured throughput here.

Machine settings are the settings that affect speed and memory, such as the micro-batch size and compilation. A
candidate is one combination of them.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, final

from llama_c4.config.errors import CheckpointError
from llama_c4.config.identity import select_settings
from llama_c4.config.removed_settings import drop_removed_keys
from llama_c4.config.schema import RunConfig
from llama_c4.runtime.atomic_io import append_json_line, explain_write_errors

BENCHMARKS_FILE = Path("outputs/benchmarks.jsonl")
IGNORED_SETTINGS = ("runtime.device", "evaluation.batch_size")
"""Machine settings that are ignored when matching records. The record identifies the device in `tuned_for`."""

LARGEST_MEMORY_SHARE = 0.9
"""Maximum fraction of device memory that a candidate may use; evaluation and fragmentation need the rest.

A candidate is not started if its estimated memory exceeds this fraction, and is not selected if its measured peak does.
A candidate with CUDA allocation retries is not selected either: it is also at the memory limit, and its throughput is
erratic.
"""
Settings = Mapping[str, Any]
"""Dotted key of a machine setting → value."""


@final
@dataclass(frozen=True)
class CandidateResult:
    """A candidate's settings and its benchmark result (see `interleave.Result`)."""

    settings: Settings
    result: Mapping[str, Any]

    @property
    def is_usable(self) -> bool:
        """True if the candidate was measured and stayed within the memory limit."""
        result = self.result
        if result["status"] != "measured":
            return False
        return (result["memory_share"] or 0) <= LARGEST_MEMORY_SHARE and not result["allocation_retries"]

    @property
    def throughput(self) -> float:
        """Tokens per second of a measured candidate."""
        return self.result["targets_per_second"]


def find_fastest(candidates: Iterable[CandidateResult]) -> CandidateResult | None:
    """Find the usable candidate with the highest throughput."""
    usable = [candidate for candidate in candidates if candidate.is_usable]
    return max(usable, key=lambda candidate: candidate.throughput, default=None)


def get_machine_settings(config: RunConfig) -> dict[str, Any]:
    """Return the speed-related settings that `runtime=tuned` controls, by dotted key."""
    settings: dict[str, Any] = {}
    for key, value in select_settings(config, "machine").items():
        if key.startswith("runtime.") and key != "runtime.tuned_for":
            settings[key] = value
    settings["training.micro_batch_size"] = config.training.micro_batch_size
    settings["evaluation.batch_size"] = config.evaluation.batch_size
    return settings


def check_output_writable(records: Path, profile: Path | None = None) -> None:
    """Check that the results can be written, before spending minutes on measuring.

    Args:
        records: The JSONL file.
        profile: Folder for profiler output, if any.

    Raises:
        TrainingError: A path is not writable.
    """
    with explain_write_errors(records):
        records.parent.mkdir(parents=True, exist_ok=True)
        records.open("ab").close()
    if profile is not None:
        with explain_write_errors(profile):
            profile.mkdir(parents=True, exist_ok=True)


def add_record(records: Path, overrides: Sequence[str], settings: Mapping[str, Any], result: Mapping[str, Any]) -> None:
    """Append a candidate's settings and result to the records."""
    check_output_writable(records)
    record = {"benchmark": "training", "overrides": list(overrides), **result, "settings": dict(settings)}
    append_json_line(records, record)


def find_recorded_rate(records: Path, config: RunConfig, *, tuned_for: str, is_compiled: bool) -> float | None:
    """Look up the latest throughput measured for this run's machine, model shape, batch and settings.

    Args:
        records: The JSONL file.
        config: The run's config.
        tuned_for: Description of the machine and shape, as stored in the records.
        is_compiled: Resolved value of `runtime.compile`.

    Returns:
        Tokens per second, or None if no record matches.

    Raises:
        CheckpointError: A line is corrupt.
    """
    if not records.is_file():
        return None
    run_settings = get_machine_settings(config) | {"runtime.compile": is_compiled}

    def matches(record: Mapping[str, Any]) -> bool:
        settings = drop_removed_keys(record.get("machine_settings", {}) | record["settings"])
        compared_keys = [key for key in settings if key not in IGNORED_SETTINGS]
        return all(key in run_settings and run_settings[key] == settings[key] for key in compared_keys)

    latest_rate = None
    for record in _read_records(records):
        if record["benchmark"] != "training" or record["status"] != "measured":
            continue
        if record["tuned_for"] == tuned_for and matches(record):
            latest_rate = record["targets_per_second"]
    return latest_rate


def _read_records(records: Path) -> Iterator[dict[str, Any]]:
    """Yield the complete records. A partial last line from a killed writer is ignored; the next append removes it."""
    data = records.read_bytes()
    complete_lines = data[: data.rfind(b"\n") + 1].splitlines()
    for number, line in enumerate(complete_lines, start=1):
        try:
            record = json.loads(line)
            record["benchmark"]  # raises unless the line is an object with this key
        except (ValueError, TypeError, KeyError) as error:
            raise CheckpointError(
                f"{records}, line {number}: not a valid benchmark record. Remove the line."
            ) from error
        yield record
