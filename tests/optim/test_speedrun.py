"""The speedrun optimizer: ANVIL on banks, per-parameter Adam settings, and step counts that scale with the run."""

import io
import math
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import SpeedrunOptimConfig
from llama_c4.dynamics.flat_params import FlatLayout
from llama_c4.dynamics.sharpness_searches import build_norm_ball
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.lr_schedule import compute_momentum, rescale_steps
from llama_c4.optim.named_state import build_named_optimizer_state, load_optimizer_state
from llama_c4.optim.optimizer import compute_decay_rates, set_lr
from llama_c4.optim.stability_threshold import compute_stability_scale
from llama_c4.run.build import build_engine, build_run_model
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from tests.optim.references import ANVIL
from tests.tiers import slow_after_first_case
from tests.tiny_speedrun import tiny_speedrun
from tests.tiny_training import bitwise_equal, tiny_runtime, weights

# Small versions of every parameter, with the model's names and axes.
SHAPES: dict[str, tuple[int, ...]] = {
    "qk_bank": (6, 4, 6), "vo_bank": (4, 6, 6), "mlp_bank": (3, 2, 9, 6), "lm_head": (6, 11), "value_embeds": (44, 6),
    "smear_gate": (1, 3), "ve_gate_bank": (3, 2, 3), "scalars": (24,), "post_lambdas": (11, 2),
    "resid_lambdas": (11, 2), "mudd_w1": (2, 4, 6), "mudd_w2": (2, 14, 4), "mudd_b2": (2, 14), "mudd_w2g": (14, 3, 4),
    "mudd_gate_w1": (2, 4, 6), "mudd_gate_w2": (2, 23, 4), "mudd_gate_b2": (2, 23), "_mudd_gate_scale": (),
}  # fmt: skip
BANKS = {"qk_bank": (1,) * 6, "vo_bank": (1,) * 4, "mlp_bank": (1, 2, 0, 0, 1, 2)}
EARLY = ["optim.rescaled_from=6", "optim.momentum_warmup_steps=2", "optim.momentum_cooldown_start=5",
         "optim.momentum_cooldown_steps=1", "optim.engage_step=2"]  # fmt: skip


class Parameters(nn.Module):
    """A module with the given named parameters and banks."""

    def __init__(self, banks: dict[str, tuple[int, ...]], values: dict[str, Tensor]) -> None:
        super().__init__()
        self.banks = banks
        for name, value in values.items():
            self.register_parameter(name, nn.Parameter(value.clone()))


def speedrun_parameters(dtype: torch.dtype = torch.float64) -> Parameters:
    random = torch.Generator().manual_seed(1)
    draws = {name: torch.randn(shape, generator=random, dtype=torch.float64) for name, shape in SHAPES.items()}
    return Parameters(BANKS, {name: (0.1 * draw).to(dtype) for name, draw in draws.items()})


def set_gradients(model: nn.Module, update: int) -> None:
    random = torch.Generator().manual_seed(100 + update)
    for p in model.parameters():
        p.grad = torch.randn(p.shape, generator=random, dtype=torch.float64).to(p.dtype)


def stepped(model: nn.Module, optim: Any, updates: range, *, kernel: str = "auto") -> torch.optim.Optimizer:
    optimizer = build_optimizer(optim, model, kernel=kernel, num_updates=6)
    for update in updates:
        set_gradients(model, update)
        set_lr(optimizer, 0.01 * (update + 1))
        optimizer.step()
    return optimizer


def speedrun(*overrides: str) -> SpeedrunOptimConfig:
    optim = compose_config(["optim=speedrun", *overrides]).optim
    assert isinstance(optim, SpeedrunOptimConfig)
    return optim


