"""A tiny packed engine and its batches."""

from collections.abc import Callable, Sequence
from typing import Any

import torch

from llama_c4.config.schema import PackedConfig
from llama_c4.config.workers import broadcast_to_workers
from llama_c4.data.batch import Batch, split_among_workers
from llama_c4.model.arena import Arena
from llama_c4.model.llama import Llama, build_model
from llama_c4.optim.lr_schedule import build_worker_lrs
from llama_c4.optim.packed_optimizer import LocalOptimizers
from llama_c4.trainer.decentralized.graphs import build_topology
from llama_c4.trainer.decentralized.packed import PackedEngine
from llama_c4.trainer.decentralized.schedule import MixingSchedule
from llama_c4.training_plan import Update
from tests.tiny_llama import llama_config
from tests.tiny_training import T, TinyStream, adamw, tiny_runtime


def packed_config(name: str = "one_peer_exponential", num_workers: int = 4, **changes: Any) -> PackedConfig:
    values = {
        "scheme": "awc",
        "streams": "split",
        "adaptive_consensus": None,
        "matching_seed": 5 if name == "random_matching" else None,
        "matrix_file": None,
    }
    return PackedConfig(name=name, num_workers=num_workers, **(values | changes))  # type: ignore[arg-type]


def packed_llama(num_workers: int, *, seed: int | Sequence[int] = 42, **options: Any) -> Llama:
    """Build a tiny packed Llama, from one shared seed or one seed per worker."""
    return build_model(
        llama_config(),
        seed=seed,
        device="cpu",
        dtype=options.pop("dtype", torch.float64),
        attention=options.pop("attention", "reference"),
        loss=options.pop("loss", "plain"),
        num_workers=num_workers,
    )


def packed_engine(
    model: Llama,
    topology: PackedConfig,
    *,
    optim: Any = None,
    kernel: str = "plain",
    gamma: Callable[[int], float] = lambda update: 1.0,
    local_batch: int = 2,
    num_updates: int | None = None,
    kind: Callable[..., PackedEngine] = PackedEngine,
    **runtime: Any,
) -> PackedEngine:
    arena, optim = Arena(model), optim or adamw()
    n = arena.num_workers
    return kind(
        arena,
        LocalOptimizers(optim, arena, kernel=kernel),
        tiny_runtime(**runtime),
        topology=build_topology(topology),
        gamma=gamma,
        scheme=topology.scheme,
        is_mixing=topology.name != "identity",
        lrs=build_worker_lrs(optim, n),
        grad_clips=broadcast_to_workers(optim.grad_clip, n),
        micro_batch_shape=(n, local_batch, T),
        snapshot=lambda: build_model(
            model.config,
            seed=0,
            device="cpu",
            dtype=model.embedding.weight.dtype,
            attention="reference",
            loss="plain",
        ),
        schedule=MixingSchedule(topology.local_steps, num_updates),
        outer=topology.outer,
    )


def packed_batch(first: int, count: int, num_workers: int, *, ignored: float = 0.0) -> Batch:
    """Split blocks of the tiny stream among the workers: [N, count / N, T]."""
    return split_among_workers(TinyStream(ignored=ignored).batch(first, count), num_workers)


def update_at(index: int, blocks: int) -> Update:
    return Update(index, index * blocks, blocks, epoch=1, ends_epoch=False, context_length=T)
