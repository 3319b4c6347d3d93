"""Benchmark training throughput by model size, context length and batch size, up to the largest batch that fits.

Each configuration in the sweep becomes one line in the figure and one row in the table. Every update consists
of one micro-batch per model, whose size is doubled until memory runs out. The parent process does not import torch.
"""

from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import RunConfig
from llama_c4.log import get_logger
from llama_c4.run.sweep import Job, plan_sweep
from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED
from llama_c4.tools.profiling.cli import Columns, format_table
from llama_c4.tools.profiling.interleave import Result
from llama_c4.tools.profiling.measure import measure_runs
from llama_c4.tools.profiling.protocol import MeasuredRun, TimingProtocol
from llama_c4.tools.profiling.records import (
    LARGEST_MEMORY_SHARE,
    CandidateResult,
    add_record,
    check_output_writable,
    find_fastest,
    get_machine_settings,
)
from llama_c4.tools.profiling.tuner import format_result, format_utilization
lazy from llama_c4.tools.profiling.figures import render_throughput_figure, write_figure

logger = get_logger(__name__)

INITIAL_SIZE = 4
"""First micro-batch size, in sequences."""
SIZE_KEY = "training.micro_batch_size"
SWEPT_KEYS = ("training.batch_tokens", SIZE_KEY)
COLUMNS: Columns = {
    "sequences": lambda row: f"{row['sequences']}",
    "tokens/s": lambda row: f"{row['targets_per_second']:,.0f}",
    "utilization": format_utilization,
    "GiB": lambda row: _format_gib(row["peak_memory_bytes"]),
    "max sequences": lambda row: f"{'' if row['is_full'] else '≥ '}{row['most_sequences']}",
    "GiB at max": lambda row: _format_gib(row["most_bytes"]),
}


def run_throughput_benchmark(overrides: Sequence[str], protocol: TimingProtocol, *, records: Path) -> int:
    """Run `llama-c4 benchmark --throughput`: measure, print, record and plot the throughput at every batch size.

    Args:
        overrides: The configurations, in sweep syntax (comma-separated values).
        protocol: Timing settings.
        records: File to append the results to. The figure is written next to it.

    Returns:
        0 on success, 130 after Ctrl-C, and 1 if a configuration has no result or stopped for a reason other than memory
        or time.

    Raises:
        ConfigError: A configuration is invalid, or its batch size cannot be varied.
        TrainingError: The results cannot be written.
    """
    jobs = plan_sweep(overrides)
    user_keys = {key for job in jobs for key in read_overrides(job.overrides).values}
    if conflicts := [key for key in SWEPT_KEYS if key in user_keys]:
        raise ConfigError(f"{conflicts[0]}: this benchmark varies the batch size itself. Remove the override.")
    for job in jobs:
        MeasuredRun(job.config)  # raises for a data-parallel run
        if job.config.trainer.is_full_batch:
            raise ConfigError(
                "trainer=full_batch: the batch is always the whole fixed set. Use `llama-c4 benchmark` instead."
            )
    check_output_writable(records)

    results_by_config: dict[str, list[CandidateResult]] = {}
    is_interrupted = False
    try:
        for job in jobs:
            name = job.label if len(jobs) > 1 else "recipe"
            candidates = results_by_config.setdefault(name, [])
            _sweep_batch_sizes(job, name, protocol, records, candidates)
    except KeyboardInterrupt:  # keep the partial results, which may have taken an hour
        is_interrupted = True
        logger.info("\ninterrupted; results so far:")

    summaries = {label: _summarize(candidates) for label, candidates in results_by_config.items() if candidates}
    print(format_table(COLUMNS, summaries))
    measured = {}
    for label, candidates in results_by_config.items():
        if usable := [candidate for candidate in candidates if candidate.is_usable]:
            measured[label] = usable
    if measured:
        write_figure(records.with_name("benchmark-throughput.png"), render_throughput_figure(measured))

    if is_interrupted:
        return EXIT_INTERRUPTED
    for candidates in results_by_config.values():
        smallest, largest = candidates[0], candidates[-1]
        reached_limit = _is_out_of_memory(largest) or largest.result["status"] == "time_out"
        if not smallest.is_usable or not reached_limit:
            return 1
    return 0


def _sweep_batch_sizes(
    job: Job, name: str, protocol: TimingProtocol, records: Path, candidates: list[CandidateResult]
) -> None:
    """Measure one configuration, doubling the batch size until a candidate is not usable."""
    size = INITIAL_SIZE
    while not candidates or candidates[-1].is_usable:
        print(f"{name}, {size} sequences: ", end="", flush=True)
        config = replace_micro_batch_size(job.config, size)
        run = MeasuredRun(config, use_cpu_budget=True, max_memory_fraction=LARGEST_MEMORY_SHARE)
        result = measure_runs({"run": run}, protocol)["run"]
        candidate = CandidateResult({SIZE_KEY: size}, result | {"machine_settings": get_machine_settings(config)})
        candidates.append(candidate)
        print(format_result(candidate), flush=True)
        add_record(records, job.overrides, candidate.settings, candidate.result)
        size *= 2


def replace_micro_batch_size(config: RunConfig, size: int) -> RunConfig:
    """Return the config with updates of one micro-batch of `size` sequences per model."""
    batch_tokens = size * config.model.context_length * config.topology.num_data_shards
    return apply_settings(config, {"training.micro_batch_size": size, "training.batch_tokens": batch_tokens})


def _summarize(candidates: Sequence[CandidateResult]) -> Result:
    """Summarize a configuration's fastest and largest batch sizes, or its failure.

    `most_sequences` and `most_bytes` are the size and peak memory of the largest measured batch. `is_full` is True if
    the next larger batch ran out of memory.
    """
    best = find_fastest(candidates)
    if best is None:
        result = candidates[0].result
        status = "memory" if result["status"] == "measured" else result["status"]
        memory_reason = f"{INITIAL_SIZE} sequences need more than {LARGEST_MEMORY_SHARE:.0%} of the memory"
        return {"status": status, "reason": result.get("reason", memory_reason)}

    usable = [candidate for candidate in candidates if candidate.is_usable]
    largest = usable[-1]
    return {
        **best.result,
        "sequences": best.settings[SIZE_KEY],
        "most_sequences": largest.settings[SIZE_KEY],
        "most_bytes": largest.result["peak_memory_bytes"],
        "is_full": _is_out_of_memory(candidates[-1]),
    }


def _is_out_of_memory(candidate: CandidateResult) -> bool:
    """Check whether a batch ran out of memory. A killed process counts: the OOM killer is the likely cause."""
    status = candidate.result["status"]
    if status == "measured":
        return not candidate.is_usable
    return status in ("device_memory", "host_memory", "killed")


def _format_gib(num_bytes: int | None) -> str:
    return "" if num_bytes is None else f"{num_bytes / 2**30:.2f}"
