"""One training run of a benchmark, in a process of its own: real updates by the real loop, timed in windows."""

from __future__ import annotations

import dataclasses
import statistics
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from itertools import pairwise
from typing import Any, cast, final

import torch

from llama_c4.config.schema import ModelConfig, PackedConfig, RunConfig
from llama_c4.config.workers import dealt_workers, num_workers
from llama_c4.data.batch import Batch
from llama_c4.data.loading.worker_streams import SharedStream, SplitStream
from llama_c4.model.accounting import flops_per_target
from llama_c4.model.ops.linear import emulates_bfloat16, product_dtype
from llama_c4.optim.lr_schedule import lr_of
from llama_c4.run.build import engine_of, micro_step_blocks, runtime_of, stream_of, tuned_for
from llama_c4.run.data_checks import cache_of
from llama_c4.run.estimate import memory_bytes, updates_of
from llama_c4.run.memory_fit import resolve_auto
from llama_c4.runtime.device_and_precision import Runtime, usable_threads
from llama_c4.runtime.environment_record import environment
from llama_c4.runtime.hardware.memory import allocation_retries, total_memory_bytes
from llama_c4.runtime.stop_signals import StopRequest
from llama_c4.trainer.engine import Engine, Record, StepOutcome
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.loop import Logger, Stream, train
from llama_c4.training_plan import Progress, TrainingPlan, Update
from llama_c4.tuning.cpu_budget import Pace, on_cpu
from llama_c4.tuning.interleave import Result, Turns
from llama_c4.tuning.protocol import MeasuredRun, Protocol
from llama_c4.tuning.sequential_workers import SequentialWorkers
from llama_c4.tuning.stopwatch import PROFILED_UPDATES, Stopwatch
from llama_c4.tuning.time_breakdown import PartTimes, TimedEngine
from llama_c4.tuning.workload import random_batch


@final
class SyntheticBlocks:
    """Random tokens of one update that lie on the device already: what is left is training alone."""

    def __init__(self, model: ModelConfig, batch_tokens: int, device: torch.device) -> None:
        self._rows = batch_tokens // model.context_length
        batch = random_batch(model, self._rows, torch.Generator().manual_seed(0))
        self._tokens, self._targets = batch.tokens.to(device), batch.targets.to(device)

    def batch(self, first: int, count: int) -> Batch:
        """The same blocks in every update."""
        rows = slice(first % self._rows, first % self._rows + count)
        tokens, targets = self._tokens[rows], self._targets[rows]
        return Batch(tokens, targets, targets.numel())


def synthetic_stream(config: RunConfig, device: torch.device) -> Stream:
    """Random tokens as the engine of this configuration wants them: for packed workers, [N, B, T]."""
    blocks: Any = SyntheticBlocks(config.model, config.training.batch_tokens, device)
    if not isinstance(config.topology, PackedConfig):
        return blocks
    deal = SplitStream if config.topology.streams == "split" else SharedStream
    return deal(blocks, config.topology.num_workers)


@final
class _Nothing:
    """The loop's `Checkpoints`, for a run that leaves nothing."""

    def save_if_due(self, progress: Progress, update: Update) -> None: ...
    def rescue(self, progress: Progress) -> None: ...
    def rescue_if_due(self, progress: Progress) -> None: ...
    def save_final(self, progress: Progress) -> None: ...


@final
class _Telling:
    """The loop's `Logger`, which passes on that an update is done."""

    def __init__(self, after: Callable[[Update], None]) -> None:
        self._after = after

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None:
        self._after(update)

    def log_record(self, record: Record) -> None: ...
    def phase(self, name: str) -> AbstractContextManager[object]:
        return nullcontext()


def measure(run: MeasuredRun, protocol: Protocol, turns: Turns) -> Result:
    """Train through warm-up and windows.

    Args:
        run, protocol: What is measured, and how.
        turns: Each is a window.
    Returns:
        Rates in targets per second, as training counts them; seconds, bytes, and shares of what the machine has.
    """
    start, config = time.perf_counter(), run.config
    runtime = runtime_of(config)
    found_for = tuned_for(config, runtime)
    pace = Pace(config.training.batch_tokens, protocol.warmup, protocol.updates)
    if run.is_paced and runtime.device.type == "cpu":
        pace = on_cpu(config, warmup=pace.warmup, updates=pace.updates, cores=usable_threads())
    updates = pace.warmup + protocol.windows * pace.updates + (0 if run.profile is None else PROFILED_UPDATES)
    config = _shortened(config, updates, batch_tokens=pace.batch_tokens)
    plan = updates_of(config)
    _check_share(config, runtime, run.memory_share)
    stream: Stream = (
        stream_of(config, cache_of(config), plan, runtime)
        if protocol.is_real
        else synthetic_stream(config, runtime.device)
    )
    parts = PartTimes(runtime.device)
    engine: Any = (
        SequentialWorkers(config, runtime, plan, parts)
        if run.is_sequential
        else TimedEngine(_ready_engine(config, runtime, plan, stream), parts)
    )
    parts.watch_process()
    watch = Stopwatch(runtime, parts, pace, protocol, profile=run.profile, turns=turns)
    runtime.synchronize()
    built = time.perf_counter()
    _train(engine, stream, config, plan, watch)
    found = _result(config, runtime, watch, built=built, updates=pace.updates)
    return {"start_seconds": built - start, "tuned_for": found_for, **dataclasses.asdict(pace), **found}


