"""Causal self-attention: fused kernels, a reference implementation, and masks for documents and sliding windows.

All implementations compute softmax(q kᵀ / sqrt(K) + mask) v per head. The fused implementation is torch's
scaled_dot_product_attention (SDPA), with a kernel that torch chooses or that the user selects, or `BlockedAttention`
for training on some CPUs. The reference implementation uses basic tensor operations and can be differentiated any
number of times. The fused kernels have neither second derivatives nor full support for `torch.func`, and switch to the
reference for those.

Document boundaries are derived from the end-of-document token, so callers of the model never pass masks. Position i
attends to position j if

    max(begin(i), i - 128 w) <= j <= i,

where begin(i) is the first position of i's segment, and w is the layer's window in units of 128 positions. A segment is
a document, but documents longer than `model.segment_cap` tokens are cut into several segments. A window covers the
query and the 128 w positions before it, as in the kernels of the NanoGPT speedrun (modded-nanogpt). RoPE positions are
not reset at document boundaries. Scores depend only on relative positions, so a document gives the same outputs as in
isolation.

Notation: B batch size, T sequence length, H query heads, G key and value heads, K head size.
"""

import math
from typing import Any, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.attention.flex_attention import BlockMask

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import LlamaConfig
from llama_c4.model.ops.flex_attention import build_block_mask, run_flex_attention
from llama_c4.model.ops.higher_order import recompute_gradients
from llama_c4.model.ops.linear import emulates_bfloat16, get_matmul_dtype, is_intercepted, is_transformed
from llama_c4.model.ops.tiling import BLOCK_SIZE, MAX_BLOCKED_SCORES, MIN_BLOCKED_LENGTH, MIN_BLOCKED_SCORES
from llama_c4.runtime.compilation import compile_static
from llama_c4.runtime.hardware.cpu_info import prefers_blocked_attention
from llama_c4.runtime.hardware.matmul import select_matmul_library

Mask = Tensor | BlockMask | None
"""An attention mask; None means plain causal attention."""

WINDOW_UNIT = 128
"""Positions per unit of `model.window_blocks`."""


class CausalAttention(Protocol):
    """An attention implementation."""

    def __call__(self, q: Tensor, k: Tensor, v: Tensor, mask: Any = None, /) -> Tensor:
        """Compute attention. Queries and the output are [..., H, T, K], and keys and values are [..., G, T, K].

        G divides H, and query head h reads key and value head h // (H/G): grouped-query attention (GQA) if G < H.

        `mask` is True where a query may attend to a key, bool [..., 1, T, T] or [T, T]. It must be causal and include
        the diagonal; None means plain causal attention. With a mask there may be Q < T queries, and the mask then has Q
        rows. Only the flex implementation also accepts a BlockMask.
        """


BACKENDS = {
    "flash": SDPBackend.FLASH_ATTENTION,
    "cudnn": SDPBackend.CUDNN_ATTENTION,
    "efficient": SDPBackend.EFFICIENT_ATTENTION,
    "math": SDPBackend.MATH,
}
"""SDPA kernels that `runtime.attention` can select explicitly."""
BACKENDS_WITHOUT_CUDNN = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]
"""SDPA kernels for masks and for inputs whose shape keeps changing, as in task scoring and generation.

With a mask, cuDNN's query gradients are NaN for some sequence lengths. It also builds a plan for every new shape.
"""


