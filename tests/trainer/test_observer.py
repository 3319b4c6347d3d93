"""An observer sees the mean gradient and the weights before and after a step, and changes nothing."""

from collections.abc import Sequence

import torch
from torch import Tensor

from llama_c4.trainer.engine import UpdateObserver
from llama_c4.trainer.sync import SyncEngine
from llama_c4.training_plan import Update
from tests.tiny_training import TinyStream, adamw, bitwise_equal, tiny_engine, tiny_plan, weights

PLAN = tiny_plan()


class Observer:
    """Stores what it observes in every second update."""

    def __init__(self, engine: SyncEngine) -> None:
        self.model = engine.evaluation_model()
        self.before: dict[int, dict[str, Tensor]] = {}
        self.losses: dict[int, float] = {}
        self.after: dict[int, dict[str, Tensor]] = {}
        self.gradients: dict[int, Sequence[Tensor]] = {}

    def should_observe(self, update: Update) -> bool:
        return update.index % 2 == 1

    def after_micro_batch(
        self, update: Update, index: int, gradients: Sequence[Tensor], loss_sum: Tensor, num_targets: int
    ) -> None:
        raise AssertionError("the synchronous engine has no per-micro-batch gradients")

    def before_step(self, update: Update, gradients: Sequence[Tensor], lr: float, loss: float) -> None:
        self.before[update.index], self.gradients[update.index] = weights(self.model), gradients
        self.losses[update.index] = loss

    def after_step(self, update: Update) -> None:
        self.after[update.index] = weights(self.model)


def run(engine: SyncEngine, *, updates: int = 4) -> list[dict[str, Tensor]]:
    """Train and return the weights after each update."""
    history = []
    for index in range(updates):
        update = PLAN.update(index)
        engine.accumulate(TinyStream().batch(update.first_sequence, update.num_sequences), update)
        engine.apply(0.01, update)
        history.append(weights(engine.evaluation_model()))
    return history


def test_observer_sees_unclipped_mean_gradient_and_weights_around_the_step() -> None:
    engine = tiny_engine(optim=adamw(grad_clip=1e-3))
    observer = Observer(engine)
    engine.attach(observer=observer)
    _: UpdateObserver = observer
    history = run(engine)
    assert observer.before.keys() == observer.after.keys() == {1, 3}
    assert bitwise_equal(observer.before[3], history[2]) and bitwise_equal(observer.after[3], history[3])
    model = engine.evaluation_model()
    model.load_state_dict(history[2])
    batch = TinyStream().batch(PLAN.update(3).first_sequence, PLAN.update(3).num_sequences)
    loss = model.loss_sum(batch.tokens, batch.targets) / batch.num_targets  # type: ignore[operator]
    assert abs(observer.losses[3] - loss.item()) < 1e-13
    for actual, exact in zip(observer.gradients[3], torch.autograd.grad(loss, list(model.parameters())), strict=True):
        torch.testing.assert_close(actual, exact, rtol=1e-13, atol=1e-16)


def test_observer_does_not_change_the_updates() -> None:
    observed = tiny_engine()
    observed.attach(observer=Observer(observed))
    for actual, other in zip(run(observed), run(tiny_engine()), strict=True):
        assert bitwise_equal(actual, other)
