"""The hook before the optimizer step."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from llama_c4.config.errors import TrainingError
from tests.tiny_llama import llama_engine, run_plan, tiny_llama
from tests.tiny_training import TinyStream, adamw, bitwise_equal, tiny_plan, weights
from tests.trainer.recorders import step_hooks

PLAN = tiny_plan(batch_tokens=12)  # dividing by 12 rounds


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


def test_read_only_hook_changes_no_number() -> None:
    plain, hooked = (llama_engine(tiny_llama(dtype=torch.float32), adamw(), kernel="fused") for _ in range(2))
    hooked.attach(hooks=step_hooks(lambda update: hooked.model.embedding.weight.grad.zero_()))
    run_plan(plain, PLAN)
    run_plan(hooked, PLAN)
    assert bitwise_equal(weights(hooked.model), weights(plain.model))


def test_norm_clipping_and_step_use_modified_gradients() -> None:
    engine, before = llama_engine(tiny_llama(), adamw(grad_clip=2.0)), weights(tiny_llama())

    def keep_one_gradient(update: Any) -> None:
        engine.model.zero_grad()
        engine.model.norm.weight.grad = torch.ones((), dtype=torch.float64).expand(8)

    engine.attach(hooks=step_hooks(keep_one_gradient, modifies_gradients=True))
    outcome = run_plan(engine, PLAN)[0]
    assert float(outcome.grad_norm) == pytest.approx(8**0.5) and outcome.clipped
    assert [name for name, p in weights(engine.model).items() if not torch.equal(p, before[name])] == ["norm.weight"]
    engine.attach(hooks=step_hooks(lambda update: engine.model.zero_grad(), modifies_gradients=True))
    with pytest.raises(TrainingError, match="every gradient"):
        run_plan(engine, PLAN)