@pytest.mark.parametrize(
    ("shape", "expected"),
    [
        ((4, 2), "0.453978622 0.250730561 -0.464068260 -0.364533347 0.491380821 0.423591805 -0.503535207 -0.419845190"),
        ((2, 4), "0.469243487 0.250388902 -0.192687318 -0.462054706 -0.477401235 -0.354646076 0.111050398 0.491700399"),
        ((3, 3), "0.469449883 0.253962868 -0.187219053 -0.478443818 -0.348722833 0.113381942 0.495145374 0.412463498 "
                 "-0.067592911"),
    ],
)  # fmt: skip
def test_three_anvil_updates_match_published_values(shape: tuple[int, int], expected: str) -> None:
    def matrix(value: Callable[[int, int], float]) -> Tensor:
        return torch.tensor([[value(i, j) for j in range(shape[1])] for i in range(shape[0])], dtype=torch.float64)

    constant_momentum = ["optim.rescaled_from=null", "optim.momentum=0.85", "optim.momentum_cooldown_start=null"]
    constant_momentum += ["optim.momentum_cooldown_steps=null", "optim.engage_step=2"]
    model = Parameters({"bank": (1,)}, {"bank": matrix(lambda i, j: 0.5 * math.cos(3 * i + j))[None]})
    optimizer = build_optimizer(speedrun(*constant_momentum), model, kernel="auto")
    set_lr(optimizer, 0.02)
    for k in (1, 2, 3):
        model.get_parameter("bank").grad = matrix(lambda i, j, k=k: math.sin(2 * i + 5 * j + k))[None]
        optimizer.step()
    actual = model.get_parameter("bank").flatten().tolist()
    assert actual == pytest.approx([float(value) for value in expected.split()], abs=6e-10)


def test_three_adam_updates_match_published_values() -> None:
    expected = {
        "lm_head": [0.010398617614, 0.008951907836, 0.003185626761],
        "value_embeds": [-0.652225790998, -0.869124444848, -1.267872802835],
        "scalars": [-0.027999999840, -0.047245369946, -0.076240241972],
    }
    model = Parameters({"bank": (1,)}, {"bank": torch.eye(2)[None]})
    for name in expected:
        model.register_parameter(name, nn.Parameter(torch.full((1,), 0.02, dtype=torch.float64)))
    optimizer = build_optimizer(speedrun("optim.adam.eps=1e-10"), model, kernel="auto")
    set_lr(optimizer, 0.023 * 1.2)
    actual: dict[str, list[float]] = {name: [] for name in expected}
    for g in (0.3, -0.1, 0.2):
        for name in expected:
            model.get_parameter(name).grad = torch.full((1,), g, dtype=torch.float64)
        optimizer.step()
        for name, values in actual.items():
            values.append(model.get_parameter(name).item())
    for name, values in expected.items():
        assert actual[name] == pytest.approx(values, abs=6e-13)


def numpy_anvil(x: np.ndarray, gradients: list[np.ndarray], lrs: list[float], m: float) -> np.ndarray:
    """Run six ANVIL updates on one matrix in numpy, engaging the slow momentum at the third."""
    fast, slow, energy = np.zeros_like(x), np.zeros_like(x), 0.0
    axis = 1 if x.shape[0] >= x.shape[1] else 0
    for t, (g, lr) in enumerate(zip(gradients, lrs, strict=True)):
        mu = [0.85, 0.89, 0.93, 0.93, 0.93, 0.93][t]
        beta, w = (mu, 1.0) if t < 2 else (0.85, 0.4385)
        fast, slow = beta * fast + (1 - beta) * g, 0.98 * slow + 0.02 * g
        left, s, right = np.linalg.svd((1 - mu) * g + mu * (w * fast + (1 - w) * slow), full_matrices=False)
        s = s / (1.05 * np.sqrt((s**2).sum()) + 1e-6)
        for a, b, c in ANVIL:
            s = a * s + b * s**3 + c * s**5
        u = (left * s) @ right
        energy = 0.9 * energy + 0.1 * (u**2).mean(axis=axis, keepdims=True)
        v = u / np.sqrt(energy)
        eta = lr * m * np.sqrt(max(1.0, x.shape[0] / x.shape[1]))
        x = x - eta * (2.25 * lr * (slow * x >= 0) * x + v * np.linalg.norm(u) / np.linalg.norm(v))
    return x


@slow_after_first_case
@pytest.mark.parametrize("kernel", ["auto", "plain"])
def test_each_matrix_of_a_bank_matches_numpy(kernel: str) -> None:
    start, model = speedrun_parameters(), speedrun_parameters()
    stepped(model, speedrun(*EARLY), range(6), kernel=kernel)
    history: dict[str, list[np.ndarray]] = {name: [] for name in BANKS}
    for update in range(6):
        set_gradients(start, update)
        for name, gradients in history.items():
            gradients.append(start.get_parameter(name).grad.flatten(0, -3).numpy())  # type: ignore[union-attr]
    for name, ratios in BANKS.items():
        first, last = (m.get_parameter(name).detach().flatten(0, -3).numpy() for m in (start, model))
        for i, ratio in enumerate(ratios):
            expected = numpy_anvil(first[i], [g[i] for g in history[name]], [0.01 * (t + 1) for t in range(6)], ratio)
            np.testing.assert_allclose(last[i], expected, rtol=0, atol=1e-13)


