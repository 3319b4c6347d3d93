"""Benchmark packed workers, which share one forward pass.

The packed workers are compared with the same workers run sequentially, and with one ordinary (synchronous) model. All
three candidates use the same global batch and initial weights. The sequential and the packed workers do the same
computation, which their losses confirm. The synchronous model processes the whole batch as one micro-batch. See
`timed_run` for the measurement and `stopwatch` for the breakdown by phase.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import cast

from pydantic import ValidationError

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import PackedConfig, RunConfig
from llama_c4.config.validation.rules import check_rules, list_worker_code
from llama_c4.log import get_logger
from llama_c4.run.compose import compose_config
from llama_c4.runtime.atomic_io import append_json_line
from llama_c4.tools.profiling.cli import Columns, format_ratio, format_table
from llama_c4.tools.profiling.interleave import Result
from llama_c4.tools.profiling.measure import measure_runs
from llama_c4.tools.profiling.protocol import PHASES, MeasuredRun, TimingProtocol, build_single_model_config
from llama_c4.tools.profiling.records import check_output_writable
lazy from llama_c4.tools.profiling.figures import render_packed_figure, write_figure

logger = get_logger(__name__)

NUM_WORKERS = (4, 8)


def run_packed_benchmark(
    overrides: Sequence[str],
    protocol: TimingProtocol,
    *,
    num_workers: Sequence[int],
    records: Path,
    profile: Path | None,
) -> int:
    """Run `llama-c4 benchmark --packed`: measure, print, record and plot every candidate.

    Args:
        overrides: Config overrides, as for `llama-c4 train`. If they select a single model, `topology=packed4_awc`
            (four workers, adapt-while-combine gossip) is added.
        protocol: Timing settings.
        num_workers: Worker counts to measure. If empty, uses the topology's count, or 4 and 8 if it is not packed.
        records: File to append the results to. The figure is written next to it.
        profile: Folder for each candidate's profiler trace and operator table.

    Returns:
        0, or 1 if a candidate failed.

    Raises:
        ConfigError: The config is incompatible with a worker count.
        TrainingError: The results cannot be written.
    """
    config = compose_config(overrides)
    if not config.topology.is_packed:
        batch_tokens = config.training.batch_tokens  # the four workers share the single model's batch
        micro_batch_size = max(1, batch_tokens // (4 * config.model.context_length))
        packed_overrides = [
            "topology=packed4_awc",
            f"training.batch_tokens={batch_tokens}",
            f"training.micro_batch_size={micro_batch_size}",
        ]
        config = compose_config([*overrides, *packed_overrides])
        num_workers = num_workers or NUM_WORKERS
    worker_counts = num_workers or [cast("PackedConfig", config.topology).num_workers]
    configs = {count: replace_num_workers(config, count) for count in dict.fromkeys(worker_counts)}
    check_output_writable(records, profile)

    results: dict[int, dict[str, Result]] = {}
    succeeded = []
    for count, worker_config in configs.items():
        folder = None if profile is None else profile / f"{count}-workers"
        results[count] = measure_runs(build_candidates(worker_config, profile=folder), protocol)
        print(f"{count} workers, {worker_config.training.batch_tokens:,} tokens per update")
        print(format_table(build_columns(results[count]), results[count]), flush=True)
        for name, result in results[count].items():
            metadata = {"benchmark": "packed", "overrides": list(overrides), "num_workers": count, "candidate": name}
            append_json_line(records, metadata | result)
            succeeded.append(result["status"] == "measured")

    if not any(succeeded):
        return 1
    if profile is not None:
        logger.info(f"profiles: {profile}/N-workers/CANDIDATE/trace.json (for ui.perfetto.dev), operators.txt")
    write_figure(records.with_name("benchmark-packed.png"), render_packed_figure(results))
    return 0 if all(succeeded) else 1


def replace_num_workers(config: RunConfig, num_workers: int) -> RunConfig:
    """Return the config with a different number of workers, adjusting the micro-batch to keep the global batch.

    Raises:
        ConfigError: The batch is not divisible among the workers, or another setting is incompatible.
    """
    topology = cast("PackedConfig", config.topology)
    errors = []
    if topology.streams != "split":
        errors.append(
            f"topology.streams={topology.streams} gives every worker a full batch, which cannot be compared with a "
            "single model. Set topology.streams=split."
        )
    if topology.adaptive_consensus is not None:
        errors.append("topology.adaptive_consensus is not supported by sequential workers. Choose another topology.")
    if topology.local_steps > 1 or topology.outer is not None:
        errors.append(
            "topology.local_steps and topology.outer are not supported by sequential workers. Choose another topology."
        )
    for part in list_worker_code(config):
        errors.append(f"{part}: sequential workers do not support custom code. Remove it, or omit --packed.")

    micro_batch_size = max(1, config.training.batch_tokens // (num_workers * config.model.context_length))
    if config.training.micro_batch_size < config.model_batch_sequences:  # the user has chosen to accumulate
        micro_batch_size = min(micro_batch_size, config.training.micro_batch_size)
    try:
        topology = dataclasses.replace(topology, num_workers=num_workers)
    except ValidationError as error:
        raise ConfigError(f"topology.num_workers={num_workers}: {error.errors()[0]['msg'].lower()}") from error
    new_config = apply_settings(config, {"topology": topology, "training.micro_batch_size": micro_batch_size})
    errors = errors or check_rules(new_config)
    if errors:
        raise ConfigError(*errors)
    return new_config


def build_candidates(config: RunConfig, *, profile: Path | None) -> dict[str, MeasuredRun]:
    """Build the packed, sequential and synchronous candidates for a packed run."""
    batch_sequences = config.training.batch_tokens // config.model.context_length
    synchronous = apply_settings(build_single_model_config(config, 0), {"training.micro_batch_size": batch_sequences})
    batch_workers = config.runtime.batch_workers is not False  # on a CPU, auto would run the workers sequentially
    runs = {
        "packed": MeasuredRun(apply_settings(config, {"runtime.batch_workers": batch_workers})),
        "sequential": MeasuredRun(config, is_sequential=True),
        "synchronous": MeasuredRun(synchronous),
    }
    if profile is None:
        return runs
    return {name: dataclasses.replace(run, profile=profile / name) for name, run in runs.items()}


def build_columns(results: Mapping[str, Result]) -> Columns:
    """Build the table columns: throughput, speedup of packing, time per phase, peak memory and loss."""

    def build_phase_formatter(phase: str) -> Callable[[Result], str]:
        # A CUDA graph has no phases.
        return lambda row: "–" if row["part_seconds"] is None else f"{1000 * row['part_seconds'][phase]:.2f}"

    def format_peak_memory(row: Result) -> str:
        peak_bytes = row["peak_memory_bytes"]
        return "" if peak_bytes is None else f"{peak_bytes / 2**20:.0f}"

    columns: dict[str, Callable[[Result], str]] = {
        "tokens/s": lambda row: f"{row['targets_per_second']:,.0f}",
        # "windows" holds the throughput of each timing window.
        "packed speedup": lambda row: format_ratio(results["packed"], row, "windows"),
    }
    for phase in PHASES:
        heading = phase.replace("_", "-") + " ms"
        columns[heading] = build_phase_formatter(phase)
    columns["peak MiB"] = format_peak_memory
    lengths = {(row["warmup"], row["updates"]) for row in results.values() if row["status"] == "measured"}
    if len(lengths) == 1:
        columns["last loss"] = lambda row: f"{row['losses'][-1]:.5f}"
    else:  # windows that are limited by time end at different updates
        columns["first loss"] = lambda row: f"{row['losses'][0]:.5f}"
    return columns
