"""Classes with unusual rates or hidden parameters train as in a plain PyTorch loop, and resume exactly."""

import pytest
import torch

from llama_c4.config.errors import CheckpointError
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.optim.named_state import build_named_optimizer_state, keep_changed_settings, load_optimizer_state
from llama_c4.optim.optimizer import set_lr, step_optimizer
from llama_c4.run.build import build_run_model
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.trainer.callbacks.rates import CallbackRates
from tests.optim import classes
from tests.optim.survey import compose_toy, make_batch, train
from tests.tiny_llama import tiny_llama
from tests.tiny_training import bitwise_equal, tiny_runtime

LR = 0.01
NUM_UPDATES = 5
CONSTANT = ["lr_schedule=constant", "lr_schedule.warmup_steps=0"]


def compose(name, *overrides):
    common = [f"optim._target_=tests.optim.classes.{name}", f"optim.lr={LR}", "optim.weight_decay=0"]
    return compose_toy([*common, "run.debug=true", *overrides], NUM_UPDATES)  # without the trials, which are slow


def train_plainly(name, config, *, has_scheduler):
    model = build_run_model(config, tiny_runtime())
    groups = []
    for dim in (2, 1):
        named = {key: p for key, p in model.named_parameters() if p.dim() == dim}
        groups.append({"params": list(named.values()), "param_names": list(named), "weight_decay": 0.0})
    optimizer = getattr(classes, name)(groups, lr=LR)

    plan = build_run_plan(config)
    get_lr = build_lr_function(config.optim, config.lr_schedule, plan)
    factors = [get_lr(plan.update(index)) / LR for index in range(NUM_UPDATES)] + [0.0]
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factors.__getitem__) if has_scheduler else None
    for index in range(NUM_UPDATES):
        model.zero_grad()
        for batch in (make_batch(2 * index), make_batch(2 * index + 1)):
            (model.loss_sum(batch.tokens, batch.targets) / config.training.batch_tokens).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), config.optim.grad_clip)
        optimizer.step()
        if scheduler is not None:
            scheduler.step()
    return {key: p.detach() for key, p in model.named_parameters()}


@pytest.mark.parametrize(
    ("name", "overrides", "tolerance"),
    [
        ("HidesAdamW", CONSTANT, 1e-13),  # its zero_grad() misses the inner parameters
        ("AdaptsLrWithoutState", CONSTANT, 1e-13),
        ("TensorRate", [], 1e-9),  # torch's scheduler computes these rates in float32
        ("QuantizesState", CONSTANT, 1e-13),
        pytest.param("KeepsRateTensor", [], 1e-9, marks=pytest.mark.slow),
        pytest.param("AdaptsLr", CONSTANT, 1e-13, marks=pytest.mark.slow),
        pytest.param("AdaptsLr", ["lr_schedule=constant", "lr_schedule.warmup_steps=2"], 1e-13, marks=pytest.mark.slow),
        pytest.param("ListsAdamW", [], 1e-13, marks=pytest.mark.slow),
    ],
)
def test_resumed_run_matches_a_plain_loop(name, overrides, tolerance):
    config = compose(name, *overrides)
    expected = train_plainly(name, config, has_scheduler=overrides != CONSTANT)
    actual = train(config, resume_after=(3, 6), precision="float64")
    assert bitwise_equal(actual, train(config, precision="float64"))
    torch.testing.assert_close({key: actual[key] for key in expected}, expected, rtol=0, atol=tolerance)


def build(config, model):
    return build_optimizer(config.optim, model, kernel="auto")


def take_steps(optimizer, lr, count):
    """Return the first group's rate after some steps under a constant schedule."""
    for _ in range(count):
        for group in optimizer.param_groups:
            for p in group["params"]:
                p.grad = torch.ones_like(p)
        set_lr(optimizer, lr)
        step_optimizer(optimizer, tiny_runtime().ranks)
    return optimizer.param_groups[0]["lr"]


def test_run_whose_rates_were_reset_continues_in_that_way():
    config, model = compose("AdaptsLrWithoutState", *CONSTANT), tiny_llama()
    saved = build_named_optimizer_state(build(config, model), model)
    del saved["rates"]  # as up to version 0.23
    for _ in range(2):
        optimizer = build(config, model)
        load_optimizer_state(optimizer, model, saved)
        assert take_steps(optimizer, LR, 3) == LR * 0.9
        saved = build_named_optimizer_state(optimizer, model)


def test_branch_adapts_its_new_rate():
    model = tiny_llama()
    parent = build(compose("AdaptsLrWithoutState", *CONSTANT), model)
    take_steps(parent, LR, 3)
    branch = build(compose("AdaptsLrWithoutState", *CONSTANT, "optim.lr=0.5"), model)
    with keep_changed_settings([branch], {"optim.lr": "changed"}):
        load_optimizer_state(branch, model, build_named_optimizer_state(parent, model))
    assert take_steps(branch, 0.5, 2) == 0.5 * 0.9 * 0.9


def test_rates_that_an_observer_is_shown_keep_an_adapted_rate():
    optimizer = build(compose("AdaptsLrWithoutState", *CONSTANT), tiny_llama())
    rates = CallbackRates(optimizer, LR, lambda: LR)
    for _ in range(2):
        rates.show_next()
        adapted_lr = take_steps(optimizer, LR, 1)
    assert adapted_lr == LR * 0.9 * 0.9


def test_branch_sets_its_rate_after_an_observer_has_been_shown_the_parents_next():
    optimizer = build(compose("Base", *CONSTANT), tiny_llama())
    take_steps(optimizer, LR, 1)
    CallbackRates(optimizer, LR, lambda: LR / 2).show_next()
    assert take_steps(optimizer, LR, 1) == LR


def test_groups_that_share_a_rate_tensor_get_their_own_factors():
    overrides = ["model.parametrization=mup", "model.base_width=4"]
    in_tensor = train(compose("TensorRate", *overrides), precision="float64")
    in_float = train(compose("FloatRate", *overrides), precision="float64")
    torch.testing.assert_close(in_tensor, in_float, rtol=0, atol=1e-8)


def test_checkpoint_cannot_name_another_class_as_a_tensor():
    config, model = compose("QuantizesState"), tiny_llama()
    optimizer = build(config, model)
    take_steps(optimizer, LR, 1)
    saved = build_named_optimizer_state(optimizer, model)
    saved["state_dict"]["state"][0]["momentum"]["contents"][0] = (classes.__name__, "Base")
    with pytest.raises(CheckpointError, match="momentum"):
        load_optimizer_state(build(config, model), model, saved)