@pytest.mark.parametrize("name", ["speedrun", "anvil", "normuon", "muon"])
def test_only_matrices_with_ratio_0_are_frozen(name: str) -> None:
    optim = compose_config([f"optim={name}"]).optim
    start, model = speedrun_parameters(), speedrun_parameters()
    stepped(model, optim, range(2))
    for key, p in model.named_parameters():
        moved = (p != start.get_parameter(key)).flatten(0, -3) if key in BANKS else (p != start.get_parameter(key))
        if key in BANKS:
            assert moved.flatten(1).any(1).tolist() == [ratio > 0 for ratio in BANKS[key]]
        else:
            assert moved.any()


def test_muon_norm_ball_has_one_radius_per_bank_matrix() -> None:
    model = speedrun_parameters()
    optimizer = stepped(model, compose_config(["optim=muon", "optim.adjust_lr=original"]).optim, range(1))
    layout = FlatLayout.from_model(model)
    ball = build_norm_ball(optimizer, layout, list(model.parameters()))
    assert ball is not None
    point = layout.view(ball.extreme_point(torch.ones(sum(p.numel() for p in model.parameters())).double()), "mlp_bank")
    largest = torch.linalg.matrix_norm(point, 2).flatten().tolist()
    assert largest == pytest.approx([ratio * 1.5**0.5 for ratio in BANKS["mlp_bank"]])


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32])
def test_resume_after_any_update_is_bitwise_exact(dtype: torch.dtype) -> None:
    optim, uninterrupted = speedrun(*EARLY), speedrun_parameters(dtype)
    finished = stepped(uninterrupted, optim, range(6))
    for cut in range(1, 6):
        model = speedrun_parameters(dtype)
        file = io.BytesIO()
        torch.save(build_named_optimizer_state(stepped(model, optim, range(cut)), model), file)
        file.seek(0)
        optimizer = build_optimizer(optim, model, kernel="auto", num_updates=6)
        load_optimizer_state(optimizer, model, torch.load(file, weights_only=True))
        for update in range(cut, 6):
            set_gradients(model, update)
            set_lr(optimizer, 0.01 * (update + 1))
            optimizer.step()
        assert bitwise_equal(weights(model), weights(uninterrupted))
        assert bitwise_equal(
            build_named_optimizer_state(optimizer, model), build_named_optimizer_state(finished, uninterrupted)
        )


TABLE = {  # factor of the learning rate, β1, β2, factor of the decay 0.005
    "lm_head": (1, 0.5, 0.95, 150), "value_embeds": (70, 0.75, 0.95, 5), "scalars": (5, 0.9, 0.99, 0),
    "resid_lambdas": (5, 0.9, 0.95, 0), "post_lambdas": (1, 0.9, 0.95, 0), "smear_gate": (0.01, 0.9, 0.99, 0),
    "ve_gate_bank": (1, 0.9, 0.99, 1), "mudd_w1": (0.25, 0.9, 0.99, 1), "mudd_w2": (0.25, 0.9, 0.99, 1),
    "mudd_w2g": (0.25, 0.9, 0.99, 1), "mudd_b2": (0.25, 0.9, 0.99, 0), "mudd_gate_w1": (0.1, 0.9, 0.99, 1),
    "mudd_gate_w2": (0.1, 0.9, 0.99, 1), "mudd_gate_b2": (0.1, 0.9, 0.99, 0), "_mudd_gate_scale": (0.1, 0.9, 0.99, 0),
}  # fmt: skip


def test_every_parameter_has_its_published_adam_settings() -> None:
    model, optim = tiny_speedrun(), speedrun()
    names = {p: name for name, p in model.named_parameters()}
    groups = {names[p]: g for g in build_optimizer(optim, model, kernel="auto").param_groups for p in g["params"]}
    assert {name for name, group in groups.items() if group["role"] == "matrix"} == set(BANKS)
    for name, (factor, *betas, w) in TABLE.items():
        actual = (0.023 * groups[name]["lr_ratio"], *groups[name]["betas"], groups[name]["weight_decay"])
        assert actual == pytest.approx((0.008 * factor, *betas, 0.005 * w), rel=1e-14)
        assert groups[name]["eps"] * 49_152 == pytest.approx(1e-10)
    assert {*TABLE, *BANKS} == set(groups)


