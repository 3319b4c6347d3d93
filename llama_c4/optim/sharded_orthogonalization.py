"""Split the orthogonalization of a Muon-style step across data-parallel ranks.

Every rank holds the same gradients and momenta, and therefore the same stacks of matrices. Each rank orthogonalizes
its share of the matrices, and one all-gather gives every rank all results. The optimizer state is not sharded.

Notation: a stack has k matrices, each with a shorter side s and a longer side l. R = number of ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import reduce

import torch
import torch.distributed as dist
from torch import Tensor

from llama_c4.runtime.distributed.ranks import Ranks


def assign_matrices(shapes: Sequence[Sequence[int]], num_ranks: int) -> list[list[int]]:
    """Count the matrices that each rank takes from each stack, so that all ranks have about the same work.

    One iteration costs 4s²l + 2s³ FLOPs per matrix. In order of decreasing cost, each matrix goes to the rank with the
    least work so far. The work of two ranks then differs by at most the cost of one matrix.

    Args:
        shapes: (k, s, l) of each stack.

    Returns:
        The counts, [stacks, R].
    """
    costs = [4 * short**2 * long + 2 * short**3 for _, short, long in shapes]
    counts, work = [[0] * num_ranks for _ in shapes], [0] * num_ranks
    for index in sorted(range(len(shapes)), key=costs.__getitem__, reverse=True):
        for _ in range(shapes[index][0]):
            rank = work.index(min(work))
            counts[index][rank] += 1
            work[rank] += costs[index]
    return counts


def orthogonalize_sharded_(stacks: Sequence[Tensor], orthogonalize: Callable[[Tensor], Tensor], ranks: Ranks) -> None:
    """Replace each stack [k, s, l] by its orthogonalization, in place. All ranks must call this with equal stacks."""
    counts = assign_matrices([stack.shape for stack in stacks], ranks.size)
    shares = list(zip(*(stack.split(sizes) for stack, sizes in zip(stacks, counts, strict=True)), strict=True))

    def split_message(message: Tensor, share: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
        sizes = [matrices.numel() for matrices in share]
        parts = zip(share, message[: sum(sizes)].split(sizes), strict=True)
        return [(matrices, part.view(matrices.shape)) for matrices, part in parts if len(matrices)]

    # An all-gather needs messages of equal length, so the shorter messages are padded.
    length = max(sum(matrices.numel() for matrices in share) for share in shares)
    dtype = reduce(torch.promote_types, (stack.dtype for stack in stacks))
    sent, received = stacks[0].new_zeros(length, dtype=dtype), stacks[0].new_empty((ranks.size, length), dtype=dtype)
    for matrices, part in split_message(sent, shares[ranks.rank]):
        part.copy_(orthogonalize(matrices))
    dist.all_gather(list(received), sent)
    for message, share in zip(received, shares, strict=True):
        for matrices, part in split_message(message, share):
            matrices.copy_(part)
