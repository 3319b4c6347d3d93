"""Custom models in the training engines, against a plain PyTorch loop."""

import copy
from typing import Any

import pytest
import torch
import torch.nn.functional as F

from llama_c4.data.batch import Batch
from llama_c4.model.custom import unwrap_model
from llama_c4.run.build import build_engine
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.runtime.seeding import get_rng_state
from llama_c4.trainer.full_batch import FullBatchEngine
from llama_c4.training_plan import TrainingPlan
from tests.custom_models import FULL_BATCH, select
from tests.end_to_end.runs import assert_same
from tests.tiers import slow_after_first_case

ROWS = torch.randint(64, (8, 17), generator=torch.Generator().manual_seed(0))
BATCHES = [Batch(rows[:, :-1], rows[:, 1:], rows[:, 1:].numel()) for rows in ROWS.split(3)]
LR = 0.01


def build(name: str, *overrides: str) -> tuple[Any, TrainingPlan]:
    config = compose_config([*select(name), *overrides])
    plan = build_run_plan(config)
    engine = build_engine(config, build_runtime(config.runtime), plan)
    if isinstance(engine, FullBatchEngine):
        with engine.dry_run(plan.update(0), 0):
            engine.calibrate(engine.densify(engine.compute_gradients(BATCHES[0])[1]))
    return engine, plan


def use_accumulator(name: str) -> list[str]:
    return [*FULL_BATCH, f"trainer.accumulator={name}"]


@slow_after_first_case
@pytest.mark.parametrize(
    ("name", "overrides"),
    [
        *((name, []) for name in ("Nano", "Recurrent", "Irregular")),
        ("Nano", FULL_BATCH),
        *(("Irregular", use_accumulator(name)) for name in ("float32", "compensated", "float64", "int64")),
    ],
)
def test_training_matches_a_plain_loop_in_float64(name: str, overrides: list[str]) -> None:
    adamw = ["optim.beta1=0.9", "optim.beta2=0.99", "optim.eps=1e-6", "optim.weight_decay=0.1", "optim.grad_clip=0.1"]
    engine, plan = build(name, "runtime.precision=float64", *adamw, *overrides)
    module = copy.deepcopy(unwrap_model(engine.model))
    assert [*dict(engine.model.named_parameters())] == [*dict(module.named_parameters())]
    groups = [
        {"params": [p for p in module.parameters() if (p.dim() >= 2) == decays], "weight_decay": 0.1 * decays}
        for decays in (True, False)
    ]
    optimizer = torch.optim.AdamW(groups, lr=LR, betas=(0.9, 0.99), eps=1e-6)
    for update in map(plan.update, range(3)):
        optimizer.zero_grad()
        expected_loss = 0.0
        for batch in BATCHES:
            engine.accumulate(batch, update)
            output = module(batch.tokens)
            logits = output["logits"] if isinstance(output, dict) else output[0]
            loss = F.cross_entropy(logits.mT, batch.targets, reduction="sum") / 128
            loss.backward()
            expected_loss += loss.item()
        for p in module.parameters():
            p.grad = None if p.grad is None else p.grad.to_dense()
        torch.nn.utils.clip_grad_norm_(module.parameters(), 0.1)
        optimizer.step()
        assert float(engine.apply(LR, update).loss) == pytest.approx(expected_loss, rel=1e-11)
    torch.testing.assert_close(engine.model.state_dict(), module.state_dict(), rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("overrides", [[], ["model.uses_state=false", *use_accumulator("int64")]])
def test_a_new_engine_after_every_micro_batch_matches_one_engine_bitwise(overrides: list[str]) -> None:
    (engine, plan), (resumed, _) = (build("Stateful", *overrides) for _ in range(2))
    for update in map(plan.update, range(2)):
        for batch in BATCHES:
            engine.accumulate(batch, update)
            torch.rand(1)  # other users of the global generator have no effect
            resumed.accumulate(batch, update)
            state, (resumed, _) = copy.deepcopy(resumed.state_dict()), build("Stateful", *overrides)
            resumed.load_state_dict(state)
        engine.apply(LR, update)
        resumed.apply(LR, update)
    assert_same(resumed.state_dict(), engine.state_dict())
    assert engine.model.get_buffer("count") == len(unwrap_model(resumed.model).history) - 1 == 6


def test_every_micro_batch_draws_a_new_dropout_mask_without_touching_the_global_generators() -> None:
    engine, plan = build("Irregular", "model.dropout=0.5")
    masks: list[bytes] = []
    engine.model.get_submodule("dropout").register_forward_hook(
        lambda module, inputs, output: masks.append((output == 0).numpy().tobytes())
    )
    before = get_rng_state()
    for update in map(plan.update, range(2)):
        for _ in range(3):
            engine.accumulate(BATCHES[0], update)
        engine.apply(LR, update)
    assert len(set(masks)) == 6
    assert_same(get_rng_state(), before)


@pytest.mark.slow
def test_the_initial_weights_depend_only_on_the_seed() -> None:
    first, wide, other = (
        build("Irregular", override)[0].model.state_dict()
        for override in ("runtime.precision=float32", "runtime.precision=float64", "runtime.seed=7")
    )
    assert all(torch.equal(first[name].double(), wide[name]) for name in first)
    assert not any(torch.equal(first[name], other[name]) for name in first)
