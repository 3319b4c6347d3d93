"""Roles of the parameters of built-in and custom models, and the matrix optimizers' use of them."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from llama_c4.config.errors import ConfigError
from llama_c4.model.speedrun.model import Speedrun
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.roles import describe_parameters, list_role_warnings
from llama_c4.run.compose import compose_config
from tests.optim.cases import optim_config, step
from tests.tiers import slow_after_first_case
from tests.tiny_llama import tiny_llama
from tests.tiny_packed import packed_llama


class Conv1D(nn.Module):
    """A linear layer that stores its weight transposed, like the class of this name in transformers."""

    def __init__(self, linear: nn.Linear) -> None:
        super().__init__()
        self.weight = nn.Parameter(linear.weight.detach().T.contiguous())


def build_net(vocab_size: int = 11, width: int = 32, head: str = "untied") -> nn.Module:
    net = nn.Module()
    net.config = SimpleNamespace(vocab_size=vocab_size, context_length=6)  # type: ignore[assignment]
    net.positions = nn.Parameter(torch.zeros(1, 6, 8))
    net.gate = nn.Parameter(torch.zeros(8))
    net.tokens = nn.Embedding(width, 8)  # a padded vocabulary
    if head != "functional":
        net.out = nn.Linear(8, width, bias=False)  # registered before the blocks
    if head == "tied":
        net.out.weight = net.tokens.weight
    net.blocks = nn.Sequential(nn.LayerNorm(8), nn.Linear(8, 32), nn.Linear(32, 8, bias=False), nn.Conv1d(8, 8, 3))
    net.blocks[3].bias.requires_grad_(False)
    return net


def find_roles(model: nn.Module) -> dict[str, str]:
    return {info.name: info.role for info in describe_parameters(model)}


@pytest.mark.parametrize("head", ["untied", "tied", "functional"])
@pytest.mark.parametrize(("vocab_size", "width"), [(11, 11), (11, 16), (32, 32)], ids=["plain", "padded", "as the MLP"])
def test_roles_of_a_custom_model(vocab_size: int, width: int, head: str) -> None:
    assert find_roles(build_net(vocab_size, width, head)) == {
        "positions": "embedding",
        "gate": "scalar",
        "tokens.weight": "embedding",
        **({"out.weight": "head"} if head == "untied" else {}),
        "blocks.0.weight": "norm",
        "blocks.0.bias": "norm",
        "blocks.1.weight": "matrix",
        "blocks.1.bias": "scalar",
        "blocks.2.weight": "matrix",
        "blocks.3.weight": "scalar",
    }


def test_roles_of_the_built_in_models() -> None:
    for name, role in find_roles(tiny_llama()).items():
        assert role == ("embedding" if name == "embedding.weight" else "norm" if "norm" in name else "matrix")
    assert find_roles(packed_llama(2, seed=0)) == find_roles(tiny_llama())
    speedrun = Speedrun(compose_config(["model=speedrun"]).model, attention="reference", loss="plain", device="meta")
    assert {name: role for name, role in find_roles(speedrun).items() if role != "scalar"} == {
        **dict.fromkeys(["qk_bank", "vo_bank", "mlp_bank"], "matrix"),
        **dict.fromkeys(["lm_head", "value_embeds"], "embedding"),
    }


@pytest.mark.slow
@pytest.mark.parametrize("is_tied", [True, False])
def test_roles_of_gpt2(is_tied: bool) -> None:
    transformers = pytest.importorskip("transformers")
    shape = {"vocab_size": 64, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**shape, tie_word_embeddings=is_tied))
    roles = {name.split(".")[-2]: role for name, role in find_roles(model).items() if name.endswith("weight")}
    assert roles == {
        **dict.fromkeys(["wte", "wpe"], "embedding"),
        **dict.fromkeys(["ln_1", "ln_2", "ln_f"], "norm"),
        **dict.fromkeys(["c_attn", "c_proj", "c_fc"], "matrix"),
        **({} if is_tied else {"lm_head": "head"}),
    }
    groups = build_optimizer(optim_config("normuon"), model, kernel="auto").param_groups
    assert [group["param_names"] for group in groups if group["lr_ratio"] == 2] == [
        ["transformer.h.0.mlp.c_proj.weight"]
    ]


@pytest.mark.parametrize("name", ["muon", "normuon", "anvil"])
def test_transposed_matrices_get_the_updates_of_linear_layers(name: str) -> None:
    optim = optim_config(name, "optim.adjust_lr=original", "optim.down_lr_ratio=2")
    linear, transposed = build_net().double(), build_net().double()
    for index in (1, 2):
        transposed.blocks[index] = Conv1D(linear.blocks[index])
    step(build_optimizer(optim, linear, kernel="auto"), linear, 0)
    optimizer = build_optimizer(optim, transposed, kernel="auto")
    for index in (1, 2):
        transposed.blocks[index].weight.grad = linear.blocks[index].weight.grad.T.contiguous()
    for group in optimizer.param_groups:
        group["lr"] = 0.01
    optimizer.step()
    for index in (1, 2):
        torch.testing.assert_close(transposed.blocks[index].weight.T, linear.blocks[index].weight, rtol=0, atol=1e-13)


def build_bare(shapes: dict[str, tuple[int, ...]], **settings: object) -> nn.Module:
    net = nn.Module()
    net.config = SimpleNamespace(vocab_size=11, context_length=6, **settings)  # type: ignore[assignment]
    net.tokens = nn.Embedding(11, 8)
    for name, shape in shapes.items():
        net.register_parameter(name, nn.Parameter(torch.zeros(shape)))
    return net


@pytest.mark.parametrize(
    ("name", "shape", "role", "legacy_role"),
    [
        ("up", (4, 6, 24), "matrix", "embedding"),  # as wide as the context
        ("down", (4, 24, 6), "matrix", "scalar"),
        ("mix", (6, 8), "matrix", "embedding"),
        ("pos_emb", (1, 6, 8), "embedding", "embedding"),
        ("pos_embed", (1, 9, 8), "embedding", "scalar"),  # longer than the context
        ("embed_proj", (8, 8), "matrix", "matrix"),
        ("unembed", (8, 11), "head", "head"),
        ("expert_bias", (4, 8), "scalar", "matrix"),
        ("norm_scales", (4, 8), "norm", "matrix"),
        ("conv_kernel", (8, 8, 3), "scalar", "scalar"),
        ("mixing", (1, 1, 8), "scalar", "scalar"),
    ],
)
def test_roles_of_bare_parameters(name: str, shape: tuple[int, ...], role: str, legacy_role: str) -> None:
    net, legacy = build_bare({name: shape}), build_bare({name: shape}, param_roles_version=1)
    assert (find_roles(net)[name], find_roles(legacy)[name]) == (role, legacy_role)
    assert any(list_role_warnings(net)) == (name in ("up", "mix"))


def test_sizes_make_no_kernel_a_table_and_no_hidden_layer_a_head() -> None:
    net = build_bare({"pos_emb": (32, 8)})
    net.config.context_length, net.smooth = 32, nn.Conv1d(32, 8, 3, bias=False)  # type: ignore[union-attr, assignment]
    net.wide = nn.Linear(8, 32, bias=False)
    net.blocks = nn.ModuleList([nn.ModuleDict({"up": nn.Linear(8, 11, bias=False)})])
    assert [find_roles(net)[f"{name}.weight"] for name in ("smooth", "wide", "blocks.0.up")] == [
        "scalar",
        *["matrix"] * 2,
    ]
    net.blocks.append(nn.Linear(8, 11))
    assert find_roles(net)["blocks.1.weight"] == "head"


def test_assigned_roles_replace_detected_roles_and_silence_the_warning() -> None:
    shapes = {"W_P": (6, 8), "up": (4, 6, 24), "gain": (8,)}
    net = build_bare(shapes, param_roles={"embedding": "W_*", "transposed_matrix": ("up",)})
    assert [(i.role, i.is_transposed) for i in describe_parameters(net)[:2]] == [("embedding", False), ("matrix", True)]
    assert not any(list_role_warnings(net))
    for invalid in ({"matrix": "missing"}, {"matrix": "gain"}, {"matrix": "up", "scalar": "u*"}):
        with pytest.raises(ConfigError, match=r"model\.param_roles\.matrix"):
            describe_parameters(build_bare(shapes, param_roles=invalid))


@slow_after_first_case
@pytest.mark.parametrize("family", ["Mixtral", "GptOss"])  # GPT-OSS stores [experts, inputs, outputs], and biases
def test_muon_orthogonalizes_each_expert(family: str) -> None:
    transformers = pytest.importorskip("transformers")
    shape = {"hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 1, "num_local_experts": 3, "head_dim": 4}
    shape |= {"num_attention_heads": 2, "num_key_value_heads": 2, "num_experts_per_tok": 2, "vocab_size": 16}
    model = getattr(transformers, f"{family}ForCausalLM")(getattr(transformers, f"{family}Config")(**shape)).double()
    experts = dict(model.model.layers[0].mlp.experts.named_parameters())
    before = {name: p.detach().numpy().copy() for name, p in experts.items()}
    optim = optim_config("muon", "optim.adjust_lr=original", "optim.down_lr_ratio=2")
    step(build_optimizer(optim, model, kernel="auto"), model, 0)
    assert {role for name, role in find_roles(model).items() if "bias" in name} <= {"scalar"}
    for name, step_size in {"gate_up_proj": 0.01 * (24 / 8) ** 0.5, "down_proj": 0.01 * 2}.items():
        for old, new, gradient in zip(before[name], experts[name].detach(), experts[name].grad.numpy(), strict=True):
            u, sigma, vt = np.linalg.svd(gradient / np.linalg.norm(gradient), full_matrices=False)
            for _ in range(5):
                sigma = 3.4445 * sigma - 4.7750 * sigma**3 + 2.0315 * sigma**5
            np.testing.assert_allclose(new, (1 - 0.01 * 0.1) * old - step_size * (u * sigma) @ vt, rtol=0, atol=1e-12)
