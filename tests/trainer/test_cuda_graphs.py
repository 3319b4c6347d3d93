"""CUDA graph engines match the eager engines, including for updates that cannot be replayed."""

import weakref
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from copy import copy, deepcopy
from functools import partial
from itertools import islice
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook

from llama_c4.config.errors import ConfigError, DivergedError
from llama_c4.config.schema import OuterConfig
from llama_c4.config.validation.rules import list_cuda_graph_obstacles
from llama_c4.data.batch import Batch
from llama_c4.optim.build import build_optimizer
from llama_c4.run import build
from llama_c4.run.compose import compose_config
from llama_c4.trainer.cuda_graphs import (
    WARMUP_RUNS,
    GraphedFullBatchEngine,
    GraphedPackedEngine,
    GraphedSyncEngine,
    capture_cuda_graph,
)
from llama_c4.trainer.decentralized.packed import PackedEngine
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS
from llama_c4.trainer.lanes import Lane
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import Progress, Update
from tests.combinations.lab import KeepsGradient
from tests.end_to_end.runs import assert_same
from tests.tiers import release_after_first_case
from tests.tiny_llama import llama_engine, tiny_llama
from tests.tiny_packed import packed_batch, packed_config, packed_engine, packed_llama, update_at
from tests.tiny_training import T, TinyStream, accum_adamw, adamw, bitwise_equal, tiny_plan, tiny_runtime, weights
from tests.trainer.fake_capture import FakeCapture
from tests.trainer.recorders import step_hooks

PLAN = tiny_plan(total_tokens=320, epoch_tokens=104)  # 21 updates of 4 blocks, the last of each epoch shortened


def sync_engine(engine_class: Any = SyncEngine, device: str = "cpu", optim: Any = None, kernel: str = "fused") -> Any:
    model = tiny_llama(dtype=torch.float32).to(device)
    runtime = {"precision": "float32", "is_asynchronous": True, "device": torch.device(device)}
    return llama_engine(model, optim or adamw(grad_clip=0.5), kernel=kernel, kind=engine_class, **runtime)


def workers(
    name: str = "one_peer_exponential", scheme: Any = "awc", rounds: Any = None, **settings: Any
) -> Callable[..., Any]:
    """Return a factory for engines with eight workers, whose exponential graph has a cycle of three rounds."""

    def build_engine(engine_class: Any = PackedEngine, device: str = "cpu") -> Any:
        model = packed_llama(8, seed=range(8), dtype=torch.float32).to(device)
        optim = adamw(grad_clip=0.5, lr=(0.5, *[0.25] * 7))
        runtime = {"precision": "float32", "is_asynchronous": True, "device": torch.device(device)}
        topology = packed_config(name, 8, scheme=scheme, **(rounds or {}))
        return packed_engine(model, topology, optim=optim, kernel="fused", kind=engine_class, **settings, **runtime)

    return build_engine


def full_batch(accumulator: str) -> Callable[..., Any]:
    def build_engine(engine_class: Any = FullBatchEngine, device: str = "cpu") -> Any:
        model, optim = tiny_llama(dtype=torch.float32).to(device), adamw(grad_clip=0.5)
        engine = engine_class(
            model,
            build_optimizer(optim, model, kernel="fused"),
            tiny_runtime(precision="float32", is_asynchronous=True, device=torch.device(device)),
            accumulator=ACCUMULATORS[accumulator](list(model.parameters()), 4),
            grad_clip=0.5,
            micro_batch_shape=(1, T),
            num_micro_batches=4,
        )
        engine.calibrate(engine.compute_gradients(to_device(TinyStream().batch(0, 1), device))[1])
        return engine

    return build_engine


def to_device(batch: Batch, device: str) -> Batch:
    return Batch(batch.tokens.to(device), batch.targets.to(device), batch.num_targets)


def batches(engine: Any, update: Update) -> Iterator[Batch]:
    """Yield micro-batches: 3 + 1 blocks, one 4x larger batch for packed workers, or a constant fixed set."""
    first, count = update.first_sequence, update.num_sequences
    if isinstance(engine, PackedEngine):
        yield packed_batch(4 * first, 4 * count, 8)
    elif isinstance(engine, FullBatchEngine):
        yield from (TinyStream(ignored=0.5 * (i == 3)).batch(i, 1) for i in range(4))
    else:
        for start, size in ((first, min(3, count)), (first + 3, count - 3)):
            if size > 0:
                yield TinyStream().batch(start, size)


