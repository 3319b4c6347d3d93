"""Time one training run for a benchmark, using the real training loop. Runs in the candidate's process."""

import dataclasses
import statistics
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from itertools import pairwise
from typing import Any, final

import torch

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.schema import ModelConfig, RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.data.batch import Batch
from llama_c4.data.loading.sharding import SharedStream, SplitStream
from llama_c4.model.ops.linear import emulates_bfloat16, get_matmul_dtype
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.build import (
    build_engine,
    build_exact_runtime,
    build_run_model,
    build_training_stream,
    count_micro_step_sequences,
    describe_tuning_setup,
    set_up_run,
)
from llama_c4.run.checks.data import open_run_cache
from llama_c4.run.checks.estimate import build_plan_without_schedule_checks, estimate_run_memory
from llama_c4.run.checks.flops import count_flops, get_flops_per_token
from llama_c4.run.checks.memory_fit import resolve_auto, should_measure_memory
from llama_c4.run.checks.memory_probe import fit_to_measured_memory
from llama_c4.run.checks.shortcuts import check_shortcuts
from llama_c4.run.extensions import build_aux_losses
from llama_c4.run.replica import NoCheckpoints
from llama_c4.runtime.device_and_precision import Runtime, count_usable_threads
from llama_c4.runtime.environment_record import describe_environment
from llama_c4.runtime.hardware.memory import count_allocation_retries, read_total_memory, release_gpu_memory
from llama_c4.runtime.stop_signals import StopRequest
from llama_c4.runtime.user_code.snapshot import has_user_model
from llama_c4.storage.metrics.records import Record
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.tools.profiling.interleave import Result, Turns
from llama_c4.tools.profiling.protocol import BenchmarkSize, MeasuredRun, TimingProtocol, fit_to_cpu_budget
from llama_c4.tools.profiling.records import get_machine_settings
from llama_c4.tools.profiling.sequential_workers import SequentialWorkers
from llama_c4.tools.profiling.stopwatch import PROFILED_UPDATES, PhaseTimer, Stopwatch, TimedEngine
from llama_c4.tools.profiling.workload import random_batch
from llama_c4.trainer.engine import Engine
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.loop import Logger, Stream, train
from llama_c4.trainer.single_model import SingleModelEngine
from llama_c4.training_plan import Progress, TrainingPlan, Update


@final
class SyntheticSequences:
    """One update's worth of random tokens, kept on the device so that data loading is not measured."""

    def __init__(self, model: ModelConfig, batch_tokens: int, device: torch.device) -> None:
        self._rows = batch_tokens // model.context_length
        batch = random_batch(model, self._rows, torch.Generator().manual_seed(0))
        self._tokens = batch.tokens.to(device)
        self._targets = batch.targets.to(device)

    def batch(self, first: int, count: int) -> Batch:
        """Return `count` sequences from stream position `first`. Every update gets the same sequences."""
        start = first % self._rows
        rows = slice(start, start + count)
        tokens, targets = self._tokens[rows], self._targets[rows]
        return Batch(tokens, targets, targets.numel())


def build_synthetic_stream(config: RunConfig, device: torch.device) -> Stream:
    """Build a stream of random tokens in the shape that the engine expects, with a worker dimension if needed."""
    sequences: Any = SyntheticSequences(config.model, config.training.batch_tokens, device)
    if not config.topology.is_packed:
        return sequences
    stream_class = SplitStream if config.topology.streams == "split" else SharedStream
    return stream_class(sequences, config.topology.num_workers)


@final
class CallbackLogger:
    """Implementation of the loop's `Logger` protocol that calls a function after each update."""

    def __init__(self, on_update: Callable[[Update], None]) -> None:
        self._on_update = on_update

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None:
        self._on_update(update)

    def log_record(self, record: Record) -> None: ...
    def phase(self, name: str) -> AbstractContextManager[object]:
        return nullcontext()


