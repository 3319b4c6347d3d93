"""The hook before the optimizer step, and user code that decides which parameters take a step."""

import math
from copy import deepcopy
from typing import Any

import pytest
import torch

from llama_c4.config.errors import TrainingError
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.trainer.gradient_accumulators import Accumulator
from tests.tiers import slow_after_first_case
from tests.tiny_llama import llama_engine, run_plan, tiny_llama
from tests.tiny_training import TinyStream, adamw, bitwise_equal, tiny_plan, weights
from tests.trainer.recorders import step_hooks

PLAN = tiny_plan(batch_tokens=12)  # dividing by 12 rounds


@slow_after_first_case
@pytest.mark.parametrize("modifies", [False, True])
def test_hook_sees_the_unclipped_mean_gradient_and_the_learning_rate(modifies: bool) -> None:
    engine, reference, seen = llama_engine(tiny_llama(), adamw(grad_clip=1e-3)), tiny_llama(), list[Any]()

    def record(update: Any) -> None:
        seen.append(([p.grad.clone() for p in engine.model.parameters()], engine.optimizer.param_groups[0]["lr"]))

    engine.attach(hooks=step_hooks(record, modifies_gradients=modifies))
    run_plan(engine, PLAN, lr=0.02)
    batch = TinyStream().batch(0, 3)
    expected = torch.autograd.grad(reference.loss_sum(batch.tokens, batch.targets) / 12, list(reference.parameters()))
    torch.testing.assert_close(seen[0][0], list(expected), rtol=1e-12, atol=1e-15)
    assert seen[0][1] == 0.02 and len(seen) == PLAN.num_updates


@pytest.mark.slow
def test_read_only_hook_changes_no_number() -> None:
    plain, hooked = (llama_engine(tiny_llama(dtype=torch.float32), adamw(), kernel="fused") for _ in range(2))
    hooked.attach(hooks=step_hooks(lambda update: hooked.model.embedding.weight.grad.zero_()))
    run_plan(plain, PLAN)
    run_plan(hooked, PLAN)
    assert bitwise_equal(weights(hooked.model), weights(plain.model))


@pytest.mark.slow
def test_norm_clipping_and_step_use_modified_gradients() -> None:
    engine, before = llama_engine(tiny_llama(), adamw(grad_clip=2.0)), weights(tiny_llama())

    def keep_one_gradient(update: Any) -> None:
        engine.model.zero_grad()
        engine.model.norm.weight.grad = torch.ones((), dtype=torch.float64).expand(8)

    engine.attach(hooks=step_hooks(keep_one_gradient, modifies_gradients=True))
    outcome = run_plan(engine, PLAN)[0]
    assert float(outcome.grad_norm) == pytest.approx(8**0.5) and outcome.clipped
    assert [name for name, p in weights(engine.model).items() if not torch.equal(p, before[name])] == ["norm.weight"]


@pytest.mark.slow
@pytest.mark.parametrize("removed_by_hook", [True, False])
def test_update_without_gradients_is_skipped_even_if_its_loss_is_not_finite(removed_by_hook: bool) -> None:
    engine = llama_engine(tiny_llama(), adamw())
    run_plan(engine, PLAN)
    before = deepcopy(engine.state_dict())

    engine.attach(hooks=step_hooks(lambda update: engine.model.zero_grad(), modifies_gradients=True))
    loss_function = engine.loss_function
    engine.loss_function = lambda tokens, targets: math.nan * loss_function(tokens, targets)
    engine.accumulate(TinyStream().batch(0, 2), PLAN.update(0))
    if not removed_by_hook:  # as in on_micro_batch_end
        engine.model.zero_grad()
    outcome = engine.apply(0.01, PLAN.update(0))

    assert bitwise_equal(engine.state_dict(), before)
    assert outcome.loss.isnan() and outcome.grad_norm == 0 and not outcome.clipped


def build_full_batch_engine(model: Any, *args: Any, **kwargs: Any) -> Any:
    accumulator = Accumulator([p for p in model.parameters() if p.requires_grad])
    return FullBatchEngine(model, *args, accumulator=accumulator, num_micro_batches=1, **kwargs)


def train_update(engine: Any, index: int) -> None:
    engine.accumulate(TinyStream().batch(0, 2), PLAN.update(index))
    engine.apply(0.01, PLAN.update(index))


@pytest.mark.parametrize("options", [{}, {"kind": build_full_batch_engine}], ids=["sync", "full_batch"])
def test_unfrozen_parameter_trains_or_is_named(options: dict[str, Any]) -> None:
    model = tiny_llama()
    model.norm.requires_grad_(False)
    engine = llama_engine(model, adamw(), **options)
    engine.attach(hooks=step_hooks(lambda update: None))

    # The optimizer has the embedding, so it can be frozen for a while.
    initial = model.embedding.weight.clone()
    for index, is_trainable in enumerate((False, True)):
        model.embedding.requires_grad_(is_trainable)
        train_update(engine, index)
        assert torch.equal(model.embedding.weight, initial) != is_trainable

    model.norm.requires_grad_(True)
    with pytest.raises(TrainingError, match=r"update 3: the parameter norm\.weight"):
        train_update(engine, 2)


def test_update_with_a_frozen_parameter_resumes_between_micro_batches() -> None:
    first, second = (llama_engine(tiny_llama(), adamw()) for _ in range(2))
    for engine in (first, second):
        engine.attach(hooks=step_hooks(lambda update: None))
    first.model.norm.requires_grad_(False)
    first.accumulate(TinyStream().batch(0, 2), PLAN.update(0))
    second.load_state_dict(deepcopy(first.state_dict()))
    for engine in (first, second):
        engine.apply(0.01, PLAN.update(0))
    assert bitwise_equal(second.state_dict(), first.state_dict())
