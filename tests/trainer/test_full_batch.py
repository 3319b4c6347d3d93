"""The full-batch engine: the exact gradient of the set, in any order, through any interruption."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.data.batch import Batch
from llama_c4.optim.build import build_optimizer
from llama_c4.runtime.compilation import CompilationError
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.trainer.engine import Engine, StepOutcome, UpdateObserver
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS
from llama_c4.trainer.micro_batch_records import path_of, read_micro_batches, write_micro_batches
from llama_c4.trainer.reproducibility import compare, evenly_spaced, make_sure, unrepeatable
from llama_c4.training_plan import Progress, Update
from tests.tiny_training import (
    T,
    TinyModel,
    TinyStream,
    adamw,
    bitwise_equal,
    tiny_engine,
    tiny_plan,
    tiny_runtime,
    weights,
)

BLOCKS, SIZE, COUNT = 11, 3, 4  # the last micro-batch has two blocks


def update(index: int = 0) -> Update:
    return Update(index, index * BLOCKS, BLOCKS, epoch=1, ends_epoch=False, context_length=T)


def engine_of(accumulator: str = "float32", *, dtype: torch.dtype = torch.float64, **optim: Any) -> FullBatchEngine:
    model = TinyModel(dtype=dtype)
    engine = FullBatchEngine(
        model,
        build_optimizer(adamw(**optim), model, kernel="plain"),
        tiny_runtime(),
        accumulator=ACCUMULATORS[accumulator](list(model.parameters()), COUNT),
        grad_clip=adamw(**optim).grad_clip,
        micro_batch_shape=(SIZE, T),
        num_micro_batches=COUNT,
    )
    engine.calibrate(engine.gradient_of(micro_batch(0))[1])
    return engine


def micro_batch(index: int) -> Batch:
    """The same in every update, with very different numbers of targets."""
    return TinyStream(ignored=0.7 if index == 1 else 0.2).batch(index * SIZE, min(SIZE, BLOCKS - index * SIZE))


def train(engine: Any, *, updates: int = 3, order: Sequence[int] = range(COUNT)) -> list[StepOutcome]:
    outcomes = []
    for index in range(updates):
        for k in order:
            if isinstance(engine, FullBatchEngine):
                engine.add(k, micro_batch(k), update(index))
            else:
                engine.accumulate(micro_batch(k), update(index))
        outcomes.append(engine.apply(0.01, update(index)))
    return outcomes


class Watcher:
    """Keeps all that it is shown."""

    def __init__(self) -> None:
        self.seen: dict[tuple[int, int], tuple[list[Tensor], float, int]] = {}
        self.means: list[Sequence[Tensor]] = []

    def wants(self, update: Update) -> bool:
        return update.index != 1

    def micro_batch(
        self, update: Update, index: int, gradients: Sequence[Tensor], loss_sum: Tensor, num_targets: int
    ) -> None:
        assert (update.index, index) not in self.seen
        self.seen[update.index, index] = ([g.clone() for g in gradients], float(loss_sum), num_targets)

    def before_step(self, update: Update, gradients: Sequence[Tensor], lr: float, loss: float) -> None:
        self.means.append(gradients)

    def after_step(self, update: Update) -> None:
        pass


def concatenated() -> Batch:
    parts = [micro_batch(k) for k in range(COUNT)]
    tokens, targets = torch.cat([p.tokens for p in parts]), torch.cat([p.targets for p in parts])
    return Batch(tokens, targets, sum(p.num_targets for p in parts))


def distance(a: Sequence[Tensor], b: Sequence[Tensor]) -> float:
    """Relative."""
    difference, size = (
        sum(float(t.square().sum()) for t in ts) for ts in ([x - y for x, y in zip(a, b, strict=True)], b)
    )
    return (difference / size) ** 0.5


def test_the_mean_gradient_is_that_of_one_concatenated_batch_and_not_the_mean_of_means() -> None:
    engine = engine_of("float64")
    _: Engine = engine
    engine.observer = watcher = Watcher()
    __: UpdateObserver = watcher
    whole = concatenated()
    model = TinyModel()
    loss = model.loss_sum(whole.tokens, whole.targets) / whole.num_targets
    exact = torch.autograd.grad(loss, list(model.parameters()))
    outcome = train(engine, updates=1)[0]
    assert distance(watcher.means[0], exact) < 1e-12
    assert float(outcome.loss) == pytest.approx(float(loss.detach()), rel=1e-14)
    shown = [watcher.seen[0, k] for k in range(COUNT)]
    means = [torch.stack([g[i] / n for g, _, n in shown]).mean(0) for i in range(3)]
    assert distance(means, exact) > 1e-2  # micro-batches are ragged, so each must weigh what it holds


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_with_a_plain_sum_it_is_the_synchronous_engine_in_every_bit(dtype: torch.dtype) -> None:
    engine, other = (
        engine_of(dtype=dtype, grad_clip=0.05),
        tiny_engine(model=TinyModel(dtype=dtype), optim=adamw(grad_clip=0.05)),
    )
    for mine, theirs in zip(train(engine), train(other), strict=True):
        assert float(mine.loss) == pytest.approx(float(theirs.loss), rel=1e-15) and bool(mine.clipped)
        assert float(mine.grad_norm) == float(theirs.grad_norm)
    assert bitwise_equal(weights(engine.evaluation_model()), weights(other.evaluation_model()))


def test_any_order_of_the_micro_batches_makes_the_same_run_in_fixed_point() -> None:
    runs = {}
    for name in ("float32", "int64"):
        one, other = engine_of(name, dtype=torch.float32), engine_of(name, dtype=torch.float32)
        losses = [
            [float(o.loss) for o in train(e, updates=5, order=k)]
            for e, k in ((one, range(COUNT)), (other, (3, 2, 0, 1)))
        ]
        runs[name] = (
            bitwise_equal(weights(one.evaluation_model()), weights(other.evaluation_model())) and losses[0] == losses[1]
        )
    assert runs == {"float32": False, "int64": True}


@pytest.mark.parametrize(("name", "done"), [*product(ACCUMULATORS, ([0], [0, 1, 2])), ("int64", [3, 1])])
def test_a_state_between_two_micro_batches_goes_on_to_the_same_bits(name: str, done: list[int]) -> None:
    whole, first, second = (engine_of(name, dtype=torch.float32) for _ in range(3))
    train(whole)
    train(first, updates=2)
    for k in done:
        first.add(k, micro_batch(k), update(2))
    second.load_state_dict(deepcopy(first.state_dict()))
    assert second.micro_batches.done == sorted(done)
    for k in set(range(COUNT)) - set(done):
        second.add(k, micro_batch(k), update(2))
    second.apply(0.01, update(2))
    assert bitwise_equal(weights(second.evaluation_model()), weights(whole.evaluation_model()))
    assert torch.equal(second.micro_batches.loss_sums, whole.micro_batches.loss_sums)


def test_a_sum_of_other_weights_and_a_micro_batch_that_is_done_are_refused() -> None:
    engine = engine_of()
    engine.accumulate(micro_batch(0), update())
    with pytest.raises(ValueError, match="micro-batch 0 is done already"):
        engine.add(0, micro_batch(0), update())
    with pytest.raises(RuntimeError, match="update 1 lacks 3 micro-batches"):
        engine.apply(0.01, update())
    state = deepcopy(engine.state_dict())
    state["model"]["norm"][2] += 1e-7
    with pytest.raises(CheckpointError, match="accumulated at other weights than it holds"):
        engine_of().load_state_dict(state)


@pytest.mark.parametrize("name", ACCUMULATORS)
def test_an_observer_sees_every_micro_batch_once_and_changes_no_bit(name: str) -> None:
    watched, alone = engine_of(name), engine_of(name)
    watched.observer = watcher = Watcher()
    train(watched)
    train(alone)
    assert bitwise_equal(weights(watched.evaluation_model()), weights(alone.evaluation_model()))
    assert set(watcher.seen) == {(index, k) for index in (0, 2) for k in range(COUNT)}
    assert [n for _, _, n in watcher.seen.values()] == 2 * [micro_batch(k).num_targets for k in range(COUNT)]


def test_a_gradient_that_is_not_the_same_twice_is_named() -> None:
    engine = engine_of()
    assert unrepeatable(engine, micro_batch(0)) == []
    noise = torch.Generator().manual_seed(0)
    engine.evaluation_model().get_parameter("layer").register_hook(lambda g: g + 1e-9 * torch.rand((), generator=noise))
    assert unrepeatable(engine, micro_batch(0)) == ["layer"]


def test_recomputed_losses_are_held_against_the_record() -> None:
    engine, told = engine_of(), list[str]()
    for k in (0, 1, 2):
        engine.add(k, micro_batch(k), update())
    known = engine.micro_batches.loss_sums.numpy()

    def check(known: np.ndarray) -> None:
        compare(
            engine, micro_batch, known, [0, 2], update=update(), stop_requested=lambda: False, tell=told.append
        )  # fmt: skip

    check(known)
    assert told == ["the losses of 2 micro-batches are the recorded ones in every bit"]
    check(known * (1 + 1e-9))
    assert "first different: micro-batch 0): this machine" in told[1] and "not bit for bit" in told[1]
    with pytest.raises(
        CheckpointError, match=r"over 2 micro-batches of update 1 is .* are not those that were trained"
    ):
        check(known * 1.01)


def test_what_is_compared_is_spread_over_what_is_known() -> None:
    assert evenly_spaced([1, 2, 4, 5, 7], 2) == [1, 4]
    assert evenly_spaced([1, 2, 4], 8) == evenly_spaced([1, 2, 4], None) == [1, 2, 4]
    assert evenly_spaced([1, 2, 4], 0) == evenly_spaced([], 8) == []


def start(engine: FullBatchEngine, progress: Progress, run_dir: Path, **changes: Any) -> list[str]:
    """What a process tells that goes on from this state."""
    told: list[str] = []
    plan = tiny_plan(total_tokens=2 * BLOCKS * T, epoch_tokens=BLOCKS * T, batch_tokens=BLOCKS * T)
    options = {"rechecked": None, "is_deterministic": False, "stop_requested": lambda: False} | changes
    make_sure(
        engine, TinyStream(ignored=0.2), plan, progress, micro_batch_size=SIZE, run_dir=run_dir, tell=told.append,
        **options,
    )  # fmt: skip
    return told


def test_a_stop_ends_the_comparison_before_the_next_micro_batch_and_leaves_the_record(tmp_path: Path) -> None:
    engine, asked = engine_of(), iter([False, True])
    train(engine, updates=1)
    write_micro_batches(tmp_path, 1, engine.micro_batches)
    with pytest.raises(Stopped):
        start(engine_of(), Progress(), tmp_path, stop_requested=lambda: next(asked))
    assert next(asked, None) is None and read_micro_batches(tmp_path, 1) is not None


def test_a_compiler_that_a_stop_has_ended_is_no_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = engine_of()

    def gradient_of(batch: Batch) -> None:
        raise CompilationError("the compiler was killed")

    monkeypatch.setattr(engine, "gradient_of", gradient_of)
    with pytest.raises(Stopped):
        start(engine, Progress(), tmp_path, stop_requested=lambda: True)
    with pytest.raises(CompilationError):
        start(engine, Progress(), tmp_path)


def test_between_two_updates_it_says_that_there_is_nothing_to_compare_with(tmp_path: Path) -> None:
    """Also where a loss of power has emptied the file of the next update, which is done again."""
    engine, progress = engine_of(), Progress()
    train(engine, updates=1)
    write_micro_batches(tmp_path, 1, engine.micro_batches)
    progress.load_state_dict({"update": 1, "micro_step": 0, "sequences": BLOCKS, "observed": 1})
    told = ["no loss is on record at the weights after update 1, so none is compared"]
    assert start(engine, progress, tmp_path) == told
    path_of(tmp_path, 2).touch()
    assert start(engine, progress, tmp_path) == told
    assert path_of(tmp_path, 1).exists() and not path_of(tmp_path, 2).exists()


@pytest.mark.parametrize("is_deterministic", [False, True])
def test_a_device_that_is_not_deterministic_is_told_and_refused_where_the_run_must_be(
    is_deterministic: bool, tmp_path: Path
) -> None:
    engine, noise = engine_of(), torch.Generator().manual_seed(0)
    engine.evaluation_model().get_parameter("norm").register_hook(lambda g: g + 1e-9 * torch.rand((), generator=noise))

    if is_deterministic:
        with pytest.raises(
            TrainingError, match=r"runtime\.deterministic=true, and the same gradient twice differs in 1 of"
        ):
            start(engine, Progress(), tmp_path, is_deterministic=True)
    else:
        told = start(engine, Progress(), tmp_path)
        assert "differs in 1 of 3 tensors: norm; a run that is stopped will differ" in told[0]
