"""Whole updates in one graph: the run is that of the ordinary engine, whatever does not fit into the graph."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from copy import deepcopy
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook

from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError, DivergedError
from llama_c4.data.batch import Batch
from llama_c4.optim.build import build_optimizer
from llama_c4.run import build
from llama_c4.trainer.cuda_graphs import (
    WARMUP,
    GraphedFullBatchEngine,
    GraphedPackedEngine,
    GraphedSyncEngine,
    record_cuda_graph,
)
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS
from llama_c4.trainer.lanes import Lane
from llama_c4.trainer.packed import PackedEngine
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import Progress, Update
from tests.end_to_end.runs import assert_same
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_packed import dealt, packed_config, packed_engine, packed_llama
from tests.tiny_training import T, TinyStream, accum_adamw, adamw, bitwise_equal, tiny_plan, tiny_runtime, weights

PLAN = tiny_plan(total_tokens=320, epoch_tokens=104)  # 21 updates of 4 blocks, the last of each epoch shortened
NO_CUDA = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")


class Replays:
    """A graph on a CPU: recording computes nothing, and a replay does the same work on the same memory."""

    def __init__(self) -> None:
        self.count = 0

    def __call__(self, work: Callable[[], None], pool: Any) -> Callable[[], None]:
        def replay() -> None:
            self.count += 1
            work()

        return replay


def sync_engine(kind: Any = SyncEngine, device: str = "cpu", optim: Any = None, kernel: str = "fused") -> Any:
    model = tiny_llama(dtype=torch.float32).to(device)
    runtime = {"precision": "float32", "is_asynchronous": True, "device": torch.device(device)}
    return llama_engine(model, optim or adamw(grad_clip=0.5), kernel=kernel, kind=kind, **runtime)


def workers(name: str = "one_peer_exponential", scheme: Any = "awc", **settings: Any) -> Callable[..., Any]:
    """Eight, whose exponential graph has a cycle of three rounds."""

    def made(kind: Any = PackedEngine, device: str = "cpu") -> Any:
        model = packed_llama(8, seed=range(8), dtype=torch.float32).to(device)
        optim = adamw(grad_clip=0.5, lr=(0.5, *[0.25] * 7))
        runtime = {"precision": "float32", "is_asynchronous": True, "device": torch.device(device)}
        topology = packed_config(name, 8, scheme=scheme)
        return packed_engine(model, topology, optim=optim, kernel="fused", kind=kind, **settings, **runtime)

    return made


def full_batch(accumulator: str) -> Callable[..., Any]:
    def made(kind: Any = FullBatchEngine, device: str = "cpu") -> Any:
        model, optim = tiny_llama(dtype=torch.float32).to(device), adamw(grad_clip=0.5)
        engine = kind(
            model,
            build_optimizer(optim, model, kernel="fused"),
            tiny_runtime(precision="float32", is_asynchronous=True, device=torch.device(device)),
            accumulator=ACCUMULATORS[accumulator](list(model.parameters()), 4),
            grad_clip=0.5,
            micro_batch_shape=(1, T),
            num_micro_batches=4,
        )
        engine.calibrate(engine.gradient_of(moved(TinyStream().batch(0, 1), device))[1])
        return engine

    return made


def moved(batch: Batch, device: str) -> Batch:
    return Batch(batch.tokens.to(device), batch.targets.to(device), batch.num_targets)


def batches(engine: Any, update: Update) -> Iterator[Batch]:
    """Micro-steps of 3 blocks and 1; workers get four times as much at once, and a fixed set is the same each time."""
    first, count = update.first_block, update.num_blocks
    if isinstance(engine, PackedEngine):
        yield dealt(4 * first, 4 * count, 8)
    elif isinstance(engine, FullBatchEngine):
        yield from (TinyStream(ignored=0.5 * (i == 3)).batch(i, 1) for i in range(4))
    else:
        for start, size in ((first, min(3, count)), (first + 3, count - 3)):
            if size > 0:
                yield TinyStream().batch(start, size)


def train(engine: Any, *, device: str = "cpu", reloaded_in: int | None = None) -> list[Any]:
    """The plan; in one of the updates, and after it, the engine goes on from its own state."""
    losses = []
    for update in PLAN.remaining(Progress()):
        for index, batch in enumerate(batches(engine, update)):
            engine.accumulate(moved(batch, device), update)
            if update.index == reloaded_in and index == 0:
                state = deepcopy(engine.state_dict())
                assert state["accumulated"] is not None
                engine.load_state_dict(state)
        # A graph has it in float32, where these are exact.
        outcome = engine.apply((32 - update.index) / 4096, update)
        outcome.check()
        losses.append((outcome.loss.tolist(), outcome.grad_norm.tolist(), outcome.clipped.tolist(), outcome.details()))
        if update.index == reloaded_in:
            engine.load_state_dict(deepcopy(engine.state_dict()))
    return losses


FULL = sum(update.num_blocks == 4 for update in PLAN.remaining(Progress()))


RUNS = {
    "sync": (sync_engine, GraphedSyncEngine),
    "another optimizer": (partial(sync_engine, optim=accum_adamw(), kernel="foreach"), GraphedSyncEngine),
    "awc": (workers(), GraphedPackedEngine),
    "atc in turns": (workers(scheme="atc", batch_workers=False), GraphedPackedEngine),
    "adaptive consensus": (workers(gamma=lambda t: 1 - t / 32), GraphedPackedEngine),
    "complete": (workers("complete"), GraphedPackedEngine),
    "random matching": (workers("random_matching"), GraphedPackedEngine),
    "identity": (workers("identity"), GraphedPackedEngine),
    **{f"full batch in {name}": (full_batch(name), GraphedFullBatchEngine) for name in ACCUMULATORS},
}


@pytest.mark.parametrize("run", RUNS)
def test_a_run_by_graphs_is_the_ordinary_one_in_every_bit(run: str) -> None:
    build, kind = RUNS[run]
    engine, plain = build(partial(kind, record=(replays := Replays()))), build()
    assert train(engine) == train(plain)
    assert bitwise_equal(engine.state_dict(), plain.state_dict())
    # Of a fixed set, with the one that calibrates; the ragged micro-batch has none.
    gradients = 3 * PLAN.num_updates + 1
    assert replays.count == (gradients if kind is GraphedFullBatchEngine else FULL) - WARMUP
    again = build(partial(kind, record=Replays()))
    train(again, reloaded_in=11)
    assert bitwise_equal(again.state_dict(), plain.state_dict())


def test_a_lane_is_saved_with_the_micro_step_that_waits_for_its_graph() -> None:
    graphed, plain = workers("identity")(partial(GraphedPackedEngine, record=Replays())), workers("identity")()
    for engine in (graphed, plain):
        engine.accumulate(dealt(0, 16, 8), PLAN.update(0))
    found, expected = (Lane(engine, 3).state_dict() for engine in (graphed, plain))
    assert expected["accumulated"] is not None and bitwise_equal(found, expected)


@pytest.mark.parametrize("optim", [adamw(), accum_adamw()])
def test_an_observer_sees_the_updates_that_it_wants_as_without_a_graph(optim: Any) -> None:
    seen = []
    for kind in (partial(GraphedSyncEngine, record=Replays()), SyncEngine):
        engine = sync_engine(kind, optim=optim, kernel="auto")
        engine.observer = SimpleNamespace(
            wants=lambda update: update.index % 5 == 4,
            before_step=lambda update, gradients, lr, loss: seen.append(
                [update, lr, loss, *map(Tensor.tolist, gradients)]
            ),
            after_step=lambda update: None,
        )
        train(engine)
    assert len(seen) == 8 and seen[:4] == seen[4:]


@pytest.mark.cuda
@NO_CUDA
@pytest.mark.parametrize("run", RUNS)
def test_graphs_of_the_device_make_the_ordinary_run(run: str) -> None:
    build, kind = RUNS[run]
    engine, plain = build(kind, "cuda"), build(device="cuda")
    pairs = zip(train(engine, device="cuda"), train(plain, device="cuda"), strict=True)
    assert all(
        found[:2] == (pytest.approx(loss, rel=1e-5), pytest.approx(norm, rel=1e-4)) for found, (loss, norm, *_) in pairs
    )
    expected = weights(plain.evaluation_model())
    for name, p in weights(engine.evaluation_model()).items():
        torch.testing.assert_close(p, expected[name], rtol=1e-4, atol=1e-5)


def test_no_gradient_node_lives_on_in_garbage_when_a_recording_begins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "CUDAGraph", lambda: SimpleNamespace(replay=None))
    monkeypatch.setattr(torch.cuda, "current_stream", lambda: None)
    monkeypatch.setattr(torch.cuda, "stream", nullcontext)
    monkeypatch.setattr(torch.cuda, "graph", lambda *_, **__: nullcontext())
    weight = torch.ones((), requires_grad=True)
    loss: Any = 2 * weight
    loss.itself, left = loss, weakref.ref(loss)
    del loss
    assert left() is not None
    record_cuda_graph(lambda: None, None)
    assert left() is None


def test_a_replayed_update_that_is_not_finite_is_told_with_its_own_number_and_lr() -> None:
    engine = sync_engine(partial(GraphedSyncEngine, record=Replays()))
    for index in range(8):
        if index == 6:
            engine.evaluation_model().norm.weight.data[3] = torch.inf
        engine.accumulate(TinyStream().batch(4 * index, 4), PLAN.update(index))
        outcome = engine.apply(0.001 * (index + 1), PLAN.update(index))
    with pytest.raises(DivergedError, match=r"update 7 is not finite .*lr 0\.007\)"):
        outcome.check()


def failing(work: Callable[[], None], pool: Any) -> Callable[[], None]:
    """A recording that the optimizer's step ends, when gradients are there and no weight has changed. There are two
    errors, as from torch: ending the recording is the second."""

    def refuse(*_: Any) -> None:
        raise RuntimeError("operation not permitted when stream is capturing\nmore")

    hook = register_optimizer_step_pre_hook(refuse)
    try:
        work()
    finally:
        hook.remove()
        raise RuntimeError("operation failed due to a previous error during capture")


def test_a_run_whose_update_cannot_be_recorded_is_the_ordinary_one_and_says_why_once() -> None:
    told: list[str] = []
    engine, plain = sync_engine(partial(GraphedSyncEngine, record=failing)), sync_engine()
    engine.recorder.tell = told.append
    assert train(engine, reloaded_in=10) == train(plain)
    assert_same(engine.state_dict(), plain.state_dict())
    reason = "operation not permitted when stream is capturing"
    assert told == [f"runtime.cuda_graph: the update cannot be recorded ({reason}); the run goes on without a graph"]


def test_where_nobody_is_told_what_cannot_be_recorded_is_an_error_that_names_the_setting() -> None:
    engine = sync_engine(partial(GraphedSyncEngine, record=failing))
    with pytest.raises(ConfigError, match=r"not permitted when stream is capturing\); set runtime.cuda_graph=false"):
        train(engine)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["training.micro_batch_size=4"], True),
        (["training.micro_batch_size=32"], False),
        (["training.micro_batch_size=4", "runtime.deterministic=true"], False),
        (["training.micro_batch_size=4", "optim=muon"], True),
        (["training.micro_batch_size=4", "topology=packed8_awc", "training.batch_tokens=32768"], False),
        (["training.micro_batch_size=2", "topology=packed8_awc", "training.batch_tokens=16384"], True),
    ],
)
def test_auto_takes_a_graph_where_little_goes_through_the_model_at_once(
    words: list[str], expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime = tiny_runtime(device=torch.device("cuda"))
    monkeypatch.setattr(build, "build_runtime", lambda *_, **__: runtime)
    common = ["model=20m", "model.context_length=1024"]
    assert build.runtime_of(compose_config([*common, "runtime.cuda_graph=auto", *words])).cuda_graph is expected
    assert not build.runtime_of(compose_config([*common, *words])).cuda_graph


def test_auto_takes_no_graph_on_a_cpu() -> None:
    assert not build.runtime_of(compose_config(["model=20m", "runtime=cpu", "runtime.cuda_graph=auto"])).cuda_graph