def build_attention(
    name: str, *, device: torch.device, dtype: torch.dtype, head_size: int, masked: bool = False
) -> CausalAttention:
    """Return the attention implementation named by `runtime.attention`.

    An explicitly selected SDPA kernel is used only for inputs of `dtype` with as many queries as keys, as in training.
    For other inputs, torch chooses the kernel. Such inputs come from measurements in full precision, which CUDA's
    bfloat16 kernels do not support, and from generation, which has fewer queries than keys.

    Args:
        name: auto, reference, flex, or a key of `BACKENDS`.
        dtype: Matmul dtype during training.
        head_size: Used only to test an explicitly selected kernel.
        masked: True if attention will be called with a mask, which some kernels do not support.

    Raises:
        ConfigError: The selected kernel fails a forward and backward pass on a small input.
    """
    if name == "reference":
        return reference_attention
    if name == "auto":
        return fused_attention
    if name == "flex":
        compiled = compile_static(_causal_flex_attention)
        _check_kernel(compiled, name, device=device, dtype=dtype, head_size=head_size, masked=masked)
        return flex_or_fused_attention
    backend = BACKENDS[name]

    def forced_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None, /) -> Tensor:
        if q.dtype != dtype or q.shape[-2] != k.shape[-2]:
            return fused_attention(q, k, v, mask)
        if backend == SDPBackend.EFFICIENT_ATTENTION:  # this kernel does not support GQA
            k, v = repeat_kv_heads(q, k, v)
        with sdpa_kernel(backend):
            return _batched_sdpa(q, k, v, mask)

    _check_kernel(forced_attention, name, device=device, dtype=dtype, head_size=head_size, masked=masked)
    return forced_attention


def is_builtin_attention(function: object) -> bool:
    """Check whether a function is one of the interchangeable implementations that `build_attention` returns."""
    return getattr(function, "__globals__", None) is globals()


def fused_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None, /) -> Tensor:
    """Run blocked attention where it is faster, and otherwise SDPA with the kernel that torch chooses."""
    if mask is not None:
        with sdpa_kernel(BACKENDS_WITHOUT_CUDNN):
            return _batched_sdpa(q, k, v, mask)
    if not _prefers_blocks(q, k, v):
        return _batched_sdpa(q, k, v, None)
    dtype = _get_kernel_dtype(q)
    # Copied here, so that backward saves only the copies, and not the fused projection that these are views of.
    batched = (x.to(dtype).contiguous().view(-1, *x.shape[-3:]) for x in (q, k, v))
    block_size = min(BLOCK_SIZE, q.shape[-2] // 2)
    output: Tensor = BlockedAttention.apply(*batched, block_size)
    return output.view(*q.shape[:-1], -1)


def _prefers_blocks(q: Tensor, k: Tensor, v: Tensor) -> bool:
    """Check for an ordinary, eager training pass, with a CPU and a shape for which `BlockedAttention` is faster."""
    if not q.is_cpu or torch.compiler.is_compiling() or not torch.is_grad_enabled() or is_intercepted(q, k, v):
        return False
    if not prefers_blocked_attention():
        return False
    if not (q.requires_grad or k.requires_grad or v.requires_grad):
        return False
    length = q.shape[-2]
    if q.shape[:-3] != k.shape[:-3] or length != k.shape[-2]:
        return False
    min_length = MIN_BLOCKED_LENGTH[_get_kernel_dtype(q).itemsize]
    num_scores = q.shape[:-1].numel() * length
    return length >= min_length and MIN_BLOCKED_SCORES <= num_scores <= MAX_BLOCKED_SCORES


def _get_kernel_dtype(q: Tensor) -> torch.dtype:
    return torch.float32 if emulates_bfloat16(q.device) else get_matmul_dtype(q.device, q.dtype)


def flex_or_fused_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | BlockMask | None = None, /) -> Tensor:
    """Run FlexAttention if given a BlockMask, which only compiled models create. Otherwise run `fused_attention`."""
    if isinstance(mask, BlockMask):
        return run_flex_attention(q, k, v, mask)
    return fused_attention(q, k, v, mask)


def _causal_flex_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None, /) -> Tensor:
    earliest_keys = torch.zeros(q.shape[-2], dtype=torch.int64, device=q.device)  # every query sees from position 0
    return run_flex_attention(q, k, v, build_block_mask(earliest_keys))


