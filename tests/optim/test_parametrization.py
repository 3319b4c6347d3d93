"""muP and CompleteP: the factors, their equivalence to explicit multipliers, and the coordinate check."""

import math
from dataclasses import replace
from functools import cache
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig
from llama_c4.model.arena import Arena
from llama_c4.model.family import get_family
from llama_c4.model.llama import Llama, build_model
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.optimizer import get_lr, set_lr
from llama_c4.optim.packed_optimizer import LocalOptimizers
from llama_c4.run.compose import compose_config
from tests.tiers import slow_after_first_case
from tests.tiny_llama import llama_config

WQ, WO = "layers.0.attention.wq.weight", "layers.0.attention.wo.weight"
SHAPE = ["model.vocab_size=17", "model.num_layers=3", "model.hidden_size=16", "model.num_heads=4"]
SCALED = ["model.parametrization=completep", "model.base_width=4", "model.base_depth=1"]  # m = 4, n = 3
ADAMW = ("optim.lr=0.001", "optim.weight_decay=0.1", "optim.eps=1e-8")


@cache
def compose(*overrides: str) -> RunConfig:
    return compose_config(overrides)


def build(config: Any, seed: int = 0) -> Any:
    return get_family(config).build(seed=seed, device=torch.device("cpu"), dtype=torch.float64, attention="reference")


def read_settings(config: RunConfig) -> dict[str, tuple[float, float, float | None]]:
    """Return the (lr, weight decay, eps) of each parameter at the peak of the schedule."""
    optimizer = build_optimizer(
        config.optim, get_family(config.model).build_without_storage(torch.float32), kernel="plain"
    )
    set_lr(optimizer, config.optim.lr)
    groups = {name: group for group in optimizer.param_groups for name in group["param_names"]}
    return {name: (get_lr(group), group["weight_decay"], group.get("eps")) for name, group in groups.items()}


def train(model: nn.Module, optimizer: torch.optim.Optimizer, tokens: Tensor, num_updates: int) -> None:
    for _ in range(num_updates):
        optimizer.zero_grad()
        F.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten()).backward()
        optimizer.step()


def draw_tokens(vocab_size: int, *shape: int) -> Tensor:
    return torch.randint(vocab_size, shape, generator=torch.Generator().manual_seed(0))


def test_worked_values_from_20m_to_90m(monkeypatch: pytest.MonkeyPatch) -> None:
    config = compose("model=90m", "parametrization=completep", "model.base_width=320", "model.base_depth=8", *ADAMW)
    settings = read_settings(config)
    assert settings[WQ] == pytest.approx((0.0005, 0.2, 2.857e-9), rel=1e-4, abs=0)
    assert settings[WO] == pytest.approx((0.00028571, 0.35, 5e-9), rel=1e-4, abs=0)
    monkeypatch.setattr(Tensor, "normal_", lambda self, mean, std, generator: self.fill_(std))
    model = build(replace(config.model, vocab_size=2, intermediate_size=2, num_heads=1, head_dim=2))
    for name, std in {WQ: 0.0141421, WO: 0.0020203, "embedding.weight": 0.02, "norm.weight": 0.5}.items():
        assert model.get_parameter(name).mean().item() == pytest.approx(std, rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["optim=adamw", "recipe=modern"])
def test_base_size_is_bit_identical(recipe: str) -> None:
    weights, optim = [], compose(recipe).optim
    standard = llama_config(num_layers=3, tie_embeddings=recipe == "optim=adamw")
    for config in standard, replace(standard, parametrization="completep", base_width=8, base_depth=3):
        model = build_model(config, seed=0)
        train(model, build_optimizer(optim, model, kernel="auto"), draw_tokens(17, 4, 5), 3)
        weights.append(model.state_dict())
    torch.testing.assert_close(*weights, rtol=0, atol=0)


