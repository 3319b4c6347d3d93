"""An optimizer's closure in one process: the examples SAM and Sophia against plain loops, in float64."""

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from examples.sam import SAM
from examples.sophia import Sophia
from llama_c4.config.errors import TrainingError
from llama_c4.optim.optimizer import CombinedOptimizer
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.trainer import sync
from llama_c4.trainer.cuda_graphs import GraphedSyncEngine
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import Progress
from tests.tiers import slow_after_first_case
from tests.tiny_llama import accumulate, run_plan
from tests.tiny_training import T, TinyModel, TinyStream, bitwise_equal, tiny_plan, tiny_runtime, weights
from tests.trainer.fake_capture import FakeCapture

PLAN = tiny_plan(total_tokens=160, epoch_tokens=160, batch_tokens=20)  # 8 updates of 2 + 2 + 1 sequences
LR, DECAY, MAX_NORM, IGNORED = 0.01, 0.1, 0.5, 0.2
BuildOptimizer = Callable[[list[nn.Parameter]], torch.optim.Optimizer]


def build_engine(build: BuildOptimizer, model: Any = None, kind: Any = SyncEngine, micro_batch_size: int = 2) -> Any:
    model = model or TinyModel()
    optimizer = build(list(model.parameters()))
    return kind(model, optimizer, tiny_runtime(), grad_clip=MAX_NORM, micro_batch_shape=(micro_batch_size, T))


def compute_gradient(model: nn.Module, tokens: Tensor, labels: Tensor) -> list[Tensor]:
    """Compute the clipped gradient of the mean loss of a whole batch."""
    loss = F.cross_entropy(model(tokens).flatten(0, 1), labels.flatten())
    gradients = torch.autograd.grad(loss, list(model.parameters()))
    norm = torch.cat([g.flatten() for g in gradients]).norm()
    return [g * min(1, MAX_NORM / (norm + 1e-6)) for g in gradients]


def list_updates(ignored: float = IGNORED) -> list[tuple[Any, float]]:
    """List the whole batch and the learning rate of each update of `run_plan`."""
    return [(TinyStream(ignored=ignored).batch(5 * t, 5), LR * (1 - t / 8)) for t in range(8)]


@slow_after_first_case
@pytest.mark.parametrize("is_graphed", [False, True])
def test_sam_matches_a_plain_loop(is_graphed: bool) -> None:
    capture = FakeCapture()
    kind = partial(GraphedSyncEngine, record=capture) if is_graphed else SyncEngine
    ignored = 0.0 if is_graphed else IGNORED  # a graph needs every label
    engine = build_engine(partial(SAM, lr=LR, rho=0.3, weight_decay=DECAY), kind=kind)
    outcomes = run_plan(engine, PLAN, lr=LR, ignored=ignored)

    model = TinyModel()
    moments = [(0.0, 0.0)] * 3
    for t, (batch, lr) in enumerate(list_updates(ignored), start=1):
        first = compute_gradient(model, batch.tokens, batch.targets)
        norm = torch.cat([g.flatten() for g in first]).norm()
        moved = deepcopy(model)
        for p, g in zip(moved.parameters(), first, strict=True):
            p.data += 0.3 * g / norm
        second = compute_gradient(moved, batch.tokens, batch.targets)
        for i, (p, g) in enumerate(zip(model.parameters(), second, strict=True)):
            m, v = moments[i] = 0.9 * moments[i][0] + 0.1 * g, 0.98 * moments[i][1] + 0.02 * g**2
            p.data -= lr * (m / (1 - 0.9**t) / ((v / (1 - 0.98**t)) ** 0.5 + 1e-8) + DECAY * p.data)

    torch.testing.assert_close(weights(engine.model), weights(model), rtol=0, atol=1e-13)
    assert [outcome.extra_passes for outcome in outcomes] == [1] * 8
    assert any(outcome.clipped for outcome in outcomes)
    assert capture.count == (5 if is_graphed else 0)


