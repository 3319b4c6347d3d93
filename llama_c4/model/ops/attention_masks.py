"""Which positions a query sees: its own and earlier ones, inside its document, inside a window.

A document ends with its end token, so segments follow from the tokens alone and every caller of the model has them
right without knowing. Position i sees j with

    max(begin(i), i - 128 w) <= j <= i,

where begin(i) is the first position of the segment of i, and w the window of the layer in units of 128: itself and the
128 w positions before it, as the kernels of the speedrun records count. Rotary angles are those of the whole sequence;
inner products depend on distances alone, so a document computes what it would compute by itself.

Letters: B micro-batch, T tokens, H heads.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention.flex_attention import BlockMask

from llama_c4.config.schema import LlamaConfig
from llama_c4.model.ops.flex_attention import block_mask

Mask = Tensor | BlockMask | None
"""What a form of attention takes for what is visible; None is the whole past."""

WINDOW_UNIT = 128
"""Positions of one unit of a window."""


def sees_whole_past(config: LlamaConfig) -> bool:
    """Whether every position sees all positions before it, so that no mask is needed."""
    return config.document_end is None and config.window_blocks is None


def visible_masks(tokens: Tensor, config: LlamaConfig, *, first: int = 0, in_blocks: bool = False) -> tuple[Mask, ...]:
    """The masks of the layers: layer i has entry i modulo their number.

    Args:
        tokens: [..., T].
        config: Says where segments end and how far the windows reach.
        first: Position of the first query; the Q = T - first positions from there on are queries, all are keys.
        in_blocks: Block masks are wanted, and all positions are queries.
    Returns:
        True where a query (row) sees a key (column), [..., 1, Q, T], or [Q, T] where no document matters; None where
        all positions are queries and see the whole past.
    """
    if sees_whole_past(config) and not first and not in_blocks:
        return (None,)
    begins = torch.zeros_like(tokens[(0,) * (tokens.dim() - 1)])
    if config.document_end is not None:
        begins = segment_begins(follows(tokens, config.document_end), cap=config.segment_cap)
    windows = config.window_blocks or (None,)
    masks = {}
    for blocks in dict.fromkeys(windows):
        earliest = earliest_visible(begins, window=None if blocks is None else WINDOW_UNIT * blocks)
        masks[blocks] = block_mask(earliest) if in_blocks else _dense_mask(earliest, first=first)
    return tuple(masks[blocks] for blocks in windows)


def earliest_visible(begins: Tensor, *, window: int | None) -> Tensor:
    """The first key that each position sees, from which all masks follow; it sees the others up to itself.

    Args:
        begins: First position of the segment that each position lies in, [..., T].
        window: Positions that it sees before itself; None is all.
    """
    if window is None:
        return begins
    return torch.maximum(begins, torch.arange(begins.shape[-1], device=begins.device) - window)


def _dense_mask(earliest: Tensor, *, first: int) -> Tensor:
    key = torch.arange(earliest.shape[-1], device=earliest.device)
    visible = (key <= key[first:].unsqueeze(-1)) & (key >= earliest[..., first:].unsqueeze(-1))
    return visible if visible.dim() == 2 else visible.unsqueeze(-3)


def follows(tokens: Tensor, document_end: int) -> Tensor:
    """Which positions stand behind the last token of a document, bool [..., T]."""
    return F.pad(tokens[..., :-1] == document_end, (1, 0))


def segment_begins(is_begin: Tensor, *, cap: int | None) -> Tensor:
    """First position of the segment that every position lies in.

    Args:
        is_begin: Where documents begin, bool [..., T]; one begins at position 0 in any case.
        cap: Longest segment; a longer document is cut into pieces of this length, from its begin. None cuts nothing.
    Returns:
        int64 [..., T].
    """
    position = torch.arange(is_begin.shape[-1], device=is_begin.device)
    begin = torch.where(is_begin, position, 0).cummax(dim=-1).values
    return begin if cap is None else begin + (position - begin) // cap * cap