@slow_after_first_case
@pytest.mark.parametrize("is_tied", [True, False])
@pytest.mark.parametrize("base_depth", [2, None])
def test_folded_factors_match_explicit_multipliers(is_tied: bool, base_depth: int | None) -> None:
    """The reference multiplies the logits and the residual branches. eps is large enough to matter."""
    m, n, lr, decay, eps = 4, 1.5 if base_depth else 1, 0.01, 0.3, 1e-3
    standard = llama_config(num_layers=3, hidden_size=16, num_heads=4, tie_embeddings=is_tied, qk_norm=True)
    explicit, groups = build(standard), []
    for name, p in explicit.named_parameters():
        options = {"lr": lr, "weight_decay": decay if p.dim() == 2 else 0, "eps": eps / m}
        if name.startswith("layers."):
            options["eps"] = eps / n if "q_norm" in name or "k_norm" in name else eps / (m * n)
            if p.dim() == 2:
                options |= {"lr": lr / m, "weight_decay": decay * m}
                p.data *= math.sqrt((n if "wo" in name or "w_down" in name else 1) / m)  # 1/√(2L) becomes 1/√(2·L0)
        groups.append({"params": [p], **options})
    explicit.register_forward_hook(lambda _module, _inputs, logits: logits / m)
    branches = [branch for layer in explicit.layers for branch in (layer.attention, layer.ffn)]
    for branch in branches:
        branch.register_forward_hook(lambda _module, _inputs, output: output / n)

    name = "completep" if base_depth else "mup"
    folded = build(replace(standard, parametrization=name, base_width=4, base_depth=base_depth))
    for (name, p), q in zip(explicit.named_parameters(), folded.parameters(), strict=True):
        is_output = name == ("norm.weight" if is_tied else "lm_head.weight")
        multiplier = 1 / m if is_output else 1 / n if "wo" in name or "w_down" in name else 1
        torch.testing.assert_close(q, p * multiplier, rtol=1e-6, atol=0)
        q.data = p.data * multiplier  # initial weights are rounded to float32
    optim = compose(f"optim.lr={lr}", f"optim.weight_decay={decay}", f"optim.eps={eps}").optim
    tokens = draw_tokens(17, 4, 5)
    train(explicit, torch.optim.AdamW(groups, betas=(optim.beta1, optim.beta2)), tokens, 10)
    train(folded, build_optimizer(optim, folded, kernel="plain"), tokens, 10)
    torch.testing.assert_close(folded(tokens[:, :-1]), explicit(tokens[:, :-1]), rtol=0, atol=1e-11)


def measure_slopes(axis: str, is_tied: bool, is_scaled: bool) -> list[float]:
    """Fit ln rms(change in three updates) over ln size, for the residual stream and the logits."""
    sizes, tokens, changes = (32, 64, 128, 256) if axis == "width" else (2, 4, 8, 16), draw_tokens(256, 4, 33), []
    for size in sizes:
        width, depth = (size, 2) if axis == "width" else (32, size)
        base = {"parametrization": "mup"} if axis == "width" else {"parametrization": "completep", "base_depth": 2}
        config = llama_config(
            vocab_size=256, context_length=32, hidden_size=width, num_heads=width // 16, intermediate_size=3 * width,
            num_layers=depth, init_std=0.06, tie_embeddings=is_tied, **(base | {"base_width": 32} if is_scaled else {}),
        )  # fmt: skip
        model, residuals = build_model(config, seed=0), []
        model.norm.register_forward_pre_hook(lambda _module, inputs, seen=residuals: seen.append(inputs[0]))
        before = model(tokens[:, :-1])
        train(model, build_optimizer(compose(*ADAMW).optim, model, kernel="auto"), tokens, 3)
        differences = model(tokens[:, :-1]) - before, residuals[-1] - residuals[0]
        changes.append([difference.square().mean().sqrt().item() for difference in differences[::-1]])
    return np.polyfit(np.log(sizes), np.log(changes), 1)[0].tolist()