def test_sophia_matches_a_plain_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    draws = []  # (probabilities, labels) of each pass

    def record_draw(probabilities: Tensor, count: int, multinomial: Any = torch.multinomial) -> Tensor:
        draws.append((probabilities, multinomial(probabilities, count)))
        return draws[-1][1]

    monkeypatch.setattr(torch, "multinomial", record_draw)
    monkeypatch.setattr(sync, "MAX_LOGITS_TOKENS", T)  # one sequence per pass
    engine = build_engine(partial(Sophia, lr=LR, batch_tokens=20, gamma=50, weight_decay=DECAY, interval=3))
    outcomes = run_plan(engine, PLAN, lr=LR, ignored=IGNORED)
    assert [outcome.extra_passes for outcome in outcomes] == [1, 0, 0, 1, 0, 0, 1, 0] and len(draws) == 15

    model = TinyModel()
    momenta, hessians, unclipped_shares = [0.0] * 3, [0.0] * 3, []
    for t, (batch, lr) in enumerate(list_updates()):
        gradients = compute_gradient(model, batch.tokens, batch.targets)
        momenta = [0.96 * m + 0.04 * g for m, g in zip(momenta, gradients, strict=True)]
        if t % 3 == 0:
            probabilities, labels = map(torch.cat, zip(*draws[:5], strict=True))
            del draws[:5]
            torch.testing.assert_close(probabilities, model(batch.tokens).softmax(-1).flatten(0, 1))
            labels = labels.view(5, T).masked_fill(batch.targets < 0, -100)
            sampled = compute_gradient(model, batch.tokens, labels)
            hessians = [0.99 * h + 0.01 * 20 * g**2 for h, g in zip(hessians, sampled, strict=True)]
        for p, m, h in zip(model.parameters(), momenta, hessians, strict=True):
            ratio = m / (50 * h).clamp(min=1e-12)
            p.data -= lr * (ratio.clamp(-1, 1) + DECAY * p.data)
            unclipped_shares.append((ratio.abs() < 1).double().mean())

    torch.testing.assert_close(weights(engine.model), weights(model), rtol=0, atol=1e-11)
    assert min(unclipped_shares) < 1 and max(unclipped_shares) > 0.5  # both branches of the clipping matter


class Calls(torch.optim.Optimizer):
    """Passes its closure to a function, and changes no weight."""

    def __init__(self, params: Any, function: Callable[[Any], object]) -> None:
        super().__init__(params, {})
        self.function = function

    def step(self, closure: Any) -> None:  # type: ignore[override]
        self.function(closure)


class CountingModel(TinyModel):
    """Counts its forward passes in a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("count", torch.zeros(()))

    def forward(self, tokens: Tensor) -> Tensor:
        self.count += 1
        return super().forward(tokens)


@pytest.mark.slow
def test_closure_repeats_the_gradient_and_loss_and_leaves_the_buffers() -> None:
    model, losses = CountingModel(), []

    def compute_mean(logits: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(logits.flatten(0, 1), targets.flatten())

    def compare(closure: Any) -> None:
        usual = [p.grad for p in model.parameters()]
        losses.append(closure())
        assert all(torch.equal(p.grad, g) and p.grad is not g for p, g in zip(model.parameters(), usual, strict=True))
        torch.testing.assert_close(closure(compute_mean), losses[-1], rtol=1e-14, atol=0)
        torch.testing.assert_close([p.grad for p in model.parameters()], usual, rtol=0, atol=1e-15)

    outcomes = run_plan(build_engine(partial(Calls, function=compare), model), PLAN, ignored=IGNORED)
    assert losses == [outcome.loss for outcome in outcomes] and model.count == 8 * 3


def test_other_members_get_the_usual_gradient_and_step_after_the_closure() -> None:
    def build(params: list[nn.Parameter]) -> CombinedOptimizer:
        def move_gradients(closure: Any) -> None:
            assert torch.equal(params[0], TinyModel().embedding)
            closure(lambda logits, targets: logits.square().mean())

        return CombinedOptimizer([torch.optim.SGD(params[:2]), Calls(params[2:], move_gradients)])

    engines = build_engine(build), build_engine(lambda params: torch.optim.SGD(params[:2]))
    for engine in engines:
        accumulate(engine, PLAN.update(0), split=2, stream=TinyStream())
        engine.apply(LR, PLAN.update(0))
    assert bitwise_equal(*(weights(engine.model) for engine in engines))


@pytest.mark.parametrize("micro_batch_size", [2, 1])
def test_checkpoint_within_an_update_keeps_the_batches(micro_batch_size: int) -> None:
    build = partial(SAM, lr=LR)
    first, second = build_engine(build), build_engine(build, micro_batch_size=micro_batch_size)
    update, stream = next(PLAN.remaining(Progress())), TinyStream(ignored=IGNORED)
    for start in (0, 2):
        first.accumulate(stream.batch(start, 2), update)
    second.load_state_dict(deepcopy(first.state_dict()))
    for engine in (first, second):
        engine.accumulate(stream.batch(4, 1), update)
        engine.apply(LR, update)
    tolerance = 0 if micro_batch_size == 2 else 1e-13
    torch.testing.assert_close(weights(second.model), weights(first.model), rtol=0, atol=tolerance)


def test_loss_of_another_shape_is_an_error_and_the_half_applied_step_is_not_saved() -> None:
    engine = build_engine(partial(Calls, function=lambda closure: closure(lambda logits, targets: logits)))
    with pytest.raises(TrainingError, match=r"\[2, 4, 17\].*\[2, 4\]"):
        run_plan(engine, PLAN)
    with pytest.raises(Stopped):
        engine.state_dict()