def _batched_sdpa(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None) -> Tensor:
    """Run SDPA after flattening all leading dimensions into its single batch dimension."""
    if q.dim() == 3:
        return _batched_sdpa(q.unsqueeze(0), k.unsqueeze(0), v.unsqueeze(0), mask).squeeze(0)
    leading = q.shape[:-3]
    if len(leading) > 1:
        if mask is not None and mask.dim() > 4:
            mask = mask.flatten(0, -4)
        output = _batched_sdpa(q.flatten(0, -4), k.flatten(0, -4), v.flatten(0, -4), mask)  # [B, H, T, K]
        return output.unflatten(0, leading)
    if emulates_bfloat16(q.device):  # the bfloat16 kernel is slow on this CPU, so run the float32 kernel
        with torch.autocast("cpu", enabled=False):
            return _sdpa(q.float(), k.float(), v.float(), mask)
    return _sdpa(q, k, v, mask)


def _sdpa(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None) -> Tensor:
    is_eager = not torch.compiler.is_compiling()
    if is_eager and is_transformed():
        return reference_attention(q, k, v, mask)
    # On GPU, only the half-precision kernels without a mask support GQA. For other inputs, torch would fall back to the
    # math kernel, which materializes the scores.
    if q.device.type != "cpu" and (mask is not None or q.dtype.itemsize > 2):
        k, v = repeat_kv_heads(q, k, v)
    is_grouped = k.shape[-3] != q.shape[-3]
    output = F.scaled_dot_product_attention(q, k, v, attn_mask=mask, is_causal=mask is None, enable_gqa=is_grouped)
    if is_eager and output.requires_grad:
        return _DifferentiableBackward.apply(output, q, k, v, mask)
    return output


class _DifferentiableBackward(torch.autograd.Function):
    """Identity on SDPA's output. Under `create_graph=True`, backward bypasses SDPA and uses `reference_attention`."""

    @staticmethod
    def forward(ctx: Any, output: Tensor, q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None) -> Tensor:
        ctx.save_for_backward(q, k, v)  # SDPA saves the same tensors
        ctx.mask = mask
        return output.detach()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        if not torch.is_grad_enabled():
            return grad, None, None, None, None

        def reference(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
            return reference_attention(q, k, v, ctx.mask)

        return None, *recompute_gradients(reference, ctx.saved_tensors, grad), None


class BlockedAttention(torch.autograd.Function):
    """Causal attention for training on a CPU, computed for Q queries at a time with batched matmuls.

    Maps q [B, H, T, K] and k, v [B, G, T, K] to [B, H, T, K], all in one dtype. torch's CPU kernel recomputes the
    probabilities in backward and gains nothing from bfloat16. This one saves them, and skips the keys after each block.
    For the queries q_b of a block that ends at position e, and the output gradient g_b:

        P = softmax(q_b k[:e]ᵀ / sqrt(K) + causal mask),   o_b = P v[:e]
        dS = P ⊙ (dP − rowsum(P ⊙ dP)), with dP = g_b v[:e]ᵀ
        dq_b = dS k[:e] / sqrt(K),   dk[:e] += dSᵀ q_b / sqrt(K),   dv[:e] += Pᵀ g_b

    With GQA, the R = H/G query heads that share a key head are stacked as rows of one matrix. In bfloat16, the scores
    are rounded before the softmax, as in the eager attention of transformers.
    """

    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor, block_size: int) -> Tensor:
        batch_size, num_heads, length, head_size = q.shape
        keys = k.flatten(0, 1)  # [B·G, T, K]
        values = v.flatten(0, 1)
        output = q.new_empty(batch_size, length, num_heads, v.shape[-1]).transpose(1, 2)  # the next matmul's layout
        future = q.new_full((block_size, block_size), -math.inf).triu_(1)
        blocks = []
        with torch.autocast("cpu", enabled=False), select_matmul_library(q):
            for start in range(0, length, block_size):
                end = min(start + block_size, length)
                queries = _stack_heads(q[:, :, start:end], len(keys)) * head_size**-0.5
                scores = torch.bmm(queries, keys[:, :end].mT)  # [B·G, R·Q, e]
                # Only the block's own keys can come after a query, so only their columns are masked.
                num_queries = end - start
                scores.view(-1, num_queries, end)[..., start:] += future[:num_queries, :num_queries]
                probabilities = torch.softmax(scores, -1, out=scores)
                blocks.append(probabilities)
                output_block = output[:, :, start:end]
                output_block.copy_(torch.bmm(probabilities, values[:, :end]).view_as(output_block))
        ctx.save_for_backward(q, k, v, *blocks)
        ctx.block_size = block_size
        return output.detach()  # autograd forbids in-place changes of a view that is returned here

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        q, k, v, *blocks = ctx.saved_tensors
        if torch.is_grad_enabled() or is_intercepted(grad):
            return *recompute_gradients(reference_attention, (q, k, v), grad), None

        keys = k.flatten(0, 1)  # [B·G, T, K]
        values = v.flatten(0, 1)
        scale = q.shape[-1] ** -0.5
        grad_q = torch.empty_like(q)
        grad_k = keys.new_zeros(keys.shape)
        grad_v = values.new_zeros(values.shape)
        with torch.autocast("cpu", enabled=False), select_matmul_library(q):
            for index, probabilities in enumerate(blocks):
                end = probabilities.shape[-1]
                rows = slice(index * ctx.block_size, end)
                queries = _stack_heads(q[:, :, rows], len(keys))  # [B·G, R·Q, K]
                grad_block = _stack_heads(grad[:, :, rows], len(keys))
                # The buffer [B·G, R·Q, e] holds first dP and then dS.
                grad_scores = torch.bmm(grad_block, values[:, :end].mT)
                torch.ops.aten._softmax_backward_data.out(
                    grad_scores, probabilities, -1, q.dtype, grad_input=grad_scores
                )
                grad_queries = grad_q[:, :, rows]
                torch.mul(torch.bmm(grad_scores, keys[:, :end]).view_as(grad_queries), scale, out=grad_queries)
                grad_k[:, :end].add_(torch.bmm(grad_scores.mT, queries), alpha=scale)
                grad_v[:, :end].add_(torch.bmm(probabilities.mT, grad_block))
        return grad_q, grad_k.view_as(k), grad_v.view_as(v), None