def test_adam_entry_can_be_overridden() -> None:
    model = speedrun_parameters()
    groups = build_optimizer(speedrun("optim.adam.value_embeds.lr_ratio=35"), model, kernel="auto").param_groups
    ratio = next(group["lr_ratio"] for group in groups if group["params"][0] is model.get_parameter("value_embeds"))
    assert 0.023 * ratio == pytest.approx(0.008 * 35)


def test_parameters_without_an_adam_entry_are_rejected() -> None:
    model = speedrun_parameters()
    for name in ("ngram", "eps"):
        model.register_parameter(name, nn.Parameter(torch.zeros(3)))
    with pytest.raises(ConfigError, match=r"ngram, eps.*optim=anvil"):
        build_optimizer(speedrun(), model, kernel="auto")


def test_stability_scale_uses_adam_entries_and_holds_matrices_fixed() -> None:
    model = speedrun_parameters()
    optimizer = stepped(model, speedrun("optim.adam.eps=0.01"), range(3))
    layout, parameters = FlatLayout.from_model(model), list(model.parameters())
    scale = compute_stability_scale(optimizer, parameters)
    assert all(not layout.view(scale, name).any() for name in BANKS)
    state, lr = optimizer.state[model.get_parameter("value_embeds")], 0.03 * 0.008 / 0.023 * 70
    # The update is lr · m / preconditioner, and a gradient that alternates in sign leaves m = g (1 − β1) / (1 + β1).
    correction = math.sqrt(1 - 0.95**3) / (1 - 0.75**3)
    expected = lr * correction * (1 - 0.75) / (1 + 0.75) / 2 / (state["exp_avg_sq"].sqrt() + 0.01)
    torch.testing.assert_close(layout.view(scale, "value_embeds") ** 2, expected)
    assert compute_decay_rates(optimizer, parameters) is None


@pytest.mark.parametrize(
    ("num_updates", "counts"), [(1194, (240, 1144, 50, 514)), (350, (70, 335, 15, 151)), (10, (2, None, None, 4))]
)
def test_step_counts_scale_with_the_run_length(num_updates: int, counts: tuple[int | None, ...]) -> None:
    c = rescale_steps(speedrun(), num_updates)
    actual = (c.momentum_warmup_steps, c.momentum_cooldown_start, c.momentum_cooldown_steps, c.engage_step)
    assert actual == counts


@pytest.mark.slow
def test_engine_passes_the_run_length_to_the_optimizer() -> None:
    overrides = ["model=tiny", "model.vocab_size=64", "optim=speedrun", "training.total_updates=6"]
    config = compose_config([*overrides, "training.epoch_updates=6", "runtime.device=cpu"])
    engine = build_engine(config, tiny_runtime(), build_run_plan(config))
    engine_model, model = engine.evaluation_model(), build_run_model(config, tiny_runtime())
    rescaled_to_6 = ["optim.rescaled_from=null", "optim.momentum_warmup_steps=1", "optim.momentum_cooldown_start=null"]
    rescaled_to_6 += ["optim.momentum_cooldown_steps=null", "optim.engage_step=3"]
    stepped(model, speedrun(*rescaled_to_6), range(5))
    for update in range(5):
        set_gradients(engine_model, update)
        set_lr(engine.optimizer, 0.01 * (update + 1))
        engine.optimizer.step()
    assert bitwise_equal(weights(engine_model), weights(model))


def test_momentum_matches_the_published_run() -> None:
    expected = {0: 0.85, 69: 0.928857, 70: 0.93, 151: 0.93, 335: 0.93, 336: 0.924667, 349: 0.855333}
    config = rescale_steps(speedrun(), 350)
    assert {t: compute_momentum(t, config) for t in expected} == pytest.approx(expected, abs=6e-7)


def test_step_beyond_rescaled_from_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"engage_step=2000.*optim\.rescaled_from="):
        build_run_plan(compose_config(["optim=speedrun", "optim.engage_step=2000"]))