def measure(run: MeasuredRun, protocol: TimingProtocol, turns: Turns) -> Result:
    """Train through the warm-up and the timing windows.

    Args:
        run: The run to measure.
        protocol: Timing settings.
        turns: Blocks until this run may time its next window. Benchmarked runs alternate, one window each.

    Returns:
        Throughput in tokens per second (computed as in training), timings, memory use and hardware utilization.
    """
    start = time.perf_counter()
    config = run.config
    if run.fits_memory:
        config, runtime = set_up_run(config)
    else:
        runtime = build_exact_runtime(config)
    runtime = check_shortcuts(config, runtime)
    tuning_key = describe_tuning_setup(config, runtime)

    size = BenchmarkSize(config.training.batch_tokens, protocol.warmup, protocol.updates)
    if run.use_cpu_budget and runtime.device.type == "cpu":
        size = fit_to_cpu_budget(config, warmup=size.warmup, updates=size.updates, cores=count_usable_threads())
    updates = size.warmup + protocol.windows * size.updates
    if run.profile is not None:
        updates += PROFILED_UPDATES
    config = _shorten_run(config, updates, batch_tokens=size.batch_tokens)
    plan = build_plan_without_schedule_checks(config)
    _check_memory(config, runtime, run.max_memory_fraction)
    runtime = _count_user_flops(config, runtime)

    stream: Stream
    if protocol.use_real_data:
        stream = build_training_stream(config, open_run_cache(config), plan, runtime)
    else:
        stream = build_synthetic_stream(config, runtime.device)

    phase_timer = PhaseTimer(runtime.device)
    engine: Any
    if run.is_sequential:
        engine = SequentialWorkers(config, runtime, plan, phase_timer)
    else:
        engine = TimedEngine(_build_calibrated_engine(config, runtime, plan, stream), phase_timer)
    phase_timer.install_hooks()
    stopwatch = Stopwatch(runtime, phase_timer, size, protocol, profile=run.profile, turns=turns)
    runtime.synchronize()
    built_time = time.perf_counter()

    _train(engine, stream, config, plan, stopwatch)
    size = stopwatch.size
    result = _build_result(config, runtime, stopwatch, built_time=built_time, updates=size.updates)
    return {"start_seconds": built_time - start, "tuned_for": tuning_key, **dataclasses.asdict(size), **result}


def resolve_settings(config: RunConfig) -> Result:
    """Resolve and fit the settings as training does.

    Returns:
        The `device` type, the `machine_settings` with `runtime.compile` resolved, and `is_memory_measured`, which is
        True if the sizes were fitted to measurements of the user's code.
    """
    fitted, runtime = set_up_run(config)
    is_memory_measured = should_measure_memory(fitted, runtime)
    if is_memory_measured:
        fitted, runtime = fit_to_measured_memory(config, check_shortcuts(fitted, runtime), resumed=None)
    settings = get_machine_settings(fitted) | {"runtime.compile": runtime.compile_mode is not None}
    return {"device": runtime.device.type, "machine_settings": settings, "is_memory_measured": is_memory_measured}


def _build_calibrated_engine(config: RunConfig, runtime: Runtime, plan: TrainingPlan, stream: Stream) -> Engine:
    """Build the run's engine, with its auxiliary losses but without its callbacks.

    A full-batch engine is calibrated on one gradient, because fixed-point accumulation needs the gradients' scale.
    """
    engine = build_engine(config, runtime, plan)
    if config.aux_losses:
        assert isinstance(engine, SingleModelEngine)  # guaranteed by config validation
        engine.loss_function = build_aux_losses(config, runtime, engine.model, engine.loss_function)
    if isinstance(engine, FullBatchEngine):
        num_sequences = min(count_micro_step_sequences(config), plan.batch_sequences)
        gradients = engine.compute_gradients(stream.batch(0, num_sequences))[1]
        engine.calibrate(engine.densify(gradients))
    return engine


def _train(engine: Engine, stream: Stream, config: RunConfig, plan: TrainingPlan, logger: Logger) -> None:
    """Train through the whole plan without writing any files."""
    train(
        engine,
        stream,
        plan,
        Progress(),
        micro_batch_size=count_micro_step_sequences(config),
        get_lr=build_lr_function(config.optim, config.lr_schedule, plan),
        checkpoints=NoCheckpoints(),
        logger=logger,
        probes=[],
        stop=StopRequest(),
    )


def _count_user_flops(config: RunConfig, runtime: Runtime) -> Runtime:
    """Count the FLOPs of the user's model and auxiliary losses, if there are any, as training does."""
    is_user_model = has_user_model(config.model)
    if not is_user_model and not config.aux_losses:
        return runtime
    runtime = count_flops(config, runtime, build_run_model(config, runtime) if is_user_model else None)
    release_gpu_memory()  # of the disposable copy
    return runtime


