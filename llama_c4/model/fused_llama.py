"""Llama's fast path: the function of `llama.Llama.hidden`, computed from the weights with fused operations.

Queries, keys and values come from one matmul, RoPE is one complex multiplication, and norms and SwiGLU use the kernels
of a `Backend`. Each block prepares its own weights, so its gradients are complete as soon as backward has passed it.
Blocks are not called as modules, so `FusedLlama.supports` must hold for every forward pass that uses this path.
`llama` imports this module, so its classes are referred to by name.

Notation: T sequence length, C hidden size, H query heads, G key and value heads, K head size. Weights and activations
may have a leading worker axis.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from llama_c4.model.double_backward.attention import double_backward_attention
from llama_c4.model.language_model import (
    calls_original_forward,
    has_hooks,
    is_original_function,
    is_plain_weight,
)
from llama_c4.model.ops.attention import Mask, is_builtin_attention
from llama_c4.model.ops.fused import (
    CPU_BACKEND,
    GPU_BACKEND,
    REFERENCE_BACKEND,
    Backend,
    apply_interleaved_rope,
    interleave_halves,
)
from llama_c4.model.ops.linear import linear
from llama_c4.model.worker_axis import WORKER_CLASSES
from llama_c4.runtime.torch_internals import SkipIfMissing

LLAMA_MODULE = "llama_c4.model.llama"
"""The module whose classes the fast path implements. Subclasses and the classes of a copy of that file differ."""
SUBMODULES: Mapping[str, Mapping[str, str]] = {
    "Llama": {"embedding": "Embedding", "layers": "ModuleList", "norm": "RMSNorm", "rotary": "RotaryTable"},
    "Block": {"attention_norm": "RMSNorm", "attention": "Attention", "ffn_norm": "RMSNorm", "ffn": "SwiGLU"},
    "Attention": dict.fromkeys(("wq", "wk", "wv", "wo"), "Linear"),
    "SwiGLU": dict.fromkeys(("w_gate", "w_up", "w_down"), "Linear"),
}
"""The structure that the fast path implements. A model with any other submodule runs its ordinary modules."""
OPTIONAL_SUBMODULES: Mapping[str, Mapping[str, str]] = {
    "Llama": {"lm_head": "Linear"},
    "Attention": dict.fromkeys(("q_norm", "k_norm"), "RMSNorm"),
}
"""Further submodules that the fast path implements, if a module has all of them."""
_OTHER_CLASSES: Mapping[type, str] = {
    **{cls: cls.__name__ for cls in (nn.Embedding, nn.Linear, nn.ModuleList)},
    **{cls: name for name, cls in WORKER_CLASSES.items()},
}


@dataclass(frozen=True)
class FusedLlama:
    """The `FastPath` of a Llama.

    Attributes:
        backend: The kernels. None chooses them by the device of each input.
    """

    backend: Backend | None = None

    @classmethod
    def for_attention(cls, attention: str) -> FusedLlama:
        """Build the fast path for a value of `runtime.attention`. Reference attention implies reference kernels."""
        return cls(REFERENCE_BACKEND if attention == "reference" else None)

    def supports(self, model: Any) -> bool:
        """Check that calling the model's modules would compute the same function, and would have no other effect."""
        with SkipIfMissing():
            return (
                not has_hooks(model)
                and is_original_function(getattr(model.hidden, "__func__", None), LLAMA_MODULE, "Llama.hidden")
                and model is model.hidden.__self__
                and is_original_function(sys.modules[LLAMA_MODULE].apply_rope, LLAMA_MODULE, "apply_rope")
                and _has_original_submodules(model, "Llama")
                and all(self.supports_attention(block.attention.attend) for block in model.layers)
            )
        return False

    def supports_attention(self, attend: object) -> bool:
        """Check for a built-in function. Others could notice that the features of q and k are in another order."""
        return is_builtin_attention(attend) or attend is double_backward_attention

    def get_backend(self, device: torch.device) -> Backend:
        """Return the kernels for inputs on `device`."""
        return self.backend or (CPU_BACKEND if device.type == "cpu" else GPU_BACKEND)

    def hidden(self, model: Any, tokens: Tensor) -> Tensor:
        """Compute the final hidden states after the last norm: [..., T] → [..., T, C]."""
        backend = self.get_backend(tokens.device)
        rope, masks = model.rotary(tokens.shape[-1]), model.build_masks(tokens)
        x = model.embedding(tokens)
        for i, block in enumerate(model.layers):
            # Read the weights now: `functional_call` may have swapped them back when checkpointing recomputes a block.
            apply = partial(apply_block, block, BlockWeights.read(block), backend)
            x = model.maybe_checkpoint(apply, x, rope, masks[i % len(masks)], is_pure=True)
        return backend.normalize_final(x, model.norm.weight, model.norm.eps)


def _has_original_submodules(module: nn.Module, owner: str) -> bool:
    children: dict[str, Any] = module._modules
    classes = SUBMODULES.get(owner, {})
    if len(children) > len(classes):
        classes = {**classes, **OPTIONAL_SUBMODULES.get(owner, {})}
    return children.keys() == classes.keys() and all(_is_original(children[name], classes[name]) for name in classes)


def _is_original(module: nn.Module, expected: str) -> bool:
    """Check a module and its submodules for their classes, their `forward` methods and their parameters."""
    cls = type(module)
    class_name = cls.__qualname__ if cls.__module__ == LLAMA_MODULE else _OTHER_CLASSES.get(cls)
    if class_name != expected:
        return False
    if cls is nn.ModuleList:
        return all(_is_original(block, "Block") for block in cast("nn.ModuleList", module))
    if not calls_original_forward(module, cls):
        return False
    return _has_original_submodules(module, expected) and all(
        p is None or (name == "weight" and is_plain_weight(p)) for name, p in module._parameters.items()
    )