def _stack_heads(block: Tensor, num_groups: int) -> Tensor:
    """Reshape [B, H, Q, K] → [B·G, R·Q, K]."""
    return block.reshape(num_groups, -1, block.shape[-1])


def repeat_kv_heads(q: Tensor, k: Tensor, v: Tensor) -> tuple[Tensor, Tensor]:
    """Give each query head its own copy of its keys and values: [..., G, T, K] → [..., H, T, K]."""
    if q.dim() < 3 or k.shape[-3] == q.shape[-3]:
        return k, v
    repeats = q.shape[-3] // k.shape[-3]
    return k.repeat_interleave(repeats, dim=-3), v.repeat_interleave(repeats, dim=-3)


def reference_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None, /) -> Tensor:
    """Compute attention with basic operations, without autocast, in float32 (float64 for float64 inputs)."""
    with torch.autocast(q.device.type, enabled=False):
        compute_dtype = torch.float64 if q.dtype == torch.float64 else torch.float32
        q = q.to(compute_dtype)
        k, v = repeat_kv_heads(q, k.to(compute_dtype), v.to(compute_dtype))
        scores = q @ k.mT / math.sqrt(q.shape[-1])  # [..., H, T, T]
        if mask is None:
            mask = torch.ones(scores.shape[-2:], dtype=torch.bool, device=q.device).tril()
        return scores.masked_fill(~mask, -math.inf).softmax(dim=-1) @ v


def _check_kernel(
    attend: CausalAttention, name: str, *, device: torch.device, dtype: torch.dtype, head_size: int, masked: bool
) -> None:
    """Raise ConfigError if a forward and backward pass of `attend` fails on a small input."""
    if device.type == "meta":
        return
    length = 128
    q, k, v = (torch.zeros(1, 1, length, head_size, device=device, dtype=dtype, requires_grad=True) for _ in range(3))
    mask = torch.ones(length, length, dtype=torch.bool, device=device).tril() if masked else None
    try:
        with torch.enable_grad():  # the model may be built under no_grad
            attend(q, k, v, mask).sum().backward()
    except RuntimeError as error:
        reason = str(error).strip().splitlines()[0]
        precision = str(dtype).removeprefix("torch.")
        raise ConfigError(
            f"runtime.attention={name}: cannot run on {device.type} in {precision} with head size {head_size} "
            f"({reason}). Set runtime.attention=auto."
        ) from error


