"""Approximate orthogonalization: iterations that move all singular values to about 1 and keep the singular vectors.

Each step applies an odd polynomial, σ ← a σ + b σ³ + c σ⁵, using only matmuls:

    x ← a x + (b A + c A²) x,   A = x xᵀ

The matrix is first divided by its Frobenius norm, which bounds its singular values.

| iteration, steps | input σ ≥ | output range | slope at 0 | source |
|---|---|---|---|---|
| Newton-Schulz, 5 | 3e-3 | [0.682, 1.202] | 485 | Jordan et al. 2024, Muon |
| Polar Express, 5 | 3e-3 | [0.859, 1.141] | 989 | Amsel et al. 2025 (arXiv 2505.16932), as in modded-nanogpt |
| ANVIL, 6 | 3e-3 | [0.99507, 1.00040] | 643 | Speed record no. 360 of github.com/KellerJordan/modded-nanogpt |

Shapes: a stack has k matrices, each with a shorter side s and a longer side l.
"""

from collections.abc import Callable, Sequence
from functools import reduce

import torch
import torch.distributed as dist
from torch import Tensor

from llama_c4.runtime.distributed.ranks import Ranks

Coefficients = tuple[float, float, float]
"""The coefficients (a, b, c) of one step."""

NEWTON_SCHULZ: Coefficients = (3.4445, -4.7750, 2.0315)
POLAR_EXPRESS: tuple[Coefficients, ...] = (
    (8.156554524902461, -22.48329292557795, 15.878769915207462),
    (4.042929935166739, -2.808917465908714, 0.5000178451051316),
    (3.8916678022926607, -2.772484153217685, 0.5060648178503393),
    (3.285753657755655, -2.3681294933425376, 0.46449024233003106),
    (2.3465413258596377, -1.7097828382687081, 0.42323551169305323),
)
ANVIL_COEFFICIENTS: tuple[Coefficients, ...] = (
    (3.923798038567, -6.095026865488, 3.905234618423),
    (3.278126713798, -3.328923386476, 0.989127286973),
    (3.505298394150, -5.137358782410, 1.968325560615),
    (2.815058591845, -3.685181239622, 1.417196497642),
    (2.245503932403, -2.443826979899, 0.963091710461),
    (2.256537145403, -2.166840097229, 0.929501253245),
)


def transpose_if_tall(x: Tensor, like: Tensor) -> Tensor:
    """Transpose x if `like` is tall or square. Applying it twice restores x.

    Args:
        x: A matrix, its update direction, or one value per row or column.
        like: The matrix whose shape determines whether x is transposed.
    """
    return x.mT if like.shape[-2] >= like.shape[-1] else x


def frobenius_norm(x: Tensor) -> Tensor:
    """Compute the Frobenius norm of each matrix: [k, s, l] → [k, 1, 1]."""
    return torch.linalg.vector_norm(x, dim=(-2, -1), keepdim=True)


def normalize_frobenius(x: Tensor, *, margin: float, eps: float) -> Tensor:
    """Compute x / (margin · ‖x‖_F + eps) for each matrix of [k, s, l]."""
    return x / (margin * frobenius_norm(x) + eps)


def orthogonalize(x: Tensor, steps: Sequence[Coefficients], *, dtype: torch.dtype) -> Tensor:
    """Apply the polynomial steps to each matrix of x.

    All k matrices share batched matmuls, which saves kernel launches and lets small matrices use all CPU cores.

    Args:
        x: Wide or square matrices [k, s, l] with singular values of at most 1.
        dtype: Matmul dtype. The result has the dtype of x.
    """
    y = x.to(dtype)
    for a, b, c in steps:
        gram = y @ y.mT  # [k, s, s]
        polynomial = torch.baddbmm(gram, gram, gram, beta=b, alpha=c)  # b A + c A²
        y = torch.baddbmm(y, polynomial, y, beta=a)  # a y + (b A + c A²) y
        del polynomial  # lowers the peak memory of the next step
    return y.to(x.dtype)


def count_step_flops(short: int, long: int) -> int:
    """Count the matmul FLOPs of one step on one matrix: 4s²l + 2s³."""
    return 4 * short**2 * long + 2 * short**3


def assign_matrices(shapes: Sequence[Sequence[int]], num_ranks: int) -> list[list[int]]:
    """Count the matrices that each rank takes from each stack, so that all ranks have about the same work.

    In order of decreasing cost, each matrix goes to the rank with the least work so far. The work of two ranks then
    differs by at most the cost of one matrix.

    Args:
        shapes: (k, s, l) of each stack.

    Returns:
        The counts, [stacks, ranks].
    """
    costs = [count_step_flops(short, long) for _, short, long in shapes]
    costliest_first = sorted(range(len(shapes)), key=lambda index: costs[index], reverse=True)

    counts = [[0] * num_ranks for _ in shapes]
    work = [0] * num_ranks
    for index in costliest_first:
        num_matrices = shapes[index][0]
        for _ in range(num_matrices):
            rank = work.index(min(work))
            counts[index][rank] += 1
            work[rank] += costs[index]
    return counts


def orthogonalize_sharded_(stacks: Sequence[Tensor], orthogonalize: Callable[[Tensor], Tensor], ranks: Ranks) -> None:
    """Replace each stack [k, s, l] by its orthogonalization, in place. All ranks must call this with equal stacks.

    Data-parallel ranks hold the same gradients and momenta, and therefore the same stacks. Each rank orthogonalizes its
    share of the matrices, and one all-gather gives every rank all results. The optimizer state is not sharded.
    """
    counts = assign_matrices([stack.shape for stack in stacks], ranks.size)
    split_stacks = [stack.split(sizes) for stack, sizes in zip(stacks, counts, strict=True)]  # [stack][rank]
    shares = list(zip(*split_stacks, strict=True))  # [rank][stack], views of the stacks

    def split_message(message: Tensor, share: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
        """Pair a rank's matrices from each stack with the view of the flat message that carries them."""
        sizes = [matrices.numel() for matrices in share]
        parts = zip(share, message[: sum(sizes)].split(sizes), strict=True)
        return [(matrices, part.view(matrices.shape)) for matrices, part in parts if len(matrices)]

    # An all-gather needs messages of equal length, so the shorter messages are padded.
    length = max(sum(matrices.numel() for matrices in share) for share in shares)
    dtype = reduce(torch.promote_types, (stack.dtype for stack in stacks))
    sent = stacks[0].new_zeros(length, dtype=dtype)
    received = stacks[0].new_empty((ranks.size, length), dtype=dtype)

    for matrices, part in split_message(sent, shares[ranks.rank]):
        part.copy_(orthogonalize(matrices))
    dist.all_gather(list(received), sent)
    for message, share in zip(received, shares, strict=True):
        for matrices, part in split_message(message, share):
            matrices.copy_(part)
