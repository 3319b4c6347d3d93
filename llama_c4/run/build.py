"""The stream, model and engine of a run, made from its configuration; what cannot run here is refused."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from llama_c4.checkpoint.paths import run_folder_of
from llama_c4.checkpoint.run_folder import read_status
from llama_c4.config.architecture import llama_only
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.identity import run_folder
from llama_c4.config.overrides.from_config import override, overrides_of
from llama_c4.config.schema import (
    AdaptiveConsensusConfig,
    EvaluationConfig,
    FullBatchConfig,
    PackedConfig,
    RunConfig,
    SpeedrunConfig,
    TopologyConfig,
)
from llama_c4.config.validation.rules import unrecordable
from llama_c4.config.workers import data_seed, dealt_workers, entries, num_workers, single
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import cache_differences, check_cache
from llama_c4.data.loading.loader import BlockStream, build_stream
from llama_c4.data.loading.rank_stream import RankStream
from llama_c4.data.loading.worker_streams import SeparateStreams, SharedStream, SplitStream
from llama_c4.evaluation.probe import Which
from llama_c4.model.arena import Arena
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.llama import Llama, build_model
from llama_c4.model.speedrun import build_speedrun
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.lr_schedule import WorkerLrs, lr_of, worker_lrs
from llama_c4.optim.packed_optimizer import LocalOptimizers
from llama_c4.run.estimate import loss_form_of, takes_whole_set, tuned_recipe
from llama_c4.run.memory_fit import fit_to_memory
from llama_c4.runtime.atomic_io import read_json
from llama_c4.runtime.device_and_precision import Runtime, build_runtime
from llama_c4.runtime.distributed import ALONE, Ranks
from llama_c4.runtime.environment_record import hardware
from llama_c4.runtime.hardware.mkl import restore_kernels
from llama_c4.topology.adaptive_consensus import AdaptiveConsensus
from llama_c4.topology.graphs import build_topology
from llama_c4.trainer.cuda_graphs import GraphedFullBatchEngine, GraphedPackedEngine, GraphedSyncEngine
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS
from llama_c4.trainer.packed import PackedEngine
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import TrainingPlan, Update

Engine = SyncEngine | FullBatchEngine | PackedEngine

GRAPHED_TARGETS = 2**14
"""Targets that go through the layers at once, up to which `runtime.cuda_graph=auto` takes the host for the limit.

