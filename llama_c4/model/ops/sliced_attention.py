"""Sliding-window attention with document masking, for sequences that are too long for a dense T × T mask.

The sequence is split into slices of the window length. The queries of a slice attend to the keys of the same slice and
of the previous slice, which together cover the window. The masks therefore have 2 T w entries instead of T². Any
attention implementation can be used per slice, and the result is twice differentiable if that implementation is.

Notation: T sequence length, w window size, S slices of Q positions, H heads, K head size.
"""

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.ops.attention import CausalAttention

MIN_SLICE_LENGTH = 128
"""Shorter slices would give matmuls that are too small to be efficient."""


def build_sliced_masks(earliest: Tensor, *, window: int) -> Tensor:
    """Build the per-slice masks in which position i attends to the keys from `earliest[i]` to i.

    Args:
        earliest: Index of each query's first visible key, [..., T]; see `find_earliest_keys`.
        window: Window size w.

    Returns:
        bool [..., S, 1, Q, 2Q], with columns for the previous and the current slice. For short sequences, a single
        dense mask [..., 1, 1, T, T].
    """
    length = earliest.shape[-1]
    slice_length = max(window, MIN_SLICE_LENGTH)
    if length <= 2 * slice_length:
        slice_length = length
        lookback = 0
    else:
        lookback = slice_length

    padding = -length % slice_length
    earliest = F.pad(earliest, (0, padding)).unflatten(-1, (-1, slice_length))  # [..., S, Q]
    num_slices = earliest.shape[-2]

    # The positions of each slice's queries and keys in the whole sequence.
    start = torch.arange(num_slices, device=earliest.device).mul_(slice_length).view(-1, 1, 1)  # [S, 1, 1]
    query = start + torch.arange(slice_length, device=earliest.device).view(-1, 1)  # [S, Q, 1]
    key = start + torch.arange(-lookback, slice_length, device=earliest.device)  # [S, 1, Q or 2Q]
    is_visible = (key <= query) & (key >= earliest.unsqueeze(-1))
    return is_visible.unsqueeze(-3)  # all heads share the mask


def sliced_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor, *, attend: CausalAttention) -> Tensor:
    """Compute sliding-window attention slice by slice.

    Args:
        q: Queries, [..., T, H, K].
        k: Keys, [..., T, H, K].
        v: Values, [..., T, H, K_v].
        mask: Result of `build_sliced_masks`.
        attend: Attention implementation to apply to the slices.

    Returns:
        [..., T, H, K_v].
    """
    length = q.shape[-3]
    slice_length, num_keys = mask.shape[-2:]
    q = _split_into_slices(q, slice_length)  # [..., S, H, Q, K]
    k = _split_into_slices(k, slice_length)
    v = _split_into_slices(v, slice_length)
    if num_keys > slice_length:
        k = torch.cat((_previous_slices(k), k), dim=-2)  # [..., S, H, 2Q, K]
        v = torch.cat((_previous_slices(v), v), dim=-2)

    output = attend(q, k, v, mask)  # [..., S, H, Q, K_v]
    output = output.transpose(-3, -2).flatten(-4, -3)  # [..., S·Q, H, K_v]
    return output[..., :length, :, :]


def _split_into_slices(x: Tensor, size: int) -> Tensor:
    """Reshape [..., T, H, K] → [..., S, H, Q, K], zero-padding the end. No real query attends to the padding."""
    padding = -x.shape[-3] % size
    padded = F.pad(x, (0, 0, 0, 0, 0, padding))  # (before, after) for K, H and T
    return padded.unflatten(-3, (-1, size)).transpose(-3, -2)


def _previous_slices(slices: Tensor) -> Tensor:
    """Return each slice's predecessor, with zeros for the first slice."""
    return F.pad(slices[..., :-1, :, :, :], (0, 0, 0, 0, 0, 0, 1, 0))  # (before, after) for K, Q, H and S
