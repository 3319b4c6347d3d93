"""How fast runs train here by size, context and batch, and how large a batch their memory holds.

Each axis that is swept makes a line of the picture and a row of the table. Its batch is one micro-batch for each model
and is doubled until it does not fit any more. No torch in this process.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

from llama_c4.config.errors import ConfigError
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import FullBatchConfig, RunConfig
from llama_c4.config.sweep import Job, plan_sweep
from llama_c4.config.workers import dealt_workers
from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED
from llama_c4.tuning.cli import Columns, table
from llama_c4.tuning.interleave import Result
from llama_c4.tuning.measure import measure_runs
from llama_c4.tuning.protocol import MeasuredRun, Protocol
from llama_c4.tuning.records import LARGEST_MEMORY_SHARE, Tried, add_record, check_records, machine_settings
from llama_c4.tuning.tuner import describe

SMALLEST = 4
"""Sequences of the first micro-batch."""
SIZE = "training.micro_batch_size"
DOUBLED = ("training.batch_tokens", SIZE)
COLUMNS: Columns = {
    "sequences": lambda row: f"{row['sequences']}",
    "targets/s": lambda row: f"{row['targets_per_second']:,.0f}",
    "utilization": lambda row: f"{row['utilization']:.0%}",
    "GiB": lambda row: _gib(row["peak_memory_bytes"]),
    "most sequences": lambda row: f"{'' if row['is_full'] else '≥ '}{row['most_sequences']}",
    "their GiB": lambda row: _gib(row["most_bytes"]),
}


def run_throughput_benchmark(overrides: Sequence[str], protocol: Protocol, *, records: Path) -> int:
    """The command `benchmark-throughput`: print, record and draw the rate of every batch.

    Args:
        overrides: The recipes, as for a sweep: commas make several.
        protocol: How each batch is measured.
        records: File that the results are added to; the picture lies beside it.
    Returns:
        0; 1 if a recipe has no result or ended by something else than memory and time; 130 after Ctrl-C.
    Raises:
        ConfigError: A recipe is faulty, or has no batch that could be doubled.
        TrainingError: Results cannot be written.
    """
    jobs = plan_sweep(overrides)
    _check(jobs)
    check_records(records)
    found: dict[str, list[Tried]] = {}
    is_interrupted = False
    try:
        for job in jobs:
            name = job.label if len(jobs) > 1 else "recipe"
            _double(job, name, protocol, records, found.setdefault(name, []))
    except KeyboardInterrupt:  # an hour may have gone into what is known by now
        is_interrupted = True
        print("\ninterrupted: so far")
    print(table(COLUMNS, {label: _row(tried) for label, tried in found.items() if tried}))
    measured = {label: own for label, tried in found.items() if (own := [one for one in tried if one.rate])}
    if measured:
        from llama_c4.tuning.figures import throughput_picture, write_picture  # matplotlib

        write_picture(records.with_name("benchmark-throughput.png"), throughput_picture(measured))
    if is_interrupted:
        return EXIT_INTERRUPTED
    ends = [
        tried[0].rate and (_is_full(tried[-1]) or tried[-1].result["status"] == "time_out") for tried in found.values()
    ]
    return int(not all(ends))


def _check(jobs: Sequence[Job]) -> None:
    typed = {key for job in jobs for key in read_overrides(job.overrides).values}
    if chosen := [key for key in DOUBLED if key in typed]:
        raise ConfigError(f"{chosen[0]} is what this benchmark doubles; leave it out")
    for job in jobs:
        MeasuredRun(job.config)
        if isinstance(job.config.trainer, FullBatchConfig):
            raise ConfigError("trainer=full_batch has one batch, its whole set; measure it with llama-c4 benchmark")


def _double(job: Job, name: str, protocol: Protocol, records: Path, found: list[Tried]) -> None:
    """Measure one recipe with ever larger batches, until one has no rate."""
    size = SMALLEST
    while not found or found[-1].rate:
        print(f"{name}, {size} sequences: ", end="", flush=True)
        config = with_micro_batch(job.config, size)
        run = MeasuredRun(config, is_paced=True, memory_share=LARGEST_MEMORY_SHARE)
        result = measure_runs({"it": run}, protocol)["it"]
        tried = Tried({SIZE: size}, result | {"machine_settings": machine_settings(config)})
        found.append(tried)
        print(describe(tried), flush=True)
        add_record(records, job.overrides, tried.settings, tried.result)
        size *= 2


def with_micro_batch(config: RunConfig, size: int) -> RunConfig:
    """The same run with updates of one micro-batch of so many sequences for each model."""
    batch = size * config.model.context_length * dealt_workers(config.topology)
    training = dataclasses.replace(cast("Any", config.training), micro_batch_size=size, batch_tokens=batch)
    return cast("RunConfig", dataclasses.replace(cast("Any", config), training=training))


def _row(tried: Sequence[Tried]) -> Result:
    """The fastest batch of a recipe and the largest, or why there is none."""
    measured = [one for one in tried if one.rate]
    if not measured:
        reason = tried[0].result.get("reason", f"{SMALLEST} sequences need more than {LARGEST_MEMORY_SHARE:.0%}")
        return {"status": tried[0].result["status"].replace("measured", "memory"), "reason": reason}
    best, most = max(measured, key=lambda one: one.rate), measured[-1]
    of_most = {"most_sequences": most.settings[SIZE], "most_bytes": most.result["peak_memory_bytes"]}
    return {**best.result, "sequences": best.settings[SIZE], **of_most, "is_full": _is_full(tried[-1])}


def _is_full(tried: Tried) -> bool:
    """Whether a batch does not fit: the kernel kills who takes the last of the host's memory."""
    return not tried.rate and tried.result["status"] in ("measured", "device_memory", "host_memory", "killed")


def _gib(size: int | None) -> str:
    return "" if size is None else f"{size / 2**30:.2f}"
