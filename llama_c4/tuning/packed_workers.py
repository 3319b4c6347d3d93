"""One update of N packed workers, of the same workers one after another, and of one synchronous model, side by side.

All have the same global batch and start from the same weights. Sequential workers do the packed workers' work, which
their losses show; the synchronous model sees all rows as one micro-batch. How they are measured stands in `training`,
and where the time goes in `parts`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from pydantic import ValidationError

from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import PackedConfig, RunConfig
from llama_c4.config.validation.rules import check_rules
from llama_c4.runtime.atomic_io import append_json_line
from llama_c4.tuning.cli import Columns, table, times
from llama_c4.tuning.interleave import Result
from llama_c4.tuning.measure import measure_runs
from llama_c4.tuning.protocol import MeasuredRun, Protocol, one_model
from llama_c4.tuning.records import check_records

NUM_WORKERS = (4, 8)
PARTS = ("forward_backward", "clip", "mix", "optimizer", "rest")


def run_packed_benchmark(
    overrides: Sequence[str],
    protocol: Protocol,
    *,
    num_workers: Sequence[int],
    records: Path,
    profile: Path | None,
) -> int:
    """The command `benchmark-packed`: print, record and draw every candidate.

    Args:
        overrides: The recipe, as for training; without a packed topology, that of four workers.
        protocol: How each is measured.
        num_workers: Each N; none takes that of the topology, or 4 and 8 where no packed one is chosen.
        records: File that the results are added to; the picture lies beside it.
        profile: Folder for a trace and a table of operators of each candidate.
    Returns:
        0, or 1 if a candidate has no result.
    Raises:
        ConfigError: The recipe does not go with these workers.
        TrainingError: Results cannot be written.
    """
    config = compose_config(overrides)
    if not isinstance(config.topology, PackedConfig):
        words = _packed_words(config.training.batch_tokens, config.model.context_length)
        config, num_workers = compose_config([*overrides, *words]), num_workers or NUM_WORKERS
    counts = num_workers or [cast("PackedConfig", config.topology).num_workers]
    configs = {count: with_workers(config, count) for count in dict.fromkeys(counts)}
    check_records(records, profile)
    results: dict[int, dict[str, Result]] = {}
    for count, own in configs.items():
        folder = None if profile is None else profile / f"{count}-workers"
        results[count] = measure_runs(runs_of(own, profile=folder), protocol)
        print(f"{count} workers, {own.training.batch_tokens:,} targets an update")
        print(table(columns_of(results[count]), results[count]), flush=True)
        for name, result in results[count].items():
            about = {"benchmark": "packed", "overrides": list(overrides), "num_workers": count, "candidate": name}
            append_json_line(records, about | result)
    measured = [result["status"] == "measured" for found in results.values() for result in found.values()]
    if not any(measured):
        return 1
    if profile is not None:
        print(f"profiles: {profile}/N-workers/CANDIDATE/trace.json (for ui.perfetto.dev), operators.txt")
    from llama_c4.tuning.figures import packed_picture, write_picture  # matplotlib, which candidates do not need

    write_picture(records.with_name("benchmark-packed.png"), packed_picture(results))
    return int(not all(measured))


def _packed_words(batch_tokens: int, context_length: int) -> list[str]:
    """What makes the run of one model one of four workers with the same batch."""
    size = max(1, batch_tokens // (4 * context_length))
    return ["topology=packed4_awc", f"training.batch_tokens={batch_tokens}", f"training.micro_batch_size={size}"]


def with_workers(config: RunConfig, num_workers: int) -> RunConfig:
    """The same run and global batch with another number of workers, whose micro-batches follow.

    Raises:
        ConfigError: The batch does not divide among them, or something else does not go with them.
    """
    topology = cast("PackedConfig", config.topology)
    faults = []
    if topology.streams != "split":
        faults.append(
            f"topology.streams={topology.streams} gives every worker a whole batch, and one model has but one; "
            "set topology.streams=split"
        )
    if topology.adaptive_consensus is not None:
        faults.append("topology.adaptive_consensus is not followed by sequential workers; choose another topology")
    micro_batch_size = max(1, config.training.batch_tokens // (num_workers * config.model.context_length))
    try:
        topology = dataclasses.replace(cast("Any", topology), num_workers=num_workers)
    except ValidationError as error:
        raise ConfigError(f"topology.num_workers={num_workers}: {error.errors()[0]['msg'].lower()}") from error
    changed = dataclasses.replace(
        cast("Any", config),
        topology=topology,
        training=dataclasses.replace(cast("Any", config.training), micro_batch_size=micro_batch_size),
    )
    if faults := faults or check_rules(changed):
        raise ConfigError(*faults)
    return changed


def runs_of(config: RunConfig, *, profile: Path | None) -> dict[str, MeasuredRun]:
    """The three candidates of a packed run."""
    rows = config.training.batch_tokens // config.model.context_length
    training = dataclasses.replace(cast("Any", config.training), micro_batch_size=rows)
    runtime = cast("Any", config.runtime)
    if runtime.batch_workers == "auto":  # on a CPU that takes turns, as the sequential ones do
        runtime = dataclasses.replace(runtime, batch_workers=True)
    found = {
        "packed": MeasuredRun(dataclasses.replace(cast("Any", config), runtime=runtime)),
        "sequential": MeasuredRun(config, is_sequential=True),
        "synchronous": MeasuredRun(dataclasses.replace(cast("Any", one_model(config, 0)), training=training)),
    }
    return {name: dataclasses.replace(run, profile=profile and profile / name) for name, run in found.items()}


def columns_of(results: Mapping[str, Result]) -> Columns:
    """Rate, how many times as fast packed workers are, milliseconds of the parts of an update, memory, loss."""

    def milliseconds(part: str) -> Callable[[Result], str]:
        return lambda row: f"{1000 * row['part_seconds'][part]:.2f}"

    return {
        "targets/s": lambda row: f"{row['targets_per_second']:,.0f}",
        "packed is": lambda row: times(results["packed"], row, "windows"),
        **{f"{part.replace('_', '-')} ms": milliseconds(part) for part in PARTS},
        "peak MiB": lambda row: "" if row["peak_memory_bytes"] is None else f"{row['peak_memory_bytes'] / 2**20:.0f}",
        "last loss": lambda row: f"{row['losses'][-1]:.5f}",
    }
