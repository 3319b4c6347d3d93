"""`optim.groups`: selection, errors, and agreement with separately configured optimizers."""

from typing import Any

import pytest
import torch

from llama_c4.config.errors import ConfigError
from llama_c4.config.pack import compute_pack_key
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.optim.named_state import build_named_optimizer_state, load_optimizer_state
from llama_c4.optim.optimizer import has_single_lr, set_lr
from llama_c4.optim.stability_threshold import compute_stability_scale
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from tests.optim.cases import BUILT_IN, LRS, gradients_at, optim_config, step, trained
from tests.tiny_llama import tiny_llama
from tests.tiny_training import bitwise_equal, weights


def to_overrides(groups: str) -> list[str]:
    return [f"optim.groups.{setting}" for setting in groups.split()]


def with_groups(name: str, groups: str, *overrides: str) -> Any:
    return optim_config(name, "optim.lr=0.01", *to_overrides(groups), *overrides)


def test_adamw_with_groups_matches_hand_written_torch_groups() -> None:
    groups = "embedding.lr=0.03 embedding.beta2=0.5 matrix.lr_ratio=0.5 q.pattern=[*.wq.*,norm.*] q.weight_decay=0.4"
    model, expected = trained(with_groups("adamw", f"{groups} q.eps=0.1"), range(5), kernel="fused"), tiny_llama()
    options = {
        name: {"lr": 3, "betas": (0.9, 0.5)} if name == "embedding.weight"
        else {"weight_decay": 0.4, "eps": 0.1} if name in ("layers.0.attention.wq.weight", "norm.weight")
        else {"lr": 0.5} if p.dim() == 2
        else {"weight_decay": 0.0}
        for name, p in expected.named_parameters()
    }  # fmt: skip
    groups = [{"params": [p], **options[name]} for name, p in expected.named_parameters()]
    optimizer = torch.optim.AdamW(groups, lr=1, betas=(0.9, 0.98), weight_decay=0.1)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, LRS.__getitem__)
    for update in range(5):
        for name, gradient in gradients_at(update, expected).items():
            expected.get_parameter(name).grad = gradient
        optimizer.step()
        schedule.step()
    torch.testing.assert_close(weights(model), weights(expected), rtol=1e-12, atol=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("name", BUILT_IN)
def test_group_trains_like_a_run_with_its_settings(name: str) -> None:
    key, model = "layers.0.ffn.w_down.weight", tiny_llama()
    actual = weights(trained(with_groups(name, f"a.pattern={key} a.lr_ratio=2 a.weight_decay=0.3"), [0]))
    optimizer = build_optimizer(optim_config(name, "optim.weight_decay=0.3"), model, kernel="plain")
    model.get_parameter(key).grad = gradients_at(0, model)[key]
    set_lr(optimizer, 2 * LRS[0])
    optimizer.step()
    assert bitwise_equal(actual, weights(trained(optim_config(name), [0])) | {key: weights(model)[key]})


@pytest.mark.slow
def test_group_rate_replaces_the_ratio_of_a_matrix_optimizers_adamw() -> None:
    expected = trained(optim_config("normuon", "optim.embedding.lr_ratio=3", "optim.embedding.beta2=0.7"), range(3))
    actual = trained(with_groups("normuon", "embedding.lr_ratio=3 embedding.beta2=0.7"), range(3))
    torch.testing.assert_close(weights(actual), weights(expected), rtol=1e-13, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["adamw", "muon"])
def test_second_optimizer_updates_only_its_group_and_resumes(name: str) -> None:
    optim = with_groups(name, "norm._target_=torch.optim.RMSprop norm.alpha=0.5 norm.lr_ratio=2")
    rmsprop = optim_config("custom", "optim._target_=torch.optim.RMSprop", "optim.lr=0.01", "optim.alpha=0.5")
    main, second, start = (
        weights(trained(c, u)) for c, u in ((optim_config(name), range(4)), (rmsprop, range(4)), (optim, []))
    )
    model = tiny_llama()
    first, resumed = (build_optimizer(optim, model, kernel="plain") for _ in range(2))
    for update in range(4):
        if update == 2:
            load_optimizer_state(resumed, model, build_named_optimizer_state(first, model))
        step(first if update < 2 else resumed, model, update)
    expected = {key: 2 * second[key] - start[key] if "norm" in key else main[key] for key in main}
    torch.testing.assert_close(weights(model), expected, rtol=1e-12, atol=1e-14)
    assert len(resumed.state) == len(main) and not has_single_lr(resumed)
    with pytest.raises(ValueError, match="CombinedOptimizer"):
        compute_stability_scale(resumed, list(model.parameters()))


@pytest.mark.slow
def test_order_of_entries_does_not_matter() -> None:
    settings = ["matrix.lr_ratio=2", "b.pattern=*.wq.* b.lr_ratio=3", "a.role=matrix a.pattern=*.ffn* a.lr_ratio=4"]
    layouts = []
    for order in (settings, settings[::-1]):
        optimizer = build_optimizer(with_groups("sgd", " ".join(order)), tiny_llama(), kernel="auto")
        layouts.append([(g["lr"], [name.split(".")[-2] for name in g["param_names"]]) for g in optimizer.param_groups])
    assert layouts[0] == layouts[1] == [
        (0.01, ["embedding"]),
        (0.04, ["w_gate", "w_up", "w_down"]),
        (0.03, ["wq"]),
        (0.02, ["wk", "wv", "wo"]),
        (0.01, ["attention_norm", "ffn_norm", "norm"]),
    ]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("optim", ["optim=sgd", "optim._target_=torch.optim.SGD"])
def test_group_with_its_own_rate_trains_if_the_main_rate_is_zero(optim: str) -> None:
    config = compose_config([optim, "optim.lr=0", "optim.groups.norm.lr=0.2", "lr_schedule=constant"])
    plan, optimizer = build_run_plan(config), build_optimizer(config.optim, tiny_llama(), kernel="auto")
    set_lr(optimizer, build_lr_function(config.optim, config.lr_schedule, plan)(plan.update(155)))
    assert [group["lr"] for group in optimizer.param_groups] == pytest.approx([0, 0.1], rel=0.01)
    assert compute_pack_key(config) is None


def test_stability_scale_uses_each_groups_rate() -> None:
    model = tiny_llama()
    optimizer = build_optimizer(with_groups("sgd", "norm.lr_ratio=4"), model, kernel="auto")
    step(optimizer, model, 0)
    expected = torch.cat([torch.full_like(p, 0.04 if p.dim() == 1 else 0.01).flatten() for p in model.parameters()])
    torch.testing.assert_close(compute_stability_scale(optimizer, list(model.parameters())), (expected / 2).sqrt())
    assert not has_single_lr(optimizer)


def test_frozen_parameters_are_in_no_group() -> None:
    model = tiny_llama()
    model.embedding.requires_grad_(False)
    groups = build_optimizer(optim_config("muon"), model, kernel="auto").param_groups
    assert sum(len(group["params"]) for group in groups) == len(list(model.parameters())) - 1
    with pytest.raises(ConfigError, match=r"optim\.groups\.embedding selects no trainable"):
        build_optimizer(with_groups("muon", "embedding.lr=1"), model, kernel="auto")


@pytest.mark.parametrize(
    ("name", "groups", "fragments"),
    [
        ("adamw", "emb.lr=1", ["optim.groups.emb.pattern", "embedding, head"]),
        ("adamw", "norm.lr=1 norm.lr_ratio=2", ["optim.groups.norm.lr=1", "lr_ratio=2"]),
        ("adamw", "a.role=norm", ["optim.groups.a changes nothing"]),
        ("adamw", "norm.rank=4", ["optim.groups.norm.rank=4", "beta1"]),
        ("adamw", "norm.beta2=1", ["optim.groups.norm.beta2=1", "[0, 1)"]),
        ("adamw", "norm.beta2=0.5 norm.betas=[0.1,0.2]", ["optim.groups.norm.beta2=0.5", "betas"]),
        ("sgd", "norm.momentum=0.5", ["optim.groups.norm.momentum=0.5", "optim=sgd"]),
        ("muon", "matrix.eps=0.1", ["optim.groups.matrix.eps", "layers.0.attention.wq.weight"]),
        ("adamw", "head.lr=1", ["optim.groups.head", "tied", "embedding: embedding.weight"]),
        ("adamw", "a.pattern=[*.wq.*,wk] a.lr=1", ["optim.groups.a.pattern=wk", "layers.0.attention.wk.weight"]),
        ("adamw", "norm.lr=1 a.role=[norm,head] a.lr=2", ["optim.groups.a and optim.groups.norm", "roles"]),
        ("adamw", "a.pattern=*.wq.* a.lr=1 b.pattern=layers.* b.lr=2", ["attention.wq.weight", "patterns"]),
        ("adamw", "norm.lr=1 a.pattern=*norm* a.lr=2", ["optim.groups.norm has no effect"]),
        ("adamw", "a.pattern=* a._target_=torch.optim.SGD", ["optim=adamw has no parameter left"]),
    ],
)
def test_invalid_group_is_rejected(name: str, groups: str, fragments: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        build_optimizer(with_groups(name, groups), tiny_llama(), kernel="auto")
    assert all(fragment in str(caught.value) for fragment in fragments), caught.value


@pytest.mark.slow
def test_packing_needs_equal_groups_and_no_second_optimizer() -> None:
    second = to_overrides("norm._target_=torch.optim.SGD")
    assert compute_pack_key(compose_config(second)) is None
    first, same, other = (
        compute_pack_key(compose_config([f"optim.lr={lr}", f"optim.groups.norm.lr_ratio={ratio}"]))
        for lr, ratio in ((0.1, 2), (0.2, 2), (0.1, 3))
    )
    assert first is not None and first == same != other
