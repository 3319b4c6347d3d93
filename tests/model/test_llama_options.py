"""Grouped-query attention, head_dim, the untied head, QK-norm and RoPE scaling, against independent implementations."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.attention import flex_attention

from llama_c4.config.schema import LlamaConfig, RopeScalingConfig
from llama_c4.dynamics.twice_differentiable import twice_differentiable
from llama_c4.model import accounting
from llama_c4.model.arena import Arena
from llama_c4.model.compiled import compile_loss
from llama_c4.model.family import get_family
from llama_c4.model.fused_llama import FusedLlama
from llama_c4.model.generation import CachedDecoder
from llama_c4.model.llama import Llama, build_llama_config, build_model
from llama_c4.model.ops import attention
from llama_c4.model.ops.fused import CPU_BACKEND, GPU_BACKEND, REFERENCE_BACKEND
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.roles import describe_parameters
from llama_c4.run.compose import compose_config
from llama_c4.runtime.hardware import matmul
from tests.model.peak_memory import measure_training_peak
from tests.model.reference_llama import reference_logits
from tests.tiers import release_after_first_case
from tests.tiny_llama import llama_config

# Of the four frequencies of a head of size 8, this keeps one, interpolates one and divides two.
LLAMA3 = RopeScalingConfig(
    type="llama3", factor=4.0, low_freq_factor=0.5, high_freq_factor=2.0, original_context_length=64
)
ALL: dict[str, Any] = {
    "num_kv_heads": 2,
    "head_dim": 8,
    "tie_embeddings": False,
    "qk_norm": True,
    "rope_scaling": LLAMA3,
}
OPTIONS: dict[str, dict[str, Any]] = {
    **{name: {name: value} for name, value in ALL.items()},
    "multi-query": {"num_kv_heads": 1},
    "linear": {"rope_scaling": RopeScalingConfig(type="linear", factor=2.5)},
    "all": ALL,
    "all, documents": ALL | {"document_end": 3},
}
TOKENS, TARGETS = torch.randint(0, 17, (2, 2, 8), generator=torch.Generator().manual_seed(1))
assert_close = partial(torch.testing.assert_close, rtol=1e-10, atol=1e-10)  # float64


def configure(**options: Any) -> LlamaConfig:
    return llama_config(**{"context_length": 8, "num_layers": 2, "hidden_size": 24, "num_heads": 6, **options})


def build(options: dict[str, Any], **arguments: Any) -> Llama:
    """Build a model whose norm scales differ from 1, so that a missing or permuted scale is noticed."""
    model = build_model(configure(**options), **{"seed": 0, "dtype": torch.float64, **arguments})
    rng = torch.Generator().manual_seed(2)
    for name, p in model.named_parameters():
        if "norm" in name:
            nn.init.uniform_(p, 0.5, 1.5, generator=rng)
    return model


def summed_loss(logits: Tensor) -> Tensor:
    return F.cross_entropy(logits.flatten(0, 1), TARGETS.flatten(), reduction="sum")


def differentiate(loss: Tensor, parameters: Any, *, twice: bool = False) -> list[Tensor]:
    """Return the loss and its gradients, or with `twice` the loss and a Hessian-vector product."""
    parameters = list(parameters)
    results = torch.autograd.grad(loss, parameters, create_graph=twice)
    if twice:
        rng = torch.Generator().manual_seed(3)
        results = torch.autograd.grad(results, parameters, [torch.randn(p.shape, generator=rng) for p in parameters])
    return [loss, *results]


@pytest.mark.parametrize("name", OPTIONS)
def test_modules_and_fast_paths_match_the_reference(name: str) -> None:
    model = build(OPTIONS[name])
    logits = reference_logits(model, TOKENS)
    assert_close(model(TOKENS), logits)
    expected = differentiate(summed_loss(logits), model.parameters())
    for backend in (None, CPU_BACKEND, GPU_BACKEND, REFERENCE_BACKEND):
        model.fast_path = backend and FusedLlama(backend)
        assert model.can_use_fast_path() == (backend is not None)
        assert_close(differentiate(model.loss_sum(TOKENS, TARGETS), model.parameters()), expected)


@pytest.mark.parametrize("name", ["all", "all, documents"])
@pytest.mark.parametrize("kernel", ["reference", "math", "flash"])
def test_attention_kernels_and_checkpointing_match_the_reference(kernel: str, name: str) -> None:
    model = build(OPTIONS[name], attention=kernel)
    model.recompute = True
    expected = differentiate(summed_loss(reference_logits(model, TOKENS)), model.parameters())
    assert_close(differentiate(model.loss_sum(TOKENS, TARGETS), model.parameters()), expected)


@pytest.mark.parametrize(
    ("dtype", "is_masked", "expected_heads"),
    [(torch.bfloat16, False, 2), (torch.bfloat16, True, 6), (torch.float32, False, 6)],
)
def test_heads_are_repeated_off_the_cpu_where_no_fused_kernel_supports_gqa(
    dtype: torch.dtype, is_masked: bool, expected_heads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(F, "scaled_dot_product_attention", lambda q, k, v, **options: k)
    q, k = (torch.empty(1, heads, 4, 8, dtype=dtype, device="meta") for heads in (6, 2))
    mask = torch.empty(4, 4, dtype=torch.bool, device="meta") if is_masked else None
    assert attention.fused_attention(q, k, k, mask).shape[1] == expected_heads


@pytest.mark.parametrize("name", ["all", "all, documents"])
def test_hessian_vector_products_match_the_reference(name: str) -> None:
    model = build(OPTIONS[name], loss="plain")
    expected = differentiate(summed_loss(reference_logits(model, TOKENS)), model.parameters(), twice=True)
    assert_close(differentiate(model.loss_sum(TOKENS, TARGETS), model.parameters(), twice=True), expected)
    with twice_differentiable(model):
        assert_close(differentiate(model.loss_sum(TOKENS, TARGETS), model.parameters(), twice=True), expected)


@pytest.mark.parametrize("fast", [False, True])
def test_packed_workers_match_independent_models(fast: bool) -> None:
    packed = build(ALL, seed=[0, 1], num_workers=2)
    arena, tokens, targets = Arena(packed), torch.stack((TOKENS, TOKENS.flip(1))), torch.stack((TARGETS, TARGETS))
    packed.fast_path = packed.fast_path if fast else None
    assert packed.can_use_fast_path() == fast
    losses, logits = packed.loss_sum(tokens, targets), packed(tokens)
    losses.sum().backward()
    for i, worker in enumerate(arena.worker_models()):
        assert torch.equal(worker.lm_head.weight, build(ALL, seed=i).lm_head.weight)
        expected = reference_logits(worker, tokens[i])
        assert_close([logits[i], worker(tokens[i])], [expected, expected])
        gradients = [p.grad for p in worker.parameters()]
        assert_close([losses[i], *gradients], differentiate(summed_loss(expected), worker.parameters()))


@pytest.mark.parametrize("name", ["num_kv_heads", "all", "all, documents"])
@torch.no_grad()
def test_cached_decoding_matches_the_reference_and_stores_only_kv_heads(name: str) -> None:
    model = build(OPTIONS[name])
    decoder, expected = CachedDecoder(model), reference_logits(model, TOKENS)[0]
    for start, end in ((0, 3), (3, 4), (4, 7), (7, 8)):
        assert_close(decoder.feed(TOKENS[0, start:end]), expected[end - 1])
    assert {len(buffer) for cache in decoder._caches for buffer in cache._buffers} == {2}


@pytest.mark.parametrize("is_native", [False, True])
@pytest.mark.parametrize("fast", [False, True])
def test_bfloat16_autocast_stays_near_the_reference(
    fast: bool, is_native: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(matmul, "_CPU_MULTIPLIES_BFLOAT16", is_native)
    exact, model = build(ALL), build(ALL).float()
    model.fast_path = model.fast_path if fast else None
    with torch.autocast("cpu", dtype=torch.bfloat16):
        loss = model.loss_sum(TOKENS, TARGETS)
    expected = differentiate(summed_loss(reference_logits(exact, TOKENS)), exact.parameters())
    for actual, reference in zip(differentiate(loss, model.parameters()), expected, strict=True):
        assert (actual - reference).norm() < 0.1 * reference.norm()  # the per-tensor tolerance of `llama-c4 parity`


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize(("kernel", "fast"), [("auto", True), ("auto", False), ("flex", True)])
def test_traced_model_matches_the_reference(kernel: str, fast: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flex_attention, "_validate_device", lambda *operands: None)  # allows backward on CPU
    monkeypatch.setattr(attention, "_check_kernel", lambda *arguments, **options: None)
    graphs: list[str] = []

    def record(graph: torch.fx.GraphModule, inputs: object) -> Callable[..., Any]:
        graphs.append(graph.code)
        return graph.forward

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=record))
    torch._dynamo.reset()
    model = build(OPTIONS["all, documents"], attention=kernel, loss="plain")
    model.fast_path = model.fast_path if fast else None
    loss = compile_loss(model, shape=tuple(TOKENS.shape), mode="default")(TOKENS, TARGETS)
    expected = differentiate(summed_loss(reference_logits(model, TOKENS)), model.parameters())
    assert len(graphs) == 1 and ("flex_attention" in graphs[0]) == (kernel == "flex")
    assert_close(differentiate(loss, model.parameters()), expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["linear", "all", "all without QK-norm"])
def test_logits_gradients_and_curvature_match_transformers(name: str) -> None:
    transformers = pytest.importorskip("transformers")
    from llama_c4.storage.checkpoint.huggingface import build_hf_config, map_to_hf_names

    model = build(OPTIONS.get(name, ALL | {"qk_norm": False}), loss="plain")
    cls = transformers.Qwen3ForCausalLM if model.config.qk_norm else transformers.LlamaForCausalLM
    settings = build_hf_config(model.config, dtype="float64", eos_id=None)
    theirs = cls(cls.config_class.from_dict(settings, attn_implementation="eager")).double()
    names = map_to_hf_names(model.config)
    parameters = [theirs.get_parameter(names[name]) for name, _ in model.named_parameters()]
    assert len(parameters) == len(list(theirs.parameters()))
    for target, source in zip(parameters, model.parameters(), strict=True):
        target.detach().copy_(source.detach())
    actual, expected = [model(TOKENS)], [theirs(TOKENS).logits]
    for twice in (False, True):
        actual += differentiate(model.loss_sum(TOKENS, TARGETS), model.parameters(), twice=twice)
        expected += differentiate(summed_loss(theirs(TOKENS).logits), parameters, twice=twice)
    # transformers computes norms, softmax and RoPE tables in float32, even in a float64 model.
    assert max((a - b).norm() / b.norm() for a, b in zip(actual, expected, strict=True)) < 1e-5


def test_untying_and_qk_norm_keep_the_other_initial_weights() -> None:
    plain = build_model(configure(), seed=0).state_dict()
    extended = build_model(configure(tie_embeddings=False, qk_norm=True), seed=0).state_dict()
    assert all(torch.equal(tensor, extended[name]) for name, tensor in plain.items())
    norms = {f"layers.{i}.attention.{name}.weight" for i in range(2) for name in ("q_norm", "k_norm")}
    assert extended.keys() - plain.keys() == {"lm_head.weight", *norms}
    assert extended["lm_head.weight"].std() == pytest.approx(0.2, rel=0.15)  # init_std, from 408 samples


def test_embedding_and_head_have_their_own_initial_std() -> None:
    plain = build_model(configure(tie_embeddings=False), seed=0).state_dict()
    model = build_model(configure(tie_embeddings=False, embedding_init_std=1.0, head_init_std=0.0), seed=0)
    weights = model.state_dict()
    torch.testing.assert_close(weights.pop("embedding.weight"), plain["embedding.weight"] / 0.2)
    assert not weights.pop("lm_head.weight").any()
    assert all(torch.equal(tensor, plain[name]) for name, tensor in weights.items())
    assert model.loss_sum(TOKENS, TARGETS).item() == pytest.approx(TOKENS.numel() * math.log(model.config.vocab_size))


@pytest.mark.parametrize(
    "edit",
    [
        lambda model: model.lm_head.register_forward_hook(lambda module, inputs, output: 2 * output),
        lambda model: setattr(model, "lm_head", nn.Linear(24, 17, dtype=torch.float64)),
        lambda model: setattr(model, "lm_head", nn.Sequential(model.lm_head, nn.Tanh())),
        lambda model: setattr(model.layers[0].attention, "k_norm", None),
        lambda model: setattr(model.layers[0].attention, "q_norm", nn.Identity()),
    ],
    ids=["hook on the head", "head with a bias", "wrapped head", "removed norm", "replaced norm"],
)
def test_losses_follow_edits_of_the_optional_modules(edit: Callable[[Llama], object]) -> None:
    model = build(ALL)
    before = model.loss_sum(TOKENS, TARGETS)
    edit(model)
    after = model.loss_sum(TOKENS, TARGETS)
    assert not torch.allclose(before, after)
    assert_close([after, model.token_losses(TOKENS, TARGETS).sum()], [summed_loss(model(TOKENS))] * 2)


def test_python_configs_take_a_dictionary_for_rope_scaling_and_are_checked() -> None:
    shape = {"num_layers": 1, "hidden_size": 24, "num_heads": 6, "intermediate_size": 8}
    assert build_llama_config(**shape, rope_scaling={"type": "linear", "factor": 2}).rope_scaling.factor == 2
    with pytest.raises(ValueError, match=r"model\.num_kv_heads=4: must divide"):
        Llama(build_llama_config(**shape, num_kv_heads=4))


@pytest.mark.parametrize("name", OPTIONS)
def test_counts_match_the_model_and_its_matmuls(name: str) -> None:
    config = configure(**OPTIONS[name])
    model = Llama(config, device="meta")
    shapes = [(key, tuple(p.shape)) for key, p in model.named_parameters()]
    sizes = {key: math.prod(shape) for key, shape in shapes}
    assert list(get_family(config).parameter_shapes.items()) == shapes
    assert accounting.num_parameters(config) == sum(sizes.values())
    inner = sum(size for key, size in sizes.items() if key.startswith(("layers.", "norm.")))
    assert get_family(config).num_non_embedding_parameters == inner
    scores = sum(12 * config.context_length * block.attention.wq.out_features for block in model.layers)
    assert get_family(config).flops_per_token == 6 * (inner + model.output_head.numel()) + scores


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
@pytest.mark.parametrize(
    "options",
    [
        {"num_kv_heads": 1},
        {"head_dim": 64},
        {"head_dim": 32, "qk_norm": True},
        {"tie_embeddings": False, "vocab_size": 8192},
    ],
    ids=lambda options: "+".join(options),
)
def test_memory_estimate_is_within_a_sixth_of_the_allocation(options: dict[str, Any], precision: Any) -> None:
    shape = {"vocab_size": 64, "context_length": 128, "num_layers": 4, "hidden_size": 64, "num_heads": 4}
    config = llama_config(**(shape | options), intermediate_size=128)
    run: Any = {"micro_batch_size": 4, "precision": precision, "loss": "chunked"}
    assert 5 / 6 < accounting.estimate_memory_bytes(config, **run) / measure_training_peak(config, **run) < 7 / 6


@pytest.mark.parametrize("num_workers", [None, 2])
def test_head_and_qk_norms_have_their_roles(num_workers: int | None) -> None:
    model = build(ALL | {"vocab_size": 16}, num_workers=num_workers)  # as wide as the keys and the MLP
    roles = {info.name: info.role for info in describe_parameters(model)}
    assert [name for name, role in roles.items() if role == "head"] == ["lm_head.weight"]
    assert {role for name, role in roles.items() if "q_norm" in name or "k_norm" in name} == {"norm"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["adamw", "muon", "normuon", "anvil", "speedrun"])
def test_head_is_not_orthogonalized_and_takes_its_own_learning_rate(name: str) -> None:
    model = build(ALL)
    embedding, head = model.embedding.weight, model.lm_head.weight
    groups = build_optimizer(compose_config([f"optim={name}"]).optim, model, kernel="plain").param_groups
    (group,) = (group for group in groups if head in set(group["params"]))
    assert embedding in set(group["params"]) and group.get("role") != "matrix"

    optimizer = build_optimizer(
        compose_config([f"optim={name}", "optim.groups.head.lr=0"]).optim, model, kernel="plain"
    )
    for _ in range(2):  # optim=speedrun applies Adam in every second update
        model.loss_sum(TOKENS, TARGETS).backward()
        optimizer.step()
    initial = build(ALL)
    assert torch.equal(head, initial.lm_head.weight) and not torch.equal(embedding, initial.embedding.weight)
