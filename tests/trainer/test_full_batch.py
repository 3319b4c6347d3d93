"""The full-batch engine computes the exact gradient of the fixed set, in any order and across interruptions."""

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
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.trainer.engine import Engine, UpdateObserver
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS
from llama_c4.trainer.micro_batch_records import micro_batches_path, read_micro_batches, write_micro_batches
from llama_c4.trainer.reproducibility import (
    check_reproducibility,
    compare_recorded_losses,
    find_nondeterministic_gradients,
    select_evenly_spaced,
)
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


def build_engine(accumulator: str = "float32", *, dtype: torch.dtype = torch.float64, **optim: Any) -> FullBatchEngine:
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
    engine.calibrate(engine.compute_gradients(micro_batch(0))[1])
    return engine


def micro_batch(index: int) -> Batch:
    """Return a micro-batch of the fixed set. Target counts differ widely between micro-batches."""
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


class RecordingObserver:
    """Observer that stores everything it receives."""

    def __init__(self) -> None:
        self.seen: dict[tuple[int, int], tuple[list[Tensor], float, int]] = {}
        self.means: list[Sequence[Tensor]] = []

    def should_observe(self, update: Update) -> bool:
        return update.index != 1

    def after_micro_batch(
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


def relative_error(a: Sequence[Tensor], b: Sequence[Tensor]) -> float:
    """Compute |a - b| / |b| over all tensors."""
    difference, size = (
        sum(float(t.square().sum()) for t in ts) for ts in ([x - y for x, y in zip(a, b, strict=True)], b)
    )
    return (difference / size) ** 0.5


def test_gradient_is_the_mean_over_targets_not_the_mean_of_means() -> None:
    engine = build_engine("float64")
    _: Engine = engine
    observer = RecordingObserver()
    engine.attach(observer=observer)
    __: UpdateObserver = observer
    batch = concatenated()
    model = TinyModel()
    loss = model.loss_sum(batch.tokens, batch.targets) / batch.num_targets
    exact = torch.autograd.grad(loss, list(model.parameters()))
    outcome = train(engine, updates=1)[0]
    assert relative_error(observer.means[0], exact) < 1e-12
    assert float(outcome.loss) == pytest.approx(float(loss.detach()), rel=1e-14)
    observed = [observer.seen[0, k] for k in range(COUNT)]
    means = [torch.stack([g[i] / n for g, _, n in observed]).mean(0) for i in range(3)]
    assert relative_error(means, exact) > 1e-2  # micro-batches are ragged, so they must be weighted by target count


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_plain_sum_matches_sync_engine_bitwise(dtype: torch.dtype) -> None:
    engine, other = (
        build_engine(dtype=dtype, grad_clip=0.05),
        tiny_engine(model=TinyModel(dtype=dtype), optim=adamw(grad_clip=0.05)),
    )
    for actual, expected in zip(train(engine), train(other), strict=True):
        assert float(actual.loss) == pytest.approx(float(expected.loss), rel=1e-15) and bool(actual.clipped)
        assert float(actual.grad_norm) == float(expected.grad_norm)
    assert bitwise_equal(weights(engine.evaluation_model()), weights(other.evaluation_model()))


@pytest.mark.slow
def test_fixed_point_run_is_independent_of_micro_batch_order() -> None:
    runs = {}
    for name in ("float32", "int64"):
        in_order, other = build_engine(name, dtype=torch.float32), build_engine(name, dtype=torch.float32)
        losses = [
            [float(o.loss) for o in train(e, updates=5, order=k)]
            for e, k in ((in_order, range(COUNT)), (other, (3, 2, 0, 1)))
        ]
        runs[name] = (
            bitwise_equal(weights(in_order.evaluation_model()), weights(other.evaluation_model()))
            and losses[0] == losses[1]
        )
    assert runs == {"float32": False, "int64": True}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "done"), [*product(ACCUMULATORS, ([0], [0, 1, 2])), ("int64", [3, 1])])
def test_resume_between_micro_batches_is_bitwise_exact(name: str, done: list[int]) -> None:
    uninterrupted, first, second = (build_engine(name, dtype=torch.float32) for _ in range(3))
    train(uninterrupted)
    train(first, updates=2)
    for k in done:
        first.add(k, micro_batch(k), update(2))
    second.load_state_dict(deepcopy(first.state_dict()))
    assert second.micro_batches.done == sorted(done)
    for k in set(range(COUNT)) - set(done):
        second.add(k, micro_batch(k), update(2))
    second.apply(0.01, update(2))
    assert bitwise_equal(weights(second.evaluation_model()), weights(uninterrupted.evaluation_model()))
    assert torch.equal(second.micro_batches.loss_sums, uninterrupted.micro_batches.loss_sums)


def test_duplicate_and_missing_micro_batches_and_mismatched_weights_are_rejected() -> None:
    engine = build_engine()
    engine.accumulate(micro_batch(0), update())
    with pytest.raises(ValueError, match="micro-batch 0"):
        engine.add(0, micro_batch(0), update())
    with pytest.raises(RuntimeError, match=r"update 1 .* 3 micro-batches"):
        engine.apply(0.01, update())
    state = deepcopy(engine.state_dict())
    state["model"]["norm"][2] += 1e-7
    with pytest.raises(CheckpointError, match=r"gradients .* weights"):
        build_engine().load_state_dict(state)


