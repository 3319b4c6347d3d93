"""Group the runs of a sweep into packs (runs trained together in one process) that fit in memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from llama_c4.config.packed_runs import build_pack_config, compute_pack_key
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.run.estimate import build_run_plan, estimate_run_memory
from llama_c4.runtime.child_process import run_in_child_process

if TYPE_CHECKING:  # it imports torch, which only the child processes need
    from llama_c4.run.packed_runs import PackedRun

MemoryFraction = Callable[[RunConfig], float | None]
"""Maps a pack's config to the fraction of device memory that it needs, or None if that is unknown."""

SAFE_FRACTION = 0.5
"""A pack estimated at up to this fraction fits without a measurement, since estimates are accurate to about ±33%."""
MAX_FRACTION = 0.9
"""The largest fraction that a pack may use, leaving room for caches and other processes."""


def plan_packs(
    jobs: Sequence[PackedRun], *, estimate: MemoryFraction | None = None, measure: MemoryFraction | None = None
) -> list[list[PackedRun]]:
    """Group compatible runs into packs that fit in memory, keeping the order of the jobs within each pack.

    If a pack is estimated to need more than half of the memory, its actual use is measured on one training step. A pack
    that does not fit is split in half, recursively.

    Args:
        estimate: Estimates a pack's memory. By default this runs in a child process, because it configures torch.
        measure: Measures a pack's memory. By default this runs in a child process on this machine.
    """
    estimate, measure = (
        estimate or partial(run_in_child_process, estimate_memory_fraction),
        measure or partial(run_in_child_process, measure_memory_fraction),
    )
    groups: dict[str, list[PackedRun]] = {}
    for job in jobs:
        # Runs with equal keys can share a pack.
        groups.setdefault(compute_pack_key(job.config) or job.label, []).append(job)
    return [pack for group in groups.values() for pack in _split_to_fit(group, estimate, measure)]


def _split_to_fit(jobs: list[PackedRun], estimate: MemoryFraction, measure: MemoryFraction) -> list[list[PackedRun]]:
    if len(jobs) == 1 or _fits(build_pack_config([job.config for job in jobs]), estimate, measure):
        return [jobs]
    middle = (len(jobs) + 1) // 2
    return [*_split_to_fit(jobs[:middle], estimate, measure), *_split_to_fit(jobs[middle:], estimate, measure)]


def _fits(config: RunConfig, estimate: MemoryFraction, measure: MemoryFraction) -> bool:
    estimated = estimate(config)
    if estimated is None or estimated <= SAFE_FRACTION:
        return True
    measured = measure(config) if estimated <= 1 else None
    return measured is not None and measured <= MAX_FRACTION


def estimate_memory_fraction(config: RunConfig) -> float | None:
    """Estimate the fraction of device memory that a pack needs from its tensor sizes."""
    from llama_c4.run.memory_fit import resolve_auto
    from llama_c4.runtime.device_and_precision import build_runtime
    from llama_c4.runtime.hardware.memory import read_total_memory

    runtime = build_runtime(config.runtime)
    total_bytes = read_total_memory(runtime.device)
    return (
        None
        if total_bytes is None
        else estimate_run_memory(resolve_auto(config, runtime), runtime.device.type) / total_bytes
    )


def measure_memory_fraction(config: RunConfig) -> float | None:
    """Measure the fraction of device memory that one training step on random tokens uses; None if out of memory."""
    import torch

    from llama_c4.data.batch import Batch
    from llama_c4.run.build import build_engine
    from llama_c4.runtime.device_and_precision import build_runtime
    from llama_c4.runtime.hardware.memory import read_peak_memory, read_total_memory

    runtime, plan = build_runtime(config.runtime), build_run_plan(config)
    shape = (num_workers(config.topology) or 1, config.training.micro_batch_size, config.model.context_length)
    ids = torch.randint(0, config.model.vocab_size, shape, device=runtime.device)
    total_bytes = read_total_memory(runtime.device)
    try:
        engine = build_engine(config, runtime, plan)
        engine.accumulate(Batch(ids, ids, ids.numel()), plan.update(0))
        engine.apply(0.0, plan.update(0))
    except torch.OutOfMemoryError:
        return None
    peak = read_peak_memory(runtime.device)
    return None if peak is None or total_bytes is None else peak / total_bytes
