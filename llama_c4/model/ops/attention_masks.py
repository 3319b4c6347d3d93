"""Attention masks: causal, document masking and sliding windows.

Document boundaries are derived from the end-of-document token, so callers of the model never pass masks. Position i
attends to position j if

    max(begin(i), i - 128 w) <= j <= i,

where begin(i) is the first position of i's segment, and w is the layer's window in units of 128 positions. A segment is
a document, but documents longer than `model.segment_cap` tokens are cut into several segments. A window covers the
query and the 128 w positions before it, as in the kernels of the NanoGPT speedrun (modded-nanogpt). RoPE positions are
not reset at document boundaries. Scores depend only on relative positions, so a document gives the same outputs as in
isolation.

Notation: T sequence length.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention.flex_attention import BlockMask

from llama_c4.config.schema import LlamaConfig
from llama_c4.model.ops.flex_attention import build_block_mask

Mask = Tensor | BlockMask | None
"""An attention mask; None means plain causal attention."""

WINDOW_UNIT = 128
"""Positions per unit of `model.window_blocks`."""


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
    segment_starts = torch.zeros_like(tokens[(0,) * (tokens.dim() - 1)])
    if config.document_end is not None:
        segment_starts = find_segment_starts(find_document_starts(tokens, config.document_end), cap=config.segment_cap)
    windows = config.window_blocks or (None,)
    masks = {}
    for window_units in dict.fromkeys(windows):
        earliest_keys = find_earliest_keys(
            segment_starts, window=None if window_units is None else WINDOW_UNIT * window_units
        )
        masks[window_units] = (
            build_block_mask(earliest_keys) if use_block_mask else _dense_mask(earliest_keys, first_query=first_query)
        )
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
    visible = (key <= key[first_query:].unsqueeze(-1)) & (key >= earliest_keys[..., first_query:].unsqueeze(-1))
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
    return start if cap is None else start + (position - start) // cap * cap