A compiled micro-step of 20m is 318 launches, which took one core 7 ms. An H200 that trains 1.9 million targets a
second, as is forecast, does 13,000 in that time. Larger models give it more to do with a launch; where the host is not
the limit, a graph costs next to nothing.
"""


def micro_batch_size(config: RunConfig, ranks: Ranks = ALONE) -> int:
    """Sequences of one forward pass: smaller than `training.micro_batch_size` where an update has fewer, or would leave
    ranks without work; but not in a full-batch run, whose micro-batches are part of its recipe."""
    if isinstance(config.trainer, FullBatchConfig):
        return config.training.micro_batch_size
    batch = config.training.batch_tokens // config.model.context_length
    return min(config.training.micro_batch_size, -(-batch // ranks.size))


def micro_step_blocks(config: RunConfig, ranks: Ranks = ALONE) -> int:
    """Positions of the stream that one full micro-step takes: those of all ranks, and of all workers where one stream
    is dealt out."""
    return micro_batch_size(config, ranks) * ranks.size * dealt_workers(config.topology)


def set_up_run(config: RunConfig, *, ranks: Ranks = ALONE, folder: Path | None = None) -> tuple[RunConfig, Runtime]:
    """Build the runtime of a training run, and fit the configuration to the device's memory.

    Args:
        folder: The run folder; a run that resumes from it keeps its MKL kernels.
    Raises:
        ConfigError: The machine does not support a setting.
    """
    notes = (restore_kernels(),) if folder is not None and _resumes_with_avx512(config, folder) else ()
    config, runtime = fit_to_memory(config, build_runtime(config.runtime, ranks=ranks))
    return config, _resolve_cuda_graph(config, replace(runtime, notes=(*notes, *runtime.notes)))


def _resumes_with_avx512(config: RunConfig, folder: Path) -> bool:
    if config.runtime.mkl != "auto":
        return False
    try:
        environment, status = read_json(folder / "environment.json"), read_status(folder)
    except CheckpointError:  # a new run; a corrupt status is reported when the folder is claimed
        return False
    is_resumed = status["state"] != "finished" or config.training.extend
    return is_resumed and isinstance(environment, dict) and environment.get("mkl") == "avx512"


def runtime_of(config: RunConfig, *, ranks: Ranks = ALONE) -> Runtime:
    """Build the runtime for exactly this configuration, as benchmarks need it. Raises as `set_up_run`."""
    return _resolve_cuda_graph(config, build_runtime(config.runtime, ranks=ranks))


def _resolve_cuda_graph(config: RunConfig, runtime: Runtime) -> Runtime:
    """Resolve `runtime.cuda_graph=auto`: use graphs where kernel launches would limit throughput."""
    if config.runtime.cuda_graph != "auto" or runtime.device.type != "cuda" or runtime.ranks.size > 1:
        return runtime
    at_once = micro_batch_size(config) * config.model.context_length
    if runtime.batch_workers:
        at_once *= num_workers(config.topology) or 1
    return replace(runtime, cuda_graph=at_once <= GRAPHED_TARGETS and not any(unrecordable(config)))


def stream_of(config: RunConfig, cache: TokenCache, plan: TrainingPlan, runtime: Runtime) -> BlockStream:
    """The training stream, dealt out or repeated for packed workers. Raises DataError where the cache is too small."""
    topology, seed, ranks = config.topology, data_seed(config.runtime), runtime.ranks
    open_stream = partial(
        build_stream,
        config.data,
        cache,
        context_length=plan.context_length,
        total_blocks=plan.total_blocks,
        device=runtime.device,
        num_workers=dealt_workers(topology),
        takes_whole_set=takes_whole_set(config.data, config.training),
    )
    if not isinstance(topology, PackedConfig):
        stream = open_stream(seed=single(seed))
        if ranks.size == 1:
            return stream
        own, length = micro_batch_size(config, ranks), config.model.context_length
        return RankStream(stream, rank=ranks.rank, micro_batch_size=own, context_length=length)
    if topology.streams == "separate":
        return SeparateStreams([open_stream(seed=own) for own in entries(seed, topology.num_workers)])
    stream = open_stream(seed=single(seed))
    return (SplitStream if topology.streams == "split" else SharedStream)(stream, topology.num_workers)


def trained_cache_of(config: RunConfig, identity: str | None, *, state: Path) -> TokenCache:
    """The cache that a state was trained on, or one that was extended from it; its identity alone decides.

    Args:
        config: Says where the cache lies, and how it was made.
        identity: That of the cache, as the state has it; where none is known, None or empty, any will do that was made
            with the same settings.
        state: For the message.
    Raises:
        DataError: No cache lies there, or it is incomplete or damaged, or without an identity another one.
        CheckpointError: Another one lies there.
    """
    cache = TokenCache.open(_cache_folder(config, state))
    if not identity:
        check_cache(cache, config.data, vocab_size=config.model.vocab_size)
        return cache
    if identity in {cache.identity, *cache.ancestors}:
        return cache
    listed = "".join(f"\n  {d}" for d in cache_differences(cache, config.data, vocab_size=config.model.vocab_size))
    raise CheckpointError(
        f"{state}: was trained on the token cache {identity[:16]}…, and {cache.path} is another one, "
        f"{cache.identity[:16]}…{listed and ', made with other settings:'}{listed}\n"
        f"set data.cache_dir to the one that it was trained on{_remake(config)}"
    )


def _cache_folder(config: RunConfig, state: Path) -> Path:
    """Where the cache lies: in the working folder, or else in the one from which the run was started."""
    place, run, own = Path(config.data.cache_dir), run_folder_of(state), run_folder(config)
    if place.exists() or run is None or own.is_absolute() or run.absolute().parts[-len(own.parts) :] != own.parts:
        return place
    beside = run.absolute().parents[len(own.parts) - 1] / place
    return beside if beside.exists() else place


def _remake(config: RunConfig) -> str:
    """How to make the cache of a configuration in another folder; nothing where it cannot be typed."""
    try:
        overrides = overrides_of(config)
    except ConfigError:
        return ""
    place = override("data.cache_dir", f"{config.data.cache_dir}-again")
    words = shlex.join([*(o for o in overrides if not o.startswith("data.cache_dir=")), place])
    return f"; if it is gone, this makes it again in another folder:\n  llama-c4 prepare {words}"


def model_of(config: RunConfig, runtime: Runtime) -> LanguageModel:
    """The model with the initial weights of the run's seed.

    Raises:
        ConfigError: attention that cannot run here.
    """
    seed = entries(config.runtime.seed, 1)[0]
    if isinstance(config.model, SpeedrunConfig):
        model: LanguageModel = build_speedrun(config.model, seed=seed, **_forms_of(config, runtime))
    else:
        model = build_model(config.model, seed=seed, **_forms_of(config, runtime))
    model.recompute = config.runtime.recompute
    return model


def packed_model_of(config: RunConfig, runtime: Runtime, *, workers: int | None) -> Llama:
    """A model of N workers, each with the initial weights of its seed; an ordinary one without a number.

    Raises:
        ConfigError: attention that cannot run here, or no Llama.
    """
    seed = config.runtime.seed if workers is not None else entries(config.runtime.seed, 1)[0]
    sizes = llama_only(config.model, "a packed topology")
    model = build_model(sizes, seed=seed, num_workers=workers, **_forms_of(config, runtime))
    model.recompute = config.runtime.recompute
    return model


def _forms_of(config: RunConfig, runtime: Runtime) -> dict[str, Any]:
    """How and where a model computes, as the functions that build one take it."""
    attention = config.runtime.attention
    if attention == "auto" and config.runtime.deterministic:
        attention = "reference"  # not every fused kernel has a deterministic backward
    return {
        "device": runtime.device,
        "dtype": runtime.param_dtype,
        "attention": attention,
        "loss": loss_form_of(config, runtime.device.type),
        "products": torch.bfloat16 if runtime.precision == "bfloat16" else None,
    }


def engine_of(config: RunConfig, runtime: Runtime, plan: TrainingPlan) -> Engine:
    """Model, optimizer and engine, before the first update.

    Raises:
        ConfigError: a topology, attention or kernel that cannot be had.
    """
    if isinstance(config.topology, PackedConfig):
        return packed_engine_of(config, config.topology, runtime, plan)
    model = model_of(config, runtime)
    optimizer = build_optimizer(config.optim, model, kernel=runtime.optimizer_kernel, num_updates=plan.num_updates)
    grad_clip, size = single(config.optim.grad_clip), micro_batch_size(config, runtime.ranks)
    shape = (size, config.model.context_length)
    if not isinstance(config.trainer, FullBatchConfig):
        kind = GraphedSyncEngine if runtime.cuda_graph else SyncEngine
        return kind(model, optimizer, runtime, grad_clip=grad_clip, micro_batch_shape=shape)
    num_micro_batches = -(-plan.batch_blocks // size)
    return (GraphedFullBatchEngine if runtime.cuda_graph else FullBatchEngine)(
        model,
        optimizer,
        runtime,
        accumulator=ACCUMULATORS[config.trainer.accumulator](list(model.parameters()), num_micro_batches),
        grad_clip=grad_clip,
        micro_batch_shape=shape,
        num_micro_batches=num_micro_batches,
    )


def packed_engine_of(
    config: RunConfig, packed: PackedConfig, runtime: Runtime, plan: TrainingPlan, *, lrs: WorkerLrs | None = None
) -> PackedEngine:
    """The engine of packed workers; without `lrs` all follow one schedule, each from its own peak.

    Raises:
        ConfigError: a topology, attention or kernel that cannot be had.
    """
    topology = build_topology(packed)
    arena = Arena(packed_model_of(config, runtime, workers=packed.num_workers))
    return (GraphedPackedEngine if runtime.cuda_graph else PackedEngine)(
        arena,
        LocalOptimizers(config.optim, arena, decayed=arena.layout.decayed, kernel=runtime.optimizer_kernel),
        runtime,
        topology=topology,
        gamma=_gamma(packed.adaptive_consensus, plan, lr_of(config.optim, config.lr_schedule, plan)),
        scheme=packed.scheme,
        is_mixing=packed.name != "identity",
        lrs=lrs or worker_lrs(config.optim, packed.num_workers),
        grad_clips=entries(config.optim.grad_clip, packed.num_workers),
        micro_batch_shape=(packed.num_workers, config.training.micro_batch_size, config.model.context_length),
        snapshot=lambda: packed_model_of(config, runtime, workers=None),
    )


def _gamma(
    adaptive: AdaptiveConsensusConfig | None, plan: TrainingPlan, lr: Callable[[Update], float]
) -> Callable[[int], float]:
    """Zero-based update → strength of its mixing."""
    if adaptive is None:
        return lambda update: 1.0
    return AdaptiveConsensus(adaptive, num_updates=plan.num_updates, lr=lambda index: lr(plan.update(index)))


def which_of(topology: TopologyConfig, evaluation: EvaluationConfig) -> Which:
    """Whose losses a validation tells: the mean's, and the workers' where wanted; with identity, the workers' alone."""
    if not isinstance(topology, PackedConfig):
        return Which()
    is_mixing = topology.name != "identity"
    return Which(mean=is_mixing, workers=not is_mixing or evaluation.per_worker is True)


def tuned_for(config: RunConfig, runtime: Runtime) -> str:
    """What speed and the best machine settings depend on: processor or card, torch, shape, batch and precision."""
    found = hardware(runtime.device)
    device = f"{found['usable_cores']} cores of {found['cpu']}" if found["gpu"] is None else found["gpu"]["name"]
    return ", ".join((device, f"torch {torch.__version__}", tuned_recipe(config), runtime.precision))


def check_tuning(config: RunConfig, runtime: Runtime) -> None:
    """Refuse settings that were tuned elsewhere, or for something else.

    Raises:
        ConfigError: Naming what differs.
    """
    if (wanted := config.runtime.tuned_for) is not None and wanted != (found := tuned_for(config, runtime)):
        theirs, ours = wanted.split(", "), found.split(", ")
        if len(theirs) == len(ours):  # then what they share need not be told
            differing = [(a, b) for a, b in zip(theirs, ours, strict=True) if a != b]
            wanted, found = (", ".join(side) for side in zip(*differing, strict=True))
        raise ConfigError(
            f"runtime=tuned was found for {wanted}, and this run is for {found}; tune again with "
            "`llama-c4 benchmark` and the settings of this run, or take runtime=auto"
        )
