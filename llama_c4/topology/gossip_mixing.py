"""Mixing applied to an arena, in place: x ← γ W x + (1 - γ) x, and how far the workers are apart.

Every form moves x_i towards a target by a share, x ← x + share · (target - x); a target is a mean of workers, or one of
them plus weighted differences. So workers that agree stay as they are (up to the rounding of a mean over all), and
weights that sum to 1 only up to rounding cannot shrink or inflate the parameters over many thousand updates. The work
goes over slices of columns, so temporary memory is bounded.

Letters: N workers, D columns.
"""

from __future__ import annotations

from functools import lru_cache

import torch
from torch import Tensor

from llama_c4.topology.rounds import Dense, Mean, Neighbours, NoMixing, Peers, Round

# CPU: 4 MiB of float32, so what is gathered is still in the cache when it is used. CUDA: 64 MiB, which takes far longer
# than the launch of a kernel (tens of microseconds against a few) and is little memory.
SLICE_ELEMENTS = {"cpu": 2**20, "cuda": 2**24}
"""Device type → elements of an arena that are worked on at a time."""


@torch.no_grad()
def mix_(arena: Tensor, round: Round, gamma: float | Tensor) -> None:
    """Mix the workers in place, x ← γ W x + (1 - γ) x; no host sync.

    Args:
        arena: [N, D]; its memory stays where it is.
        round: W, in its fast form.
        gamma: γ within [0, 1], or a scalar tensor on the arena's device.
    """
    if isinstance(round, NoMixing) or (not isinstance(gamma, Tensor) and gamma == 0):
        return
    if isinstance(gamma, Tensor):
        gamma = gamma.to(arena.dtype)  # as lerp_ wants it
    for part in _slices(arena):
        if isinstance(round, Mean):
            _move_(part, part.mean(dim=0), gamma)  # the same bits for all
        elif isinstance(round, Neighbours):
            _move_(part, _mean_of_peers(part, round), gamma * (1 - round.self_weight))
        else:
            _move_(part, _product(part, round), gamma)


@torch.no_grad()
def consensus_distance(arena: Tensor, columns: slice | None = None) -> Tensor:
    """Root mean square distance of the workers to their mean.

    sqrt(1/N · Σ_i |x_i - mean(x)|²), as in Kong et al. 2021, Consensus control for decentralized deep learning (ICML).
    Slices are widened to float64: the distance may be far below the rounding of the parameters' norm, and is exactly
    zero where all workers are equal.

    Args:
        arena: [N, D].
        columns: Those of one tensor; None takes all. Padding does not count, as it is zero for all.
    Returns:
        Scalar float64 on the arena's device; no host sync.
    """
    squares = torch.zeros((), dtype=torch.float64, device=arena.device)
    for part in _slices(arena if columns is None else arena[:, columns]):
        apart = part.to(torch.float64, copy=True)
        apart.sub_(apart.mean(dim=0))
        squares += torch.linalg.vector_norm(apart).square()
    return (squares / arena.shape[0]).sqrt()


def _slices(arena: Tensor) -> tuple[Tensor, ...]:
    """Views of consecutive columns, [N, columns] each."""
    return arena.split(max(1, SLICE_ELEMENTS[arena.device.type] // arena.shape[0]), dim=1)


def _move_(part: Tensor, target: Tensor, share: float | Tensor) -> None:
    if not isinstance(share, Tensor) and share == 1:
        part.copy_(target)
    else:
        part.lerp_(target, share)


def _mean_of_peers(part: Tensor, round: Neighbours) -> Tensor:
    """Σ_k weight_k x_{peers_k} / Σ_k weight_k, [N, columns], as a running mean: of equal values it is that value."""
    (total, peers), *others = round.incoming
    mean = part.index_select(0, _index(peers, part.device))
    for weight, peers in others:
        total += weight
        mean.lerp_(part.index_select(0, _index(peers, part.device)), weight / total)
    return mean


def _product(part: Tensor, round: Dense) -> Tensor:
    """W x as x_0 + W (x - x_0): rounding in W, and in the product, acts on differences of workers alone."""
    origin = part[0]
    return torch.matmul(_weights(round, part.device, part.dtype), part - origin).add_(origin)


# Kept on the device, so that an update copies nothing to it.
@lru_cache(maxsize=64)
def _index(peers: Peers, device: torch.device) -> Tensor:
    return _on(device, torch.tensor(peers))


@lru_cache(maxsize=64)
def _weights(round: Dense, device: torch.device, dtype: torch.dtype) -> Tensor:
    return _on(device, torch.from_numpy(round.weights).to(dtype))


def _on(device: torch.device, values: Tensor) -> Tensor:
    """A copy for which the host does not wait, as it would where its memory can be paged."""
    return values if device.type == "cpu" else values.pin_memory().to(device, non_blocking=True)