def train(engine: Any, *, device: str = "cpu", reloaded_in: int | None = None, limit: int | None = None) -> list[Any]:
    """Train `limit` updates of the plan, reloading the engine's state during and after update `reloaded_in`."""
    losses = []
    for update in islice(PLAN.remaining(Progress()), limit):
        for index, batch in enumerate(batches(engine, update)):
            engine.accumulate(to_device(batch, device), update)
            if update.index == reloaded_in and index == 0:
                state = deepcopy(engine.state_dict())
                assert state["accumulated"] is not None
                engine.load_state_dict(state)
        # Graphs receive the learning rate as float32, in which these values are exact.
        outcome = engine.apply((32 - update.index) / 4096, update)
        outcome.check()
        losses.append((outcome.loss.tolist(), outcome.grad_norm.tolist(), outcome.clipped.tolist(), outcome.details()))
        if update.index == reloaded_in:
            engine.load_state_dict(deepcopy(engine.state_dict()))
    return losses


NUM_FULL_UPDATES = sum(update.num_sequences == 4 for update in PLAN.remaining(Progress()))


RUNS = {
    "sync": (sync_engine, GraphedSyncEngine),
    "another optimizer": (partial(sync_engine, optim=accum_adamw(), kernel="foreach"), GraphedSyncEngine),
    "awc": (workers(), GraphedPackedEngine),
    "atc, sequential workers": (workers(scheme="atc", batch_workers=False), GraphedPackedEngine),
    "adaptive consensus": (workers(gamma=lambda t: 1 - t / 32), GraphedPackedEngine),
    "complete": (workers("complete"), GraphedPackedEngine),
    "random matching": (workers("random_matching"), GraphedPackedEngine),
    "identity": (workers("identity"), GraphedPackedEngine),
    **{f"full batch in {name}": (full_batch(name), GraphedFullBatchEngine) for name in ACCUMULATORS},
}


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("run", RUNS)
def test_graphed_run_matches_eager_run_bitwise(run: str) -> None:
    build, engine_class = RUNS[run]
    engine, plain = build(partial(engine_class, record=(replays := FakeCapture()))), build()
    assert train(engine) == train(plain)
    assert bitwise_equal(engine.state_dict(), plain.state_dict())
    # Full batch: includes the calibration gradient; the ragged micro-batch is never replayed.
    gradients = 3 * PLAN.num_updates + 1
    assert replays.count == (gradients if engine_class is GraphedFullBatchEngine else NUM_FULL_UPDATES) - WARMUP_RUNS
    resumed = build(partial(engine_class, record=FakeCapture()))
    train(resumed, reloaded_in=11)
    assert bitwise_equal(resumed.state_dict(), plain.state_dict())


@pytest.mark.slow
def test_local_steps_and_each_mixing_matrix_have_separate_graphs() -> None:
    rounds = {"local_steps": 2, "outer": OuterConfig(lr=0.7, momentum=0.9)}
    build = workers("one_peer_ring", "atc", rounds, num_updates=PLAN.num_updates)
    engine, plain = build(partial(GraphedPackedEngine, record=(replays := FakeCapture()))), build()
    assert train(engine) == train(plain)
    assert bitwise_equal(engine.state_dict(), plain.state_dict())
    assert replays.count > NUM_FULL_UPDATES / 2  # so some replays mixed


def test_lane_state_includes_queued_micro_step() -> None:
    graphed, plain = workers("identity")(partial(GraphedPackedEngine, record=FakeCapture())), workers("identity")()
    for engine in (graphed, plain):
        engine.accumulate(packed_batch(0, 16, 8), PLAN.update(0))
    actual, expected = (Lane(engine, 3).state_dict() for engine in (graphed, plain))
    assert expected["accumulated"] is not None and bitwise_equal(actual, expected)


@pytest.mark.slow
@pytest.mark.parametrize("optim", [adamw(), accum_adamw()])
def test_observer_sees_the_same_updates_with_and_without_graphs(optim: Any) -> None:
    seen = []
    for engine_class in (partial(GraphedSyncEngine, record=FakeCapture()), SyncEngine):
        engine = sync_engine(engine_class, optim=optim, kernel="auto")
        observer = SimpleNamespace(
            should_observe=lambda update: update.index % 5 == 4,
            before_step=lambda update, gradients, lr, loss: seen.append(
                [update, lr, loss, *map(Tensor.tolist, gradients)]
            ),
            after_step=lambda update: None,
        )
        engine.attach(observer=observer)
        train(engine)
    assert len(seen) == 8 and seen[:4] == seen[4:]


