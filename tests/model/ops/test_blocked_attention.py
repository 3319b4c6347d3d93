"""Blocked attention matches the formula in float64, and is selected only for training on CPUs where it is faster."""

import math
from functools import partial

import pytest
import torch
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from llama_c4.model.family import LlamaFamily
from llama_c4.model.llama import build_llama_config, build_model
from llama_c4.model.ops import attention
from llama_c4.model.ops.attention import BlockedAttention, fused_attention
from llama_c4.runtime.hardware import cpu_info, matmul


def attend_by_rows(q, k, v):
    """Compute each query's output from its own keys, without a mask."""
    k, v = (x.repeat_interleave(q.shape[-3] // k.shape[-3], -3) for x in (k, v))
    rows = []
    for end in range(1, q.shape[-2] + 1):
        weights = (q[..., end - 1 : end, :] @ k[..., :end, :].mT / math.sqrt(q.shape[-1])).softmax(-1)
        rows.append(weights @ v[..., :end, :])
    return torch.cat(rows, -2)


def sample(*, batch=(2,), heads=4, groups=4, length=12, value_size=8, dtype=torch.float64):
    """Sample q, k, v and an output gradient, in the transposed layout of a model's projections."""
    rng = torch.Generator().manual_seed(length)
    shapes = ((heads, 8), (groups, 8), (groups, value_size), (heads, value_size))
    return [
        torch.randn(*batch, length, *shape, generator=rng).to(dtype).transpose(-3, -2).requires_grad_()
        for shape in shapes
    ]


def measure_error(attend, q, k, v, grad):
    """Return the largest relative error of the output and the three gradients."""
    results = []
    for function, inputs in ((attend, (q, k, v)), (attend_by_rows, (q.double(), k.double(), v.double()))):
        output = function(*inputs)
        results.append((output, *torch.autograd.grad(output, inputs, grad.to(output.dtype))))
    return max(((a - b).norm() / b.norm()).item() for a, b in zip(*results, strict=True))


def in_blocks_of(size):
    return lambda q, k, v: BlockedAttention.apply(q, k, v, size)


def is_blocked(output):
    return output.requires_grad and "BlockedAttention" in str(output.grad_fn.next_functions)


@pytest.fixture(autouse=True)
def cpuinfo(tmp_path, monkeypatch):
    """A file that selects the attention kernel. It describes a Zen 4, so that every machine tests blocked attention."""
    path = tmp_path / "cpuinfo"
    path.write_text("AuthenticAMD avx2 avx512f avx512_bf16")
    monkeypatch.setattr(cpu_info, "read_cpu_flags", lambda: set(path.read_text().split()))
    cpu_info.prefers_blocked_attention.cache_clear()
    yield path
    cpu_info.prefers_blocked_attention.cache_clear()


@pytest.fixture
def any_size(monkeypatch):
    monkeypatch.setattr(attention, "BLOCK_SIZE", 32)
    monkeypatch.setattr(attention, "MIN_BLOCKED_LENGTH", dict.fromkeys((2, 4, 8), 2))
    monkeypatch.setattr(attention, "MIN_BLOCKED_SCORES", 0)


@pytest.mark.parametrize(("dtype", "bound"), [(torch.float64, 1e-14), (torch.float32, 1e-6), (torch.bfloat16, 1e-2)])
@pytest.mark.parametrize("groups", [4, 2, 1])
@pytest.mark.parametrize(("length", "value_size"), [(12, 8), (13, 6), (3, 8)])
def test_output_and_gradients_match_float64(length, value_size, groups, dtype, bound):
    inputs = sample(groups=groups, length=length, value_size=value_size, dtype=dtype)
    assert measure_error(in_blocks_of(4), *inputs) < bound


def test_second_derivatives_match_finite_differences():
    q, k, v, _ = sample(batch=(1,), heads=2, groups=1, length=5)
    assert torch.autograd.gradgradcheck(in_blocks_of(2), (q, k, v), fast_mode=True)


def test_backward_can_be_repeated():
    q, k, v, grad = sample()
    output = in_blocks_of(4)(q, k, v)
    first, second = (torch.autograd.grad(output, (q, k, v), grad, retain_graph=True) for _ in range(2))
    assert all(map(torch.equal, first, second, strict=True))


@pytest.mark.parametrize("batch", [(), (2,), (2, 3)])
@pytest.mark.parametrize("recompute", [False, True])
def test_any_leading_dimensions_work_with_activation_checkpointing(any_size, batch, recompute):
    q, k, v, grad = sample(batch=batch, groups=2, length=70)
    attend = (
        (lambda *inputs: checkpoint(fused_attention, *inputs, use_reentrant=False)) if recompute else fused_attention
    )
    assert is_blocked(attend(q, k, v)) and measure_error(attend, q, k, v, grad) < 1e-14


@pytest.mark.parametrize(("is_native", "dtype"), [(True, torch.bfloat16), (False, torch.float32)])
def test_autocast_uses_bfloat16_only_with_native_instructions(any_size, monkeypatch, is_native, dtype):
    monkeypatch.setattr(matmul, "_CPU_MULTIPLIES_BFLOAT16", is_native)
    q, k, v, grad = sample(length=70, dtype=torch.float32)
    with torch.autocast("cpu", dtype=torch.bfloat16):  # also around backward
        assert fused_attention(q, k, v).dtype == dtype
        assert measure_error(fused_attention, q, k, v, grad) < (1e-2 if is_native else 1e-6)


def test_only_unmasked_training_of_medium_inputs_is_blocked():
    q, k, v, _ = sample(length=256, dtype=torch.float32)
    assert is_blocked(fused_attention(q, k, v))
    assert not is_blocked(fused_attention(q, k, v, torch.ones(256, 256, dtype=torch.bool).tril()))
    assert not is_blocked(fused_attention(*sample(length=64)[:3]))


@pytest.mark.parametrize(("batch_size", "length"), [(2, 256), (1, 256), (8, 128), (64, 64), (1, 512), (2, 512)])
def test_memory_estimate_counts_the_saved_probabilities(monkeypatch, batch_size, length):
    for module in ("ops.attention", "family"):
        monkeypatch.setattr(f"llama_c4.model.{module}.MAX_BLOCKED_SCORES", 2**20)
    output = fused_attention(*sample(batch=(batch_size,), length=length, dtype=torch.float32)[:3])
    blocks = output.grad_fn.next_functions[0][0].saved_tensors[3:] if is_blocked(output) else ()
    config = build_llama_config(num_layers=1, hidden_size=32, num_heads=4, intermediate_size=8, context_length=length)
    assert LlamaFamily(config).count_attention_probabilities(batch_size, "float32", recompute=False) == sum(
        map(torch.numel, blocks)
    )


@pytest.mark.parametrize("flags", ["AuthenticAMD avx2", "GenuineIntel avx512f", "GenuineIntel avx512_bf16", ""])
def test_other_cpus_use_torchs_kernel_and_reserve_no_memory_for_probabilities(cpuinfo, flags):
    cpuinfo.write_text(flags)
    q, k, v, _ = sample(length=256, dtype=torch.float32)
    assert not is_blocked(fused_attention(q, k, v))
    config = build_llama_config(num_layers=1, hidden_size=32, num_heads=4, intermediate_size=8, context_length=256)
    assert LlamaFamily(config).count_attention_probabilities(2, "float32", recompute=False) == 0


def compute_batched_gradient(model, tokens):
    losses = model(tokens).square().mean((1, 2))
    return torch.autograd.grad(losses, model.embedding.weight, torch.eye(len(tokens)), is_grads_batched=True)[0]


def ablate_head_in_place(model, tokens):
    def ablate(module, inputs):
        inputs[0][..., :4] = 0

    model.layers[0].attention.wo.register_forward_pre_hook(ablate)
    return torch.autograd.grad(model(tokens).square().mean(), model.embedding.weight)[0]


def checkpoint_all_but_matmuls(model, tokens):
    contexts = partial(create_selective_checkpoint_contexts, [torch.ops.aten.mm.default, torch.ops.aten.bmm.default])
    logits = checkpoint(model, tokens, use_reentrant=False, context_fn=contexts)
    return torch.autograd.grad(logits.square().mean(), model.embedding.weight)[0]


def recompute_with_a_default_device(model, tokens):
    model.recompute = True
    with torch.device("cpu"):
        return torch.autograd.grad(model.loss_sum(tokens, tokens) / tokens.numel(), model.embedding.weight)[0]


@pytest.mark.parametrize(
    "habit",
    [compute_batched_gradient, ablate_head_in_place, checkpoint_all_but_matmuls, recompute_with_a_default_device],
)
def test_torch_features_give_the_gradients_of_the_reference(any_size, monkeypatch, habit):
    monkeypatch.setattr(matmul, "_has_generic_mkl", lambda: True)
    for name, value in {"MIN_ONEDNN_ROWS": 1, "MIN_AVX2_ROWS": 1, "AVX2_FEATURES": range(100)}.items():
        monkeypatch.setattr(matmul, name, value)
    config = build_llama_config(
        vocab_size=9, num_layers=1, hidden_size=8, num_heads=2, intermediate_size=8, init_std=0.5
    )
    tokens = torch.arange(80).view(2, 40) % 9
    actual, expected = (habit(build_model(config, seed=0, attention=name), tokens) for name in ("auto", "reference"))
    assert (actual - expected).norm() < 1e-5 * expected.norm()