@pytest.mark.slow
@pytest.mark.parametrize("is_tied", [True, False])
@pytest.mark.parametrize("axis", ["width", "depth"])
def test_coordinate_check(axis: str, is_tied: bool) -> None:
    standard, scaled = (measure_slopes(axis, is_tied, is_scaled) for is_scaled in (False, True))
    assert all(-0.5 < slope < 0.2 for slope in scaled) and max(standard) > 0.2


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        ("optim=muon",),
        ("recipe=modern",),
        ("optim=normuon",),
        ("optim._target_=torch.optim.Muon", "optim.weight_decay=0.1"),
        ("optim._target_=torch.optim.Muon", "optim.weight_decay=0.1", "optim.adjust_lr_fn=match_rms_adamw"),
    ],
)
def test_muon_keeps_the_spectral_norm_of_its_update_and_the_decayed_fraction(overrides: tuple[str, ...]) -> None:
    """A gradient of rank one has the same orthogonalization at any size, up to bfloat16 rounding."""
    config, results = compose(*SHAPE, *SCALED, *overrides), []
    for width, depth in (4, 1), (16, 3):
        model = build(replace(config.model, hidden_size=width, num_heads=width // 4, num_layers=depth))
        optimizer, measured = build_optimizer(config.optim, model, kernel="auto"), []
        for name, multiplier in (WQ, 1), (WO, depth):
            p = model.get_parameter(name)
            p.data.fill_(1)
            p.grad = torch.zeros_like(p)
            optimizer.step()
            measured.append(1 - p[0, 0].item())
            p.data.zero_()
            p.grad[0, 0] = 1
            optimizer.step()
            measured.append(multiplier * torch.linalg.matrix_norm(p, 2).item())
            p.grad = None
        results.append(measured)
    assert results[1] == pytest.approx(results[0], rel=1e-9) and min(results[0]) > 0


def test_factors_multiply_the_settings_of_groups() -> None:
    groups = ["optim.groups.q.pattern=*.wq.*", "optim.groups.q.lr_ratio=2", "optim.groups.head.eps=1e-6"]
    settings = read_settings(compose(*SHAPE, *SCALED, "recipe=modern", *groups, "optim.groups.embedding.eps=1e-4"))
    assert settings["embedding.weight"] == pytest.approx((0.3, 0, 1e-4 / 4))
    assert settings["lm_head.weight"] == pytest.approx((0.004 / 4, 0.05 * 4, 1e-6))
    assert settings[WQ][:2] == pytest.approx((0.06, 0.015)) and settings[WO][:2] == pytest.approx((0.01, 0.045))


@pytest.mark.parametrize("key", ["optim", "optim.groups.matrix"])
def test_custom_adamw_gets_the_factors_of_the_built_in_one(key: str) -> None:
    expected = read_settings(compose(*SHAPE, *SCALED, *ADAMW))
    actual = read_settings(compose(*SHAPE, *SCALED, *ADAMW[:2], f"{key}._target_=torch.optim.AdamW"))
    assert actual == expected


class NeedsFlag(torch.optim.AdamW):
    def __init__(self, params: Any, lr: float) -> None:
        assert all("use_muon" in group for group in params)
        super().__init__(params, lr)


def test_groups_with_use_muon_get_the_factors_of_muon() -> None:
    settings = read_settings(compose(*SHAPE, *SCALED, *ADAMW[:2], f"optim._target_={__name__}.NeedsFlag"))
    assert [settings[name][0] for name in (WQ, WO, "norm.weight")] == pytest.approx([0.001, 0.001 / 3, 0.001 / 4])


class MergesGroups(torch.optim.AdamW):
    def __init__(self, params: Any, lr: float) -> None:
        super().__init__([p for group in params for p in group["params"]], lr)


def test_optimizer_that_merges_groups_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"model\.parametrization=standard"):
        read_settings(compose(*SHAPE, *SCALED, f"optim._target_={__name__}.MergesGroups"))


@pytest.mark.slow
def test_subclass_gets_factors_by_role_and_must_keep_the_scale_of_a_tied_head() -> None:
    overrides = (*SHAPE, *ADAMW, "model._target_=tests.optim.extended_llama.Extended", "model.tie_embeddings=false")
    config = compose(*overrides, *SCALED)
    settings, scaled, standard = read_settings(config), build(config.model), build(compose(*overrides).model)
    for name, like, factor in ("extra.table.weight", "embedding.weight", 1), ("extra.linear.weight", WQ, 0.5):
        assert settings[name] == settings[like]
        assert torch.equal(scaled.get_parameter(name), factor * standard.get_parameter(name))
    assert settings[WQ][0] == 0.001 / 4
    with pytest.raises(ConfigError, match=r"model\.tie_embeddings=false"):
        build(replace(config.model, tie_embeddings=True))


class Unchanged(Llama):
    pass


@pytest.mark.slow
def test_subclass_with_a_tied_head_gets_the_weights_and_settings_of_the_built_in_model() -> None:
    built_in, subclass = (compose(*SHAPE, *SCALED, *extra) for extra in ([], [f"model._target_={__name__}.Unchanged"]))
    assert read_settings(subclass) == read_settings(built_in)
    torch.testing.assert_close(*(build(config.model).state_dict() for config in (subclass, built_in)), rtol=0, atol=0)


@slow_after_first_case
@pytest.mark.parametrize("recipe", ["optim=adamw", "recipe=modern"])
def test_packed_worker_takes_the_steps_of_a_single_model(recipe: str) -> None:
    config = compose(*SHAPE, *SCALED, recipe, "optim.groups.norm.eps=0.1")
    model = build(config.model)
    arena = Arena(build_model(config.model, seed=0, dtype=torch.float64, num_workers=2))
    optimizer, local = (
        build_optimizer(config.optim, model, kernel="plain"),
        LocalOptimizers(config.optim, arena, kernel="plain"),
    )
    weights, gradients = (arena.layout.worker_views(rows, 1) for rows in (arena.parameters, arena.gradients))
    for _ in range(2):
        train(model, optimizer, draw_tokens(17, 4, 5), 1)
        for name, p in model.named_parameters():
            gradients[name].copy_(p.grad)
        local.step([config.optim.lr] * 2, torch.ones(2, dtype=torch.float64))
    torch.testing.assert_close(dict(weights), dict(model.named_parameters()), rtol=0, atol=1e-12)


def test_python_api_needs_the_base_size() -> None:
    with pytest.raises(ValueError, match=r"model\.base_width"):
        Llama(llama_config(parametrization="mup"))