def _check_memory(config: RunConfig, runtime: Runtime, max_fraction: float) -> None:
    """Raise MemoryError (OutOfMemoryError on CUDA) if the estimated memory exceeds this fraction of the device's."""
    total_bytes = read_total_memory(runtime.device)
    estimated_bytes = estimate_run_memory(resolve_auto(config, runtime), runtime.device.type)
    if total_bytes is not None and estimated_bytes > max_fraction * total_bytes:
        error = MemoryError if runtime.device.type == "cpu" else torch.OutOfMemoryError
        raise error(
            f"training.micro_batch_size={config.training.micro_batch_size} needs about "
            f"{estimated_bytes / 2**30:.1f} GiB, more than {max_fraction:.0%} of {total_bytes / 2**30:.1f} GiB; "
            "not started"
        )


def _build_result(
    config: RunConfig, runtime: Runtime, stopwatch: Stopwatch, *, built_time: float, updates: int
) -> Result:
    """Convert the stopwatch's measurements, over windows of `updates` updates, to a result record."""
    update_seconds = statistics.median(stopwatch.windows) / updates
    batch_tokens = config.training.batch_tokens
    window_throughputs = [batch_tokens * updates / seconds for seconds in stopwatch.windows]
    phase_seconds = {}
    for phase in stopwatch.phase_seconds[0]:
        window_seconds = [window[phase] for window in stopwatch.phase_seconds]
        phase_seconds[phase] = statistics.median(window_seconds) / updates

    peak_bytes = runtime.peak_memory_bytes()
    total_bytes = read_total_memory(runtime.device)
    memory_share = None if peak_bytes is None or total_bytes is None else peak_bytes / total_bytes

    # Workers that do not split the batch each process a full batch.
    batch_copies = (num_workers(config.topology) or 1) // config.topology.num_data_shards
    passes_per_update = 1 + stopwatch.extra_passes / (len(stopwatch.windows) * updates)
    tokens_per_update = batch_copies * passes_per_update * batch_tokens
    flops_per_token = get_flops_per_token(config, runtime)
    achieved_flops = tokens_per_update / update_seconds * flops_per_token
    first_update_seconds = stopwatch.first_update - built_time
    return {
        "targets_per_second": batch_tokens / update_seconds,
        "windows": window_throughputs,
        "part_seconds": None if runtime.cuda_graph else phase_seconds,  # a CUDA graph cannot be split into phases
        "first_update_seconds": first_update_seconds,
        "compile_seconds": max(0.0, first_update_seconds - update_seconds) if runtime.compile_mode else 0.0,
        "recompilations": stopwatch.recompilations,
        "host_syncs_per_update": stopwatch.host_syncs,
        "losses": stopwatch.losses,
        "peak_memory_bytes": peak_bytes,
        "memory_share": memory_share,
        "allocation_retries": count_allocation_retries(runtime.device),
        "flops_per_target": flops_per_token,
        "has_exact_flops": runtime.flops_caveat is None,
        "flops_per_second": achieved_flops,
        "utilization": achieved_flops / measure_matmul_flops(runtime),
        "environment": describe_environment(runtime),
    }


def _shorten_run(config: RunConfig, updates: int, *, batch_tokens: int) -> RunConfig:
    """Return the config with this batch size and a single epoch of `updates` updates."""
    run_length = {"tokens_per_parameter": None, "total_tokens": None, "total_updates": updates}
    epoch_length = {"epoch_tokens_per_parameter": None, "epoch_tokens": None, "epoch_updates": updates}
    settings = {**run_length, **epoch_length, "batch_tokens": batch_tokens}
    return apply_settings(config, {f"training.{name}": value for name, value in settings.items()})


def measure_matmul_flops(runtime: Runtime, *, seconds: float = 0.3) -> float:
    """Measure the FLOP/s of a large square matmul in the run's precision, as the reference for utilization.

    The operands are cast in advance. They are random, because a GPU multiplies all-ones matrices faster than realistic
    ones. The fastest repetition is used, since slower ones reflect other load on a shared machine.
    """
    device = runtime.device
    size = 8192 if device.type == "cuda" else 1024
    with runtime.autocast():
        # Emulated bfloat16 uses float32 matmuls.
        dtype = torch.float32 if emulates_bfloat16(device) else get_matmul_dtype(device, runtime.param_dtype)
    a = torch.randn(size, size, device=device).to(dtype)
    a @ a  # warm-up
    runtime.synchronize()

    times = [time.perf_counter()]
    while times[-1] - times[0] < seconds:
        a @ a
        runtime.synchronize()
        times.append(time.perf_counter())
    fastest_seconds = min(end - start for start, end in pairwise(times))
    return 2 * size**3 / fastest_seconds
