"""Packed workers on four ranks: every topology matches the simulation, and an update involves only the peers' ranks."""

import json
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from llama_c4.config.schema import OuterConfig, PackedConfig
from llama_c4.config.workers import broadcast_to_workers, select_rank_workers
from llama_c4.data.batch import Batch
from llama_c4.model.arena import Arena
from llama_c4.optim.lr_schedule import build_worker_lrs
from llama_c4.optim.packed_optimizer import LocalOptimizers
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS, Ranks
from llama_c4.trainer.decentralized import mixing
from llama_c4.trainer.decentralized.graphs import TOPOLOGIES, build_topology
from llama_c4.trainer.decentralized.packed import PackedEngine
from llama_c4.trainer.decentralized.packed_ranks import DistributedPackedEngine
from llama_c4.trainer.decentralized.schedule import MixingSchedule
from llama_c4.trainer.engine import RanksOutOfSync
from tests.tiny_llama import tiny_llama
from tests.tiny_packed import packed_batch, packed_config, packed_llama, update_at
from tests.tiny_training import T, adamw, tiny_runtime
from tests.warm_start import WarmStart

pytestmark = pytest.mark.slow

N, NUM_RANKS = 8, 4


def build_engine(ranks: Ranks, config: PackedConfig) -> Any:
    """Build a rank's engine. The workers differ in their initial weights and settings; update 2 does not mix."""
    workers = select_rank_workers(N, ranks.rank, ranks.size)
    optim = adamw(**{name: tuple(0.01 * (i + 1) for i in range(N)) for name in ("lr", "weight_decay", "grad_clip")})
    arena = Arena(packed_llama(len(workers), seed=list(workers)))
    return (DistributedPackedEngine if ranks.size > 1 else PackedEngine)(
        arena,
        LocalOptimizers(optim, arena, kernel="fused", first_worker=workers.start),
        tiny_runtime(ranks=ranks),
        topology=build_topology(config),
        gamma=lambda index: (1.0, 0.0, 0.6)[index % 3],
        scheme=config.scheme,
        is_mixing=config.name != "identity",
        lrs=build_worker_lrs(optim, N),
        grad_clips=broadcast_to_workers(optim.grad_clip, N),
        micro_batch_shape=(len(workers), 1, T),
        snapshot=tiny_llama,
        schedule=MixingSchedule(config.local_steps),
        outer=config.outer,
    )


def accumulate(engine: PackedEngine, index: int) -> None:
    batch, rows = packed_batch(index * N, N, N), list(engine.workers)
    engine.accumulate(Batch(batch.tokens[rows], batch.targets[rows], len(rows) * T), update_at(index, N))


def run_update(engine: PackedEngine, index: int) -> None:
    accumulate(engine, index)
    engine.apply(0.01, update_at(index, N))


def train_topologies(ranks: Ranks, configs: list[PackedConfig]) -> list[dict[str, Any]]:
    results = []
    for config in configs:
        engine = build_engine(ranks, config)
        for index in range(4):
            run_update(engine, index)
        if ranks.size > 1:
            list(engine.gather_outcomes())
        with mock.patch.dict(mixing.SLICE_ELEMENTS, cpu=1000):  # slices that end inside tensors
            result = {"distances": engine.consensus_distances(), "mean": engine.evaluation_model().state_dict()}
        state = engine.state_dict()
        results.append(result | {key: state.get(key, {}) for key in ("parameters", "outer")})
    return results


def test_every_topology_matches_the_simulation(warm: WarmStart, tmp_path: Path) -> None:
    star = [[0.5 * (j == i) + 0.5 * (j == 7) for j in range(N)] for i in range(N)]
    isolated = [[float(j == (i ^ 3 if i < 4 else i)) for j in range(N)] for i in range(N)]  # ranks 2 and 3 are idle
    (file := tmp_path / "matrices.json").write_text(json.dumps([isolated, star, star]))
    configs = [
        packed_config(name, N, scheme=("awc", "atc")[i % 2], **({"matrix_file": str(file)} if name == "matrix" else {}))
        for i, name in enumerate(TOPOLOGIES)
    ]
    configs.append(
        packed_config("static_ring", N, scheme="atc", local_steps=2, outer=OuterConfig(lr=0.7, momentum=0.9))
    )
    first, *others = warm.call_on_ranks(NUM_RANKS, train_topologies, configs)
    for i, expected in enumerate(train_topologies(SINGLE_PROCESS, configs)):
        torch.testing.assert_close(first[i], expected, rtol=0, atol=1e-12, msg=f"{configs[i]}: {{}}".format)
        for results in others:
            torch.testing.assert_close(results[i]["mean"], first[i]["mean"], rtol=0, atol=0)


def trace_updates(ranks: Ranks) -> dict[str, list[Any]]:
    """List the messages, collectives, forward passes and steps of the third and fourth update, in order."""
    traces = {}
    for scheme in ("awc", "atc"):
        engine, events = build_engine(ranks, packed_config("one_peer_exponential", N, scheme=scheme)), list[Any]()
        assert engine.arena.parameters.shape[0] == engine.optimizers.storages["exp_avg"].shape[0] == N // NUM_RANKS
        for index in range(2):
            run_update(engine, index)

        def spy(owner: Any, name: str, describe: Any, events: list[Any] = events) -> Any:
            function = getattr(owner, name)
            return mock.patch.object(owner, name, lambda *a, **k: (events.append(describe(*a)), function(*a, **k))[1])

        with (
            spy(dist, "batch_isend_irecv", lambda operations: [(op.op.__name__, op.peer) for op in operations]),
            spy(dist, "all_reduce", lambda *args: "all_reduce"),
            spy(PackedEngine, "accumulate", lambda *args: "forward"),
            spy(LocalOptimizers, "step", lambda *args: "step"),
        ):
            for index in (2, 3):
                run_update(engine, index)
        with pytest.raises(RanksOutOfSync, match="not at an agreement point"):
            engine.state_dict()
        traces[scheme] = events
    return traces


def test_messages_go_only_to_peers_and_awc_posts_them_before_the_forward_pass(warm: WarmStart) -> None:
    for rank, traces in enumerate(warm.call_on_ranks(NUM_RANKS, trace_updates)):
        # At offset 4, both workers have their peers two ranks away. At offset 1, only one has a peer on another rank.
        offset_4 = 2 * [("irecv", (rank - 2) % 4)] + 2 * [("isend", (rank + 2) % 4)]
        offset_1 = [("irecv", (rank - 1) % 4), ("isend", (rank + 1) % 4)]
        assert traces["awc"] == [offset_4, "forward", "step", offset_1, "forward", "step"]
        assert traces["atc"] == ["forward", "step", offset_4, "forward", "step", offset_1]