def is_plain_causal(config: LlamaConfig) -> bool:
    """Check whether the model uses neither document masking nor sliding windows, and so needs no mask."""
    return config.document_end is None and config.window_blocks is None


def build_layer_masks(
    tokens: Tensor, config: LlamaConfig, *, first_query: int = 0, use_block_mask: bool = False
) -> tuple[Mask, ...]:
    """Build the attention masks. Layer i uses `masks[i % len(masks)]`.

    Args:
        tokens: Input ids, [..., T].
        config: Provides the end-of-document token, the maximum segment length and the window sizes.
        first_query: Only the Q = T - first_query positions from this index on are queries. All positions are keys.
        use_block_mask: Return FlexAttention block masks. Requires `first_query` to be 0.

    Returns:
        Masks that are True where a query (row) attends to a key (column): [..., 1, Q, T], or [Q, T] without document
        masking. A mask is None for plain causal attention with Q = T.
    """
    if is_plain_causal(config) and not first_query and not use_block_mask:
        return (None,)

    first_sequence = tokens[(0,) * (tokens.dim() - 1)]  # [T]
    segment_starts = torch.zeros_like(first_sequence)
    if config.document_end is not None:
        is_document_start = find_document_starts(tokens, config.document_end)
        segment_starts = find_segment_starts(is_document_start, cap=config.segment_cap)  # [..., T]

    windows = config.window_blocks or (None,)
    masks: dict[int | None, Mask] = {}  # layers with the same window share a mask
    for window_units in dict.fromkeys(windows):
        window = None if window_units is None else WINDOW_UNIT * window_units
        earliest_keys = find_earliest_keys(segment_starts, window=window)
        if use_block_mask:
            masks[window_units] = build_block_mask(earliest_keys)
        else:
            masks[window_units] = _dense_mask(earliest_keys, first_query=first_query)
    return tuple(masks[window_units] for window_units in windows)


def find_earliest_keys(starts: Tensor, *, window: int | None) -> Tensor:
    """Return the index of the first key that each query attends to. A query attends to all keys from there to itself.

    Args:
        starts: For each position, the index at which its segment starts, [..., T].
        window: Number of earlier positions in the sliding window; None is unlimited.
    """
    if window is None:
        return starts
    return torch.maximum(starts, torch.arange(starts.shape[-1], device=starts.device) - window)


def _dense_mask(earliest_keys: Tensor, *, first_query: int) -> Tensor:
    key = torch.arange(earliest_keys.shape[-1], device=earliest_keys.device)
    query = key[first_query:].unsqueeze(-1)  # [Q, 1]
    earliest_key = earliest_keys[..., first_query:].unsqueeze(-1)  # [..., Q, 1]
    visible = (key <= query) & (key >= earliest_key)  # [..., Q, T]
    return visible if visible.dim() == 2 else visible.unsqueeze(-3)


def find_document_starts(tokens: Tensor, document_end: int) -> Tensor:
    """Mark the positions that directly follow an end-of-document token, bool [..., T]."""
    return F.pad(tokens[..., :-1] == document_end, (1, 0))


def find_segment_starts(is_start: Tensor, *, cap: int | None) -> Tensor:
    """Return, for each position, the index at which its segment starts, int64 [..., T].

    Args:
        is_start: True where a document starts, bool [..., T]. Position 0 is always a start.
        cap: Maximum segment length. Longer documents are split into segments of this length, counted from their start.
            None disables splitting.
    """
    position = torch.arange(is_start.shape[-1], device=is_start.device)
    start = torch.where(is_start, position, 0).cummax(dim=-1).values
    if cap is None:
        return start
    num_full_segments = (position - start) // cap
    return start + num_full_segments * cap