@pytest.mark.parametrize("name", ACCUMULATORS)
def test_observer_sees_each_micro_batch_once_and_changes_nothing(name: str) -> None:
    observed, unobserved = build_engine(name), build_engine(name)
    observer = RecordingObserver()
    observed.attach(observer=observer)
    train(observed)
    train(unobserved)
    assert bitwise_equal(weights(observed.evaluation_model()), weights(unobserved.evaluation_model()))
    assert set(observer.seen) == {(index, k) for index in (0, 2) for k in range(COUNT)}
    assert [n for _, _, n in observer.seen.values()] == 2 * [micro_batch(k).num_targets for k in range(COUNT)]


def test_nondeterministic_gradient_is_identified() -> None:
    engine = build_engine()
    assert find_nondeterministic_gradients(engine, micro_batch(0), update()) == []
    noise = torch.Generator().manual_seed(0)
    engine.evaluation_model().get_parameter("layer").register_hook(lambda g: g + 1e-9 * torch.rand((), generator=noise))
    assert find_nondeterministic_gradients(engine, micro_batch(0), update()) == ["layer"]


def test_recomputed_losses_are_compared_with_recorded_losses() -> None:
    engine, messages = build_engine(), list[str]()
    for k in (0, 1, 2):
        engine.add(k, micro_batch(k), update())
    recorded = engine.micro_batches.loss_sums.numpy()

    def check(recorded: np.ndarray) -> None:
        compare_recorded_losses(
            engine, micro_batch, recorded, [0, 2], update=update(), stop_requested=lambda: False, log=messages.append
        )  # fmt: skip

    check(recorded)
    assert len(messages) == 1 and "2 micro-batches match" in messages[0]
    check(recorded * (1 + 1e-9))
    assert "micro-batch 0" in messages[1] and "not bit-exactly" in messages[1]
    with pytest.raises(CheckpointError, match=r"2 micro-batches of update 1 .*trainer\.rechecked_micro_batches=0"):
        check(recorded * 1.01)


def test_rechecked_micro_batches_are_evenly_spaced() -> None:
    assert select_evenly_spaced([1, 2, 4, 5, 7], 2) == [1, 4]
    assert select_evenly_spaced([1, 2, 4], 8) == select_evenly_spaced([1, 2, 4], None) == [1, 2, 4]
    assert select_evenly_spaced([1, 2, 4], 0) == select_evenly_spaced([], 8) == []


def run_checks(engine: FullBatchEngine, progress: Progress, run_dir: Path, **changes: Any) -> list[str]:
    """Run the checks of a new attempt at this position, and return the logged messages."""
    messages: list[str] = []
    plan = tiny_plan(total_tokens=2 * BLOCKS * T, epoch_tokens=BLOCKS * T, batch_tokens=BLOCKS * T)
    options = {"is_deterministic": False, "stop_requested": lambda: False} | changes
    check_reproducibility(
        engine, TinyStream(ignored=0.2), plan, progress, micro_batch_size=SIZE, run_dir=run_dir, max_rechecked=None,
        log=messages.append, **options,
    )  # fmt: skip
    return messages


def test_stop_interrupts_comparison_and_keeps_recorded_losses(tmp_path: Path) -> None:
    engine, answers = build_engine(), iter([False, True])
    train(engine, updates=1)
    write_micro_batches(tmp_path, 1, engine.micro_batches)
    with pytest.raises(Stopped):
        run_checks(build_engine(), Progress(), tmp_path, stop_requested=lambda: next(answers))
    assert next(answers, None) is None and read_micro_batches(tmp_path, 1) is not None


def test_compiler_killed_by_stop_is_not_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = build_engine()

    def gradient_of(batch: Batch) -> None:
        raise CompilationError("the compiler was killed")

    monkeypatch.setattr(engine, "compute_gradients", gradient_of)
    with pytest.raises(Stopped):
        run_checks(engine, Progress(), tmp_path, stop_requested=lambda: True)
    with pytest.raises(CompilationError):
        run_checks(engine, Progress(), tmp_path)


def test_resume_between_updates_skips_the_comparison(tmp_path: Path) -> None:
    """This also holds if a power loss has left an empty file for the next update."""
    engine, progress = build_engine(), Progress()
    train(engine, updates=1)
    write_micro_batches(tmp_path, 1, engine.micro_batches)
    progress.load_state_dict({"update": 1, "micro_step": 0, "sequences": BLOCKS, "observed": 1})
    (message,) = run_checks(engine, progress, tmp_path)
    assert "update 1" in message and "skipping" in message
    micro_batches_path(tmp_path, 2).touch()
    assert run_checks(engine, progress, tmp_path) == [message]
    assert micro_batches_path(tmp_path, 1).exists() and not micro_batches_path(tmp_path, 2).exists()


@pytest.mark.parametrize("is_deterministic", [False, True])
def test_nondeterminism_is_logged_or_rejected_in_deterministic_mode(is_deterministic: bool, tmp_path: Path) -> None:
    engine, noise = build_engine(), torch.Generator().manual_seed(0)
    engine.evaluation_model().get_parameter("norm").register_hook(lambda g: g + 1e-9 * torch.rand((), generator=noise))

    if is_deterministic:
        with pytest.raises(TrainingError, match=r"runtime\.deterministic=true.* 1 of 3 tensors: norm"):
            run_checks(engine, Progress(), tmp_path, is_deterministic=True)
    else:
        messages = run_checks(engine, Progress(), tmp_path)
        assert "1 of 3 tensors: norm" in messages[0] and "runtime=deterministic" in messages[0]
