"""Muon-style optimizers: parameter groups, momentum schedules, normalization, and agreement with torch's Muon."""

import pytest
import torch
from torch import nn

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.schema import AnvilConfig, NorMuonConfig
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.lr_schedule import compute_momentum
from llama_c4.optim.muon import MATRIX_RULES, MatrixRule, normalize_by_second_moment
from llama_c4.optim.named_state import build_named_optimizer_state, load_optimizer_state
from llama_c4.optim.optimizer import set_lr
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from tests.optim.cases import LRS, gradients_at, optim_config, trained
from tests.optim.references import REFERENCES
from tests.tiers import slow_after_first_case
from tests.tiny_llama import tiny_llama

NAMES = ["muon", "normuon", "anvil", "speedrun"]
every_rule = pytest.mark.parametrize("name", NAMES)
rules_with_adamw = pytest.mark.parametrize("name", NAMES[:3])


def build_rule(name: str) -> MatrixRule:
    return next(rule(optim_config(name)) for rule in MATRIX_RULES if rule.name == name)


def test_every_matrix_optimizer_is_tested_here() -> None:
    assert {rule.name for rule in MATRIX_RULES} == set(NAMES)


@rules_with_adamw
def test_only_layer_matrices_are_orthogonalized(name: str) -> None:
    model = tiny_llama()
    names = {id(p): key for key, p in model.named_parameters()}
    optimizer = build_optimizer(optim_config(name), model, kernel="auto")
    roles = {names[id(p)]: group["role"] for group in optimizer.param_groups for p in group["params"]}
    assert {key for key, role in roles.items() if role == "embedding"} == {"embedding.weight"}
    assert {key for key, role in roles.items() if role == "norm"} == {key for key in roles if "norm" in key}
    assert sum(role == "matrix" for role in roles.values()) == 7


@pytest.mark.slow
@rules_with_adamw
def test_embedding_and_norms_have_separate_learning_rates(name: str) -> None:
    start, no_decay = tiny_llama(), ["optim.embedding.weight_decay=0", "optim.weight_decay=0"]
    slow, fast = (
        trained(
            optim_config(name, f"optim.embedding.lr_ratio={ratio}", f"optim.norms.lr_ratio={2 * ratio}", *no_decay), [0]
        )
        for ratio in (1, 3)
    )
    for key, p in start.named_parameters():
        factor = 1.0 if key.startswith("layers.") and p.dim() == 2 else 3.0
        moved = [model.get_parameter(key) - p for model in (slow, fast)]
        torch.testing.assert_close(moved[1], factor * moved[0], rtol=1e-9, atol=1e-13)


@every_rule
def test_down_lr_ratio_scales_only_down_projections(name: str) -> None:
    start, down = tiny_llama(), "layers.0.ffn.w_down.weight"
    one, three = (
        trained(optim_config(name, f"optim.down_lr_ratio={ratio}", "optim.weight_decay=0"), [0]) for ratio in (1, 3)
    )
    for key, p in start.named_parameters():
        factor = 3.0 if key == down else 1.0
        moved = [model.get_parameter(key) - p for model in (one, three)]
        torch.testing.assert_close(moved[1], factor * moved[0], rtol=1e-9, atol=1e-13)


@pytest.mark.slow
@pytest.mark.parametrize("kernel", ["auto", "plain"])
@pytest.mark.parametrize(("rule", "key", "version"), [("anvil", "version", 2), ("normuon", "decay_version", 1)])
def test_earlier_rule_versions_work_and_reject_each_others_state(
    kernel: str, rule: str, key: str, version: int
) -> None:
    optim, start = optim_config(rule, f"optim.{key}={version}"), tiny_llama()
    model = trained(optim, range(5), kernel=kernel)
    for name, p in model.named_parameters():
        history = [gradients_at(t, start)[name] for t in range(5)]
        expected = REFERENCES[rule](name, start.get_parameter(name).detach(), history, LRS[:5], optim)
        torch.testing.assert_close(p.detach(), expected, rtol=1e-10, atol=1e-12)
    earlier, published = (build_optimizer(o, model, kernel=kernel) for o in (optim, optim_config(rule)))
    earlier.step()
    with pytest.raises(CheckpointError, match=f"'{rule}/{version}'.*'{rule}/{version + 1}'"):
        load_optimizer_state(published, model, build_named_optimizer_state(earlier, model))


def test_normuon_decays_a_square_matrix_at_the_published_rate() -> None:
    model = tiny_llama()
    weight = model.get_parameter("layers.0.attention.wq.weight")
    before = weight.detach().clone()
    for p in model.parameters():
        p.grad = torch.zeros_like(p)
    build_optimizer(optim_config("normuon", "optim.lr=0.023", "optim.weight_decay=1.2"), model, kernel="auto").step()
    torch.testing.assert_close(weight.detach(), before * (1 - 0.0006348))


@slow_after_first_case
@pytest.mark.parametrize("adjust_lr", ["original", "match_rms_adamw"])
def test_muon_matches_torch_up_to_bfloat16_rounding(adjust_lr: str) -> None:
    overrides = [f"optim.adjust_lr={adjust_lr}", "optim.orthogonalize_in=bfloat16"]
    ours, theirs = trained(optim_config("muon", *overrides), range(5)), tiny_llama()
    matrices = [p for key, p in theirs.named_parameters() if key.startswith("layers.") and p.dim() == 2]
    optimizer = torch.optim.Muon(matrices, momentum=0.95, weight_decay=0.1, adjust_lr_fn=adjust_lr)
    for update in range(5):
        gradients = gradients_at(update, theirs)
        for key, p in theirs.named_parameters():
            p.grad = gradients[key]
        set_lr(optimizer, LRS[update])
        optimizer.step()
    for key, p in theirs.named_parameters():
        if key.startswith("layers.") and p.dim() == 2:
            moved = (p - tiny_llama().get_parameter(key)).norm()
            assert (ours.get_parameter(key) - p).norm() < 0.03 * moved