class BlockWeights(NamedTuple):
    """The parameters of one block. `qk_scales` holds the scales of `q_norm` and `k_norm`, if the block has them."""

    attention_scale: Tensor
    wq: Tensor
    wk: Tensor
    wv: Tensor
    wo: Tensor
    ffn_scale: Tensor
    w_gate: Tensor
    w_up: Tensor
    w_down: Tensor
    qk_scales: tuple[Tensor, ...]

    @classmethod
    def read(cls, block: Any) -> BlockWeights:
        """Collect a block's parameters, without copying them."""
        attention, ffn = block.attention, block.ffn
        modules = (block.attention_norm, attention.wq, attention.wk, attention.wv, attention.wo)
        weights: list[Any] = [module.weight for module in (*modules, block.ffn_norm, ffn.w_gate, ffn.w_up, ffn.w_down)]
        weights.append(tuple(norm.weight for norm in _get_qk_norms(attention)))
        return cls(*weights)


def _get_qk_norms(attention: Any) -> list[Any]:
    return [norm for norm in (attention.q_norm, attention.k_norm) if norm is not None]


class KVCache:
    """KV cache of one block, for generation.

    Attributes:
        qkv_weight: The block's fused projection, which is prepared only for the first token.
    """

    def __init__(self, length: int) -> None:
        self._length, self._end = length, 0
        self._buffers: tuple[Tensor, Tensor] | None = None
        self.qkv_weight: Tensor | None = None

    def extend(self, k: Tensor, v: Tensor) -> tuple[Tensor, Tensor]:
        """Append keys and values [..., G, T, K], and return the keys and values of all positions so far."""
        if self._buffers is None:
            shape = (*k.shape[:-2], self._length, k.shape[-1])
            self._buffers = k.new_empty(shape), v.new_empty(shape)
        start, self._end = self._end, self._end + k.shape[-2]
        for buffer, values in zip(self._buffers, (k, v), strict=True):
            buffer[..., start : self._end, :] = values
        return self._buffers[0][..., : self._end, :], self._buffers[1][..., : self._end, :]


def apply_block(
    block: Any,
    weights: BlockWeights,
    backend: Backend,
    x: Tensor,
    rope: Tensor,
    mask: Mask,
    cache: KVCache | None = None,
) -> Tensor:
    """Compute `Block.forward` for x [..., T, C].

    Args:
        cache: KV cache of the preceding positions. It is extended with these positions.
    """
    attention = block.attention
    qkv_weight = None if cache is None else cache.qkv_weight
    if qkv_weight is None:
        wq, wk = (interleave_halves(weight, attention.head_size) for weight in (weights.wq, weights.wk))
        qkv_weight = backend.fold(torch.cat((wq, wk, weights.wv), dim=-2), weights.attention_scale)
    # On CPU, one matmul is about 20% faster than three.
    qkv = linear(backend.normalize(x, weights.attention_scale, block.attention_norm.eps), qkv_weight)
    q, k, v = _split_heads(qkv, rope, attention, weights, backend)
    del qkv
    if cache is not None:
        cache.qkv_weight = qkv_weight
        k, v = cache.extend(k, v)
    x = x + linear(attention.attend(q, k, v, mask).transpose(-3, -2).flatten(-2), weights.wo)
    del q, k, v  # lowers the peak memory of evaluation
    w_gate, w_up = (backend.fold(weight, weights.ffn_scale) for weight in (weights.w_gate, weights.w_up))
    gated = backend.gate(backend.normalize(x, weights.ffn_scale, block.ffn_norm.eps), w_gate, w_up)
    return x + linear(gated, weights.w_down)


def _split_heads(
    qkv: Tensor, rope: Tensor, attention: Any, weights: BlockWeights, backend: Backend
) -> tuple[Tensor, ...]:
    """Split the fused projection [..., T, (H + 2G)·K] into queries, keys and values, and apply QK-norm and RoPE.

    Returns:
        Queries [..., H, T, K], keys [..., G, T, K] and values [..., G, T, K].
    """
    head_size = attention.head_size
    num_heads, num_kv_heads = weights.wq.shape[-2] // head_size, weights.wk.shape[-2] // head_size
    qkv = qkv.unflatten(-1, (-1, head_size))  # [..., T, H + 2G, K]
    if torch.compiler.is_compiling() or weights.qk_scales:
        q, k, v = qkv.split((num_heads, num_kv_heads, num_kv_heads), dim=-2)
        q, k = q.to(rope.dtype), k.to(rope.dtype)
        if weights.qk_scales:
            # The features of q and k are interleaved, so the scales must be too.
            scales = (interleave_halves(scale.unsqueeze(-1), head_size).squeeze(-1) for scale in weights.qk_scales)
            q, k = (
                backend.normalize_final(heads, scale, norm.eps)
                for heads, scale, norm in zip((q, k), scales, _get_qk_norms(attention), strict=True)
            )
        q, k = (apply_interleaved_rope(heads, rope).to(v.dtype) for heads in (q, k))
        if torch.compiler.is_compiling():
            v = v.clone()  # a view would keep all of qkv alive for backward
    else:  # one kernel rotates queries and keys
        qk, v = qkv.split((num_heads + num_kv_heads, num_kv_heads), dim=-2)
        q, k = apply_interleaved_rope(qk.to(rope.dtype), rope).to(v.dtype).split((num_heads, num_kv_heads), dim=-2)
    return tuple(heads.transpose(-3, -2) for heads in (q, k, v))
