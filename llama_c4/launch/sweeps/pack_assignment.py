"""Dealing the runs of a sweep out to packs that fit into memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from llama_c4.config.packed_runs import pack_config, pack_key
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.run.estimate import memory_bytes, plan_of
from llama_c4.runtime.child_process import in_own_process

if TYPE_CHECKING:  # it imports torch, which the processes that are started here import for themselves
    from llama_c4.run.packed_runs import PackedRun

Share = Callable[[RunConfig], float | None]
"""Configuration of a pack → part of the memory that it takes; None where that cannot be told."""

SURE = 0.5
"""Estimates are within a third: below this part of the memory a pack fits without a trial."""
FULL = 0.9
"""More than this part of the memory is not taken, as caches and other processes need some."""


def plan_packs(
    jobs: Sequence[PackedRun], *, share: Share | None = None, trial: Share | None = None
) -> list[list[PackedRun]]:
    """Runs that can share a process, as many together as fit; the order within a pack is that of the jobs.

    A pack that is estimated at more than half of the memory makes one update in a process of its own first. One that
    does not fit is halved.

    Args:
        share: Estimates a pack; None does it for this machine, in a process of its own, as torch is set up by it.
        trial: Measures a pack; None tries it on this machine, in a process of its own.
    """
    share, trial = share or partial(in_own_process, estimated_share), trial or partial(in_own_process, measured_share)
    alike: dict[str, list[PackedRun]] = {}
    for job in jobs:
        alike.setdefault(pack_key(job.config) or job.label, []).append(job)
    return [pack for together in alike.values() for pack in _fitting(together, share, trial)]


def _fitting(jobs: list[PackedRun], share: Share, trial: Share) -> list[list[PackedRun]]:
    if len(jobs) == 1 or _fits(pack_config([job.config for job in jobs]), share, trial):
        return [jobs]
    middle = (len(jobs) + 1) // 2
    return [*_fitting(jobs[:middle], share, trial), *_fitting(jobs[middle:], share, trial)]


def _fits(config: RunConfig, share: Share, trial: Share) -> bool:
    expected = share(config)
    if expected is None or expected <= SURE:
        return True
    measured = trial(config) if expected <= 1 else None
    return measured is not None and measured <= FULL


def estimated_share(config: RunConfig) -> float | None:
    """From the sizes alone."""
    from llama_c4.run.memory_fit import resolve_auto
    from llama_c4.runtime.device_and_precision import build_runtime
    from llama_c4.runtime.hardware.memory import total_memory_bytes

    runtime = build_runtime(config.runtime)
    available = total_memory_bytes(runtime.device)
    return None if available is None else memory_bytes(resolve_auto(config, runtime), runtime.device.type) / available


def measured_share(config: RunConfig) -> float | None:
    """By one full update on random tokens; None where the device has not enough."""
    import torch

    from llama_c4.data.batch import Batch
    from llama_c4.run.build import engine_of
    from llama_c4.runtime.device_and_precision import build_runtime
    from llama_c4.runtime.hardware.memory import peak_memory_bytes, total_memory_bytes

    runtime, plan = build_runtime(config.runtime), plan_of(config)
    shape = (num_workers(config.topology) or 1, config.training.micro_batch_size, config.model.context_length)
    ids = torch.randint(0, config.model.vocab_size, shape, device=runtime.device)
    available = total_memory_bytes(runtime.device)
    try:
        engine = engine_of(config, runtime, plan)
        engine.accumulate(Batch(ids, ids, ids.numel()), plan.update(0))
        engine.apply(0.0, plan.update(0))
    except torch.OutOfMemoryError:
        return None
    peak = peak_memory_bytes(runtime.device)
    return None if peak is None or available is None else peak / available
