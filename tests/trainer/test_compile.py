"""torch.compile: only the full shape is compiled, once, with unchanged numbers and state dict keys."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from torch import Tensor
from torch._inductor.exc import InductorError

from llama_c4.config.errors import ConfigError
from llama_c4.runtime.compilation import compile_for_shape, treat_compiler_error_as_stop
from llama_c4.tools.profiling.interleave import classify_failure
from llama_c4.trainer.sync import SyncEngine
from tests.compiler import needs_compiler
from tests.tiny_training import TinyModel, TinyStream, bitwise_equal, tiny_engine, tiny_plan, weights

pytestmark = pytest.mark.slow
PLAN = tiny_plan(total_tokens=1_000, epoch_tokens=36)  # 84 updates; the third update of every epoch has one block


@pytest.fixture(autouse=True)
def _fresh_compiler() -> Iterator[None]:
    torch._dynamo.reset()
    torch._dynamo.utils.counters.clear()
    yield
    torch._dynamo.reset()


def train(engine: SyncEngine, updates: range) -> None:
    stream = TinyStream()
    for update in map(PLAN.update, updates):
        for first in range(update.first_sequence, update.end_sequence, 2):
            engine.accumulate(stream.batch(first, min(2, update.end_sequence - first)), update)
        engine.apply(0.01 / (1 + update.index), update)


def compilations() -> int:
    return sum(torch._dynamo.utils.counters["stats"][key] for key in ("unique_graphs", "calls_captured"))


@needs_compiler
def test_50_updates_with_a_schedule_and_short_batches_compile_once() -> None:
    engine = tiny_engine(compile_mode="default")
    train(engine, range(1))
    after_warm_up = compilations()
    assert after_warm_up > 0
    with torch.no_grad():  # an evaluation at another batch size
        engine.evaluation_model().loss_sum(*_inputs(7))  # type: ignore[operator]
    train(engine, range(1, 50))
    assert compilations() == after_warm_up
    assert torch._dynamo.utils.counters["recompiles"] == {}


def _inputs(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    batch = TinyStream().batch(0, count)
    return batch.tokens, batch.targets


@needs_compiler
def test_only_the_full_shape_is_compiled() -> None:
    shapes = []

    def loss_sum(tokens: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        if not torch.compiler.is_compiling():
            shapes.append(tuple(tokens.shape))
        return tokens.sum() + targets.sum()

    dispatch = compile_for_shape(loss_sum, shape=(2, 4), mode="default")
    results = [int(dispatch(*_inputs(count))) for count in (2, 1, 2, 3, 2)]
    assert shapes == [(1, 4), (3, 4)]
    assert results == [int(sum(t.sum() for t in _inputs(count))) for count in (2, 1, 2, 3, 2)]


@needs_compiler
def test_compiled_training_equals_eager_and_state_names_have_no_prefix() -> None:
    eager, compiled = tiny_engine(), tiny_engine(compile_mode="default")
    for engine in (eager, compiled):
        train(engine, range(4))
    for name, p in weights(compiled.evaluation_model()).items():
        torch.testing.assert_close(p, weights(eager.evaluation_model())[name], rtol=1e-12, atol=1e-13)
    assert compiled.state_dict()["model"].keys() == TinyModel().state_dict().keys()


@needs_compiler
def test_compiled_and_eager_runs_resume_from_each_other() -> None:
    state = None
    for position, mode in enumerate(("default", "default", None, "default")):
        engine = tiny_engine(model=TinyModel(seed=position), compile_mode=mode)
        if state is not None:
            engine.load_state_dict(state)
            assert bitwise_equal(engine.state_dict()["model"], state["model"])
        train(engine, range(position, position + 1))
        state = engine.state_dict()
        assert not any("_orig_mod" in name for name in [*state["model"], *state["optimizer"]["parameters"]])


def test_missing_compiler_error_suggests_a_fix(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))
    dispatch = compile_for_shape(lambda tokens, targets: (tokens * 2.5 + targets).sum(), shape=(2, 4), mode="default")
    no_compiler = torch._inductor.config.patch({"cpp.cxx": ("no-such-compiler",), "force_disable_caches": True})
    with no_compiler, pytest.raises(ConfigError, match=r"runtime\.compile=false.*TORCHINDUCTOR_CACHE_DIR="):
        dispatch(*_inputs(2))


def test_a_compiler_error_in_the_backward_pass_suggests_the_same_fix(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))
    error = InductorError(RuntimeError("ptxas was killed"), None)
    advice = r"ptxas was killed.*runtime\.compile=false.*TORCHINDUCTOR_CACHE_DIR="
    with pytest.raises(ConfigError, match=advice), treat_compiler_error_as_stop(lambda: False):
        raise error


def test_out_of_memory_during_autotuning_is_not_a_compilation_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def compiled(tokens: Tensor, targets: Tensor) -> Tensor:
        raise InductorError(torch.OutOfMemoryError("CUDA out of memory"), None)

    monkeypatch.setattr(torch, "compile", lambda function, **settings: compiled)
    dispatch = compile_for_shape(lambda tokens, targets: tokens.sum(), shape=(2, 4), mode="default")
    with pytest.raises(torch.OutOfMemoryError, match="CUDA out of memory") as raised:
        dispatch(*_inputs(2))
    assert classify_failure(raised.value) == "device_memory"


def test_many_shapes_compile_in_one_process_and_no_graph_is_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    graphs, real_compile = [], torch.compile

    def backend(graph, inputs):
        graphs.append(graph)
        return graph

    def total(tokens: Tensor) -> Tensor:
        return tokens.sum()

    callers_function = real_compile(lambda x: x + 1, backend=backend)
    callers_function(torch.ones(1))
    monkeypatch.setattr(
        torch, "compile", lambda f, **_: real_compile(f, backend=backend, dynamic=False, fullgraph=True)
    )
    with torch._dynamo.config.patch(accumulated_recompile_limit=9):
        for width in 2 * list(range(1, 11)):
            assert compile_for_shape(total, shape=(width,), mode="default")(torch.ones(width)) == width
    callers_function(torch.ones(1))
    assert len(graphs) == 1 + 10
    assert torch._dynamo.config.recompile_limit == 8