@pytest.mark.cuda
@pytest.mark.parametrize("run", RUNS)
def test_real_cuda_graphs_match_eager_run(run: str) -> None:
    build, engine_class = RUNS[run]
    engine, plain = build(engine_class, "cuda"), build(device="cuda")
    # Eight updates include replays before and after a shortened update.
    pairs = zip(train(engine, device="cuda", limit=8), train(plain, device="cuda", limit=8), strict=True)
    assert all(
        actual[:2] == (pytest.approx(loss, rel=1e-5), pytest.approx(norm, rel=1e-4))
        for actual, (loss, norm, *_) in pairs
    )
    expected = weights(plain.evaluation_model())
    for name, p in weights(engine.evaluation_model()).items():
        torch.testing.assert_close(p, expected[name], rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_garbage_autograd_nodes_are_collected_before_capture(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "CUDAGraph", lambda: SimpleNamespace(replay=None))
    monkeypatch.setattr(torch.cuda, "current_stream", lambda: None)
    monkeypatch.setattr(torch.cuda, "stream", nullcontext)
    monkeypatch.setattr(torch.cuda, "graph", lambda *_, **__: nullcontext())
    weight = torch.ones((), requires_grad=True)
    loss: Any = 2 * weight
    loss.itself, reference = loss, weakref.ref(loss)
    del loss
    assert reference() is not None
    capture_cuda_graph(lambda: None, None)
    assert reference() is None


def test_outcome_of_a_replayed_update_survives_the_next_replay() -> None:
    """The metrics of a logging window are read only at its end."""
    capture = FakeCapture()
    metrics = []
    for engine in (sync_engine(partial(GraphedSyncEngine, record=capture)), sync_engine()):
        outcomes = []
        for index in range(WARMUP_RUNS + 2):
            engine.accumulate(TinyStream().batch(4 * index, 4), PLAN.update(index))
            outcomes.append(engine.apply(1 / 128, PLAN.update(index)))
        metrics.append([(outcome.loss.item(), outcome.grad_norm.item()) for outcome in outcomes])
    assert capture.count == 2
    assert metrics[0] == metrics[1]


def test_replayed_divergence_reports_its_update_and_lr() -> None:
    engine = sync_engine(partial(GraphedSyncEngine, record=FakeCapture()))
    for index in range(8):
        if index == 6:
            engine.evaluation_model().norm.weight.data[3] = torch.inf
        engine.accumulate(TinyStream().batch(4 * index, 4), PLAN.update(index))
        outcome = engine.apply(0.001 * (index + 1), PLAN.update(index))
    with pytest.raises(DivergedError, match=r"update 7 .*finite.*lr 0\.007\)"):
        outcome.check()


def failing_capture(work: Callable[[], None], pool: Any) -> Callable[[], None]:
    """Fail the capture at the optimizer step, before any weight changes. Like torch, raise a second error on exit."""

    def raise_capture_error(*_: Any) -> None:
        raise RuntimeError("operation not permitted when stream is capturing\nmore")

    hook = register_optimizer_step_pre_hook(raise_capture_error)
    try:
        work()
    finally:
        hook.remove()
        raise RuntimeError("operation failed due to a previous error during capture")


@pytest.mark.slow
def test_failed_capture_falls_back_to_eager_and_logs_once() -> None:
    messages: list[str] = []
    engine, plain = sync_engine(partial(GraphedSyncEngine, record=failing_capture)), sync_engine()
    engine.attach(log=messages.append)
    assert train(engine, reloaded_in=10) == train(plain)
    assert_same(engine.state_dict(), plain.state_dict())
    (message,) = messages
    assert "runtime.cuda_graph" in message and "(operation not permitted when stream is capturing)" in message


def test_failed_capture_without_log_raises_config_error() -> None:
    engine = sync_engine(partial(GraphedSyncEngine, record=failing_capture))
    with pytest.raises(ConfigError, match=r"not permitted when stream is capturing.*runtime.cuda_graph=false"):
        train(engine)


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (["training.micro_batch_size=4"], True),
        (["training.micro_batch_size=32"], False),
        (["training.micro_batch_size=4", "runtime.deterministic=true"], False),
        (["training.micro_batch_size=4", "optim=muon"], True),
        (["training.micro_batch_size=4", "topology=packed8_awc", "training.batch_tokens=32768"], False),
        (["training.micro_batch_size=2", "topology=packed8_awc", "training.batch_tokens=16384"], True),
    ],
)
def test_auto_uses_graphs_for_small_micro_batches(
    overrides: list[str], expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime = tiny_runtime(device=torch.device("cuda"))
    monkeypatch.setattr(build, "build_runtime", lambda *_, **__: runtime)
    common = ["model=20m", "model.context_length=1024"]
    assert (
        build.build_exact_runtime(compose_config([*common, "runtime.cuda_graph=auto", *overrides])).cuda_graph
        is expected
    )
    assert not build.build_exact_runtime(compose_config([*common, *overrides])).cuda_graph


def test_auto_uses_no_graph_on_cpu() -> None:
    assert not build.build_exact_runtime(
        compose_config(["model=20m", "runtime=cpu", "runtime.cuda_graph=auto"])
    ).cuda_graph


@pytest.mark.parametrize("change", ["forward hook", "step hook", "replaced module"])
def test_user_code_added_after_capture_is_not_skipped(change: str) -> None:
    capture, stream = FakeCapture(), TinyStream()
    engine = sync_engine(partial(GraphedSyncEngine, record=capture))

    def count_replays(updates: range) -> int:
        before = capture.count
        for index in updates:
            engine.accumulate(stream.batch(2 * index, 2), update_at(index, 2))
            engine.apply(0.01, update_at(index, 2))
        return capture.count - before

    assert count_replays(range(WARMUP_RUNS + 2)) == 2
    if change == "forward hook":
        engine.model.norm.register_forward_hook(lambda *args: None)
    elif change == "step hook":
        engine.attach(hooks=step_hooks(lambda update: None))
    else:
        engine.model.norm = copy(engine.model.norm)
    assert count_replays(range(10, 10 + WARMUP_RUNS + 1)) == (change == "replaced module")  # only after a new capture


def custom_engine(optimizer_class: Any, engine_class: Any = SyncEngine) -> Any:
    model = tiny_llama()
    optimizer = optimizer_class(model.parameters(), lr=0.01)
    return engine_class(model, optimizer, tiny_runtime(), grad_clip=None, micro_batch_shape=(3, T))


@pytest.mark.slow
def test_custom_optimizer_may_keep_the_gradients_of_a_replay() -> None:
    outputs: list[Tensor] = []

    def capture_with_static_outputs(work: Callable[[], None], pool: Any) -> Callable[[], None]:
        def replay() -> None:
            work()
            gradients = graphed.graph_runner._results[None][0]
            if not outputs:
                outputs.extend(gradients)
            gradients[:] = [output.copy_(gradient) for output, gradient in zip(outputs, gradients, strict=True)]

        return replay

    eager = custom_engine(KeepsGradient)
    graphed = custom_engine(KeepsGradient, partial(GraphedSyncEngine, record=capture_with_static_outputs))
    for engine in (eager, graphed):
        train(engine, limit=6)
    assert outputs and bitwise_equal(weights(graphed.model), weights(eager.model))


class AssignsData(torch.optim.SGD):
    def step(self, closure: None = None) -> None:
        for p in self.param_groups[0]["params"]:
            p.data = p.data - 0.01 * p.grad


@pytest.mark.slow
def test_optimizer_that_moves_the_parameters_ends_the_replays() -> None:
    capture, messages = FakeCapture(), list[str]()
    engine = custom_engine(AssignsData, partial(GraphedSyncEngine, record=capture))
    engine.attach(log=messages.append)
    train(engine, limit=6)
    assert capture.count == 1 and len(messages) == 1 and "runtime.cuda_graph" in messages[0]


@pytest.mark.parametrize(
    ("overrides", "has_obstacle"),
    [
        ([], False),
        (["optim=custom", "optim._target_=torch.optim.NAdam", "optim.lr=0.1"], False),
        (["optim=soap"], False),
        (["optim.groups.norm._target_=my_code.Lion"], False),
        (["+callbacks.norms._target_=my_code.Norms"], True),
        (["+aux_losses.z._target_=my_code.ZLoss"], True),
    ],
)
def test_user_code_is_an_obstacle_to_graphs(overrides: list[str], has_obstacle: bool) -> None:
    assert any(list_cuda_graph_obstacles(compose_config(["runtime.cuda_graph=auto", *overrides]))) is has_obstacle


@pytest.mark.parametrize(
    ("build_engine", "graphed_class"),
    [
        (sync_engine, GraphedSyncEngine),
        (workers(), GraphedPackedEngine),
        (full_batch("float32"), GraphedFullBatchEngine),
    ],
    ids=["sync", "packed", "full batch"],
)
def test_the_implementation_has_a_graph_unless_its_capture_has_failed(build_engine, graphed_class) -> None:
    eager = build_engine().name_implementation()
    engine = build_engine(partial(graphed_class, record=failing_capture))
    assert engine.name_implementation() == f"{eager}, CUDA graph" and "graph" not in eager
    engine.attach(log=print)
    train(engine, limit=WARMUP_RUNS + 1)
    assert engine.name_implementation() == eager