def train_briefly(config: RunConfig, runtime: Runtime, updates: int, after: Callable[[Update], None]) -> None:
    """So many updates of a run on random tokens, by the real loop; `after` is told of each."""
    config = _shortened(config, updates, batch_tokens=config.training.batch_tokens)
    plan = updates_of(config)
    stream = synthetic_stream(config, runtime.device)
    _train(_ready_engine(config, runtime, plan, stream), stream, config, plan, _Telling(after))


def _ready_engine(config: RunConfig, runtime: Runtime, plan: TrainingPlan, stream: Stream) -> Engine:
    """That of the run; a full batch in fixed point has seen a gradient, as it has to."""
    engine = engine_of(config, runtime, plan)
    if isinstance(engine, FullBatchEngine):
        first = stream.batch(0, min(micro_step_blocks(config), plan.batch_blocks))
        engine.calibrate(engine.gradient_of(first)[1])
    return engine


def _train(engine: Engine, stream: Stream, config: RunConfig, plan: TrainingPlan, logger: Logger) -> None:
    """Go through the whole plan, and leave nothing."""
    train(
        engine,
        stream,
        plan,
        Progress(),
        micro_batch_size=micro_step_blocks(config),
        lr_of=lr_of(config.optim, config.lr_schedule, plan),
        checkpoints=_Nothing(),
        logger=logger,
        probes=[],
        stop=StopRequest(),
    )


def _check_share(config: RunConfig, runtime: Runtime, share: float) -> None:
    """Raise MemoryError, on CUDA OutOfMemoryError, for what would need more than this part of the memory."""
    available, needed = (
        total_memory_bytes(runtime.device),
        memory_bytes(resolve_auto(config, runtime), runtime.device.type),
    )
    if available is not None and needed > share * available:
        error = MemoryError if runtime.device.type == "cpu" else torch.OutOfMemoryError
        raise error(
            f"training.micro_batch_size={config.training.micro_batch_size} needs about {needed / 2**30:.1f} GiB, more "
            f"than {share:.0%} of {available / 2**30:.1f}; not started"
        )


def _result(config: RunConfig, runtime: Runtime, watch: Stopwatch, *, built: float, updates: int) -> Result:
    """What the stopwatch saw in windows of so many updates, in plain numbers."""
    update_seconds = statistics.median(watch.windows) / updates
    targets = config.training.batch_tokens
    peak, available = runtime.peak_memory_bytes(), total_memory_bytes(runtime.device)
    parts = {part: statistics.median(window[part] for window in watch.parts) / updates for part in watch.parts[0]}
    copies = (num_workers(config.topology) or 1) // dealt_workers(config.topology)  # of independent workers, the batch
    achieved = copies * targets / update_seconds * flops_per_target(config.model)
    first_update = watch.first_update - built
    return {
        "targets_per_second": targets / update_seconds,
        "windows": [targets * updates / seconds for seconds in watch.windows],
        "part_seconds": None if runtime.cuda_graph else parts,  # a graph is one piece
        "first_update_seconds": first_update,
        "compile_seconds": max(0.0, first_update - update_seconds) if runtime.compile_mode else 0.0,
        "recompilations": watch.recompilations,
        "host_syncs_per_update": watch.host_syncs,
        "losses": watch.losses,
        "peak_memory_bytes": peak,
        "memory_share": None if peak is None or available is None else peak / available,
        "allocation_retries": allocation_retries(runtime.device),
        "flops_per_target": flops_per_target(config.model),
        "flops_per_second": achieved,
        "utilization": achieved / product_rate(runtime),
        "environment": environment(runtime),
    }


def _shortened(config: RunConfig, updates: int, *, batch_tokens: int) -> RunConfig:
    """The same run with this batch, so many updates long and in one epoch."""
    length = {"tokens_per_parameter": None, "total_tokens": None, "total_updates": updates}
    epoch = {"epoch_tokens_per_parameter": None, "epoch_tokens": None, "epoch_updates": updates}
    training = dataclasses.replace(cast("Any", config.training), **length, **epoch, batch_tokens=batch_tokens)
    return dataclasses.replace(cast("Any", config), training=training)


def product_rate(runtime: Runtime, *, seconds: float = 0.3) -> float:
    """Floating-point operations per second of one large square matrix product, in the run's precision, here and now.

    Its operands are rounded beforehand. They are random, since a GPU multiplies ones faster than what a model has. The
    fastest of many products counts: on a shared machine the others tell what else it does.
    """
    size, device = (8192 if runtime.device.type == "cuda" else 1024), runtime.device
    with runtime.autocast():
        # Where bfloat16 is emulated, its products are those of float32.
        dtype = torch.float32 if emulates_bfloat16(device) else product_dtype(device, runtime.param_dtype)
    a = torch.randn(size, size, device=device).to(dtype)
    a @ a
    runtime.synchronize()
    times = [time.perf_counter()]
    while times[-1] - times[0] < seconds:
        a @ a
        runtime.synchronize()
        times.append(time.perf_counter())
    return 2 * size**3 / min(end - start for start, end in pairwise(times))