@every_rule
def test_batched_directions_match_separate_directions(name: str) -> None:
    random = torch.Generator().manual_seed(1)
    shapes = [(4, 7), (7, 4), (4, 7), (7, 4)]
    grads = [torch.randn(shape, generator=random, dtype=torch.float64) for shape in shapes]
    rule = build_rule(name)

    def states() -> list[dict[str, torch.Tensor]]:
        return [{key: g.new_zeros(shape) for key, shape in rule.state_shapes(g).items()} for g in grads]

    batched, separate = states(), states()
    options = rule.read_options()
    for step in range(4):
        actual = rule.compute_directions(step, grads, batched, options)
        for i, g in enumerate(grads):
            torch.testing.assert_close(
                actual[i], rule.compute_directions(step, [g], [separate[i]], options)[0], rtol=1e-12, atol=1e-13
            )


@every_rule
def test_transposed_matrix_gets_the_transposed_direction(name: str) -> None:
    random = torch.Generator().manual_seed(1)
    g = torch.randn(4, 7, generator=random, dtype=torch.float64)
    rule = build_rule(name)
    wide, tall = ({key: x.new_zeros(shape) for key, shape in rule.state_shapes(x).items()} for x in (g, g.mT))
    torch.testing.assert_close(
        rule.compute_directions(0, [g], [wide], rule.read_options())[0],
        rule.compute_directions(0, [g.mT], [tall], rule.read_options())[0].mT,
    )


@pytest.mark.parametrize("dim", [-2, -1])
def test_normalization_equalizes_rows_or_columns_and_preserves_the_norm(dim: int) -> None:
    random = torch.Generator().manual_seed(1)
    u = torch.randn(2, 4, 7, generator=random, dtype=torch.float64)
    shape = (1, 7) if dim == -2 else (4, 1)
    states = [{"lane_energy": u.new_zeros(shape)} for _ in u]
    actual = normalize_by_second_moment(u, states, list(u), dim=dim, beta=0.9)
    torch.testing.assert_close(actual.norm(dim=(1, 2)), u.norm(dim=(1, 2)), rtol=1e-12, atol=0)
    energies = actual.square().mean(dim=dim)
    torch.testing.assert_close(energies, energies.mean(dim=1, keepdim=True).expand_as(energies), rtol=1e-12, atol=0)


def test_momentum_warms_up_holds_and_cools_down_linearly() -> None:
    overrides = ["optim.momentum_warmup_steps=4", "optim.momentum_cooldown_start=6", "optim.momentum_cooldown_steps=2"]
    config = optim_config("normuon", *overrides)
    assert isinstance(config, NorMuonConfig)
    expected = [0.85, 0.875, 0.9, 0.925, 0.95, 0.95, 0.95, 0.9, 0.85, 0.85]
    assert [compute_momentum(t, config) for t in range(10)] == pytest.approx(expected, abs=1e-15)
    no_warmup = compose_config(["optim=anvil", "optim.momentum_warmup_steps=0"]).optim
    assert (
        isinstance(no_warmup, AnvilConfig)
        and compute_momentum(0, no_warmup) == compute_momentum(9999, no_warmup) == 0.93
    )


@pytest.mark.slow
def test_slow_momentum_is_used_from_engage_step() -> None:
    never, at_2 = (trained(optim_config("anvil", f"optim.engage_step={step}"), range(2)) for step in ("null", "2"))
    assert all(torch.equal(p, at_2.get_parameter(key)) for key, p in never.named_parameters())
    never, at_2 = (trained(optim_config("anvil", f"optim.engage_step={step}"), range(4)) for step in ("null", "2"))
    changed = {key for key, p in never.named_parameters() if not torch.equal(p, at_2.get_parameter(key))}
    assert changed == {key for key, p in never.named_parameters() if key.startswith("layers.") and p.dim() == 2}


@pytest.mark.parametrize(
    ("overrides", "hints"),
    [
        (["optim=anvil"], ["optim.engage_step=43 ", "optim.engage_step=null"]),
        (
            ["optim=normuon", "optim.momentum_cooldown_start=400", "optim.momentum_cooldown_steps=50"],
            ["optim.momentum_cooldown_start=50 ", "optim.momentum_cooldown_start=null"],
        ),
    ],
)
def test_event_after_the_end_of_the_run_is_rejected(overrides: list[str], hints: list[str]) -> None:
    budget = ["training.total_tokens=13107200"]
    budget += ["training.epoch_tokens=1310720"]
    with pytest.raises(ConfigError) as caught:
        build_run_plan(compose_config([*overrides, *budget]))
    assert all(fragment in str(caught.value) for fragment in ["100 updates", *hints])
    build_run_plan(compose_config(["optim=anvil", "optim.engage_step=99", *budget]))


def test_model_without_hidden_matrices_is_rejected() -> None:
    with pytest.raises(ConfigError, match="optim=adamw"):
        build_optimizer(optim_config("muon"), nn.Sequential(nn.Embedding(5, 3), nn.Linear(3, 5)), kernel="auto")


@rules_with_adamw
def test_bare_convolution_kernel_goes_to_adamw(name: str) -> None:
    model = tiny_llama()
    model.register_parameter("kernel", nn.Parameter(torch.zeros(2, 3, 5, dtype=torch.float64)))
    groups = build_optimizer(optim_config(name), model, kernel="auto").param_groups
    assert [group["role"] for group in groups if "kernel" in group["param_names"]] == ["embedding"]
