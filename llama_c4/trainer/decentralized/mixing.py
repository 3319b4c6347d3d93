"""In-place gossip averaging, x ← γ W x + (1 - γ) x, with its outer optimizer, traffic and consensus distance.

x is the arena: the flat parameter buffer [N, D], with one row for each of the N workers. W is the mixing matrix, and γ
in [0, 1] the mixing strength.

Every implementation interpolates towards a target, x ← x + weight · (target - x). The target is a mean of
workers, or one worker plus weighted differences. Identical workers therefore stay unchanged (up to the rounding of a
global mean), and rounding errors in the row sums of W cannot shrink or inflate the parameters over thousands of
updates. Columns are processed in slices to bound temporary memory.
"""

from collections.abc import Callable
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from llama_c4.config.schema import OuterConfig
from llama_c4.runtime.distributed.traffic import count_all_reduce_bytes
from llama_c4.trainer.decentralized.graphs import Dense, Mean, Neighbours, NoMixing, Peers, Round

# CPU: 4 MiB of float32, so gathered rows are still in cache when they are used. CUDA: 64 MiB, which is little memory
# but amortizes the kernel launch (tens of microseconds of work against a few of overhead).
SLICE_ELEMENTS = {"cpu": 2**20, "cuda": 2**24}
"""Arena elements processed at a time, by device type."""


@torch.no_grad()
def mix_(arena: Tensor, round: Round, gamma: float | Tensor, received: Tensor | None = None) -> None:
    """Mix the workers in place, x ← γ W x + (1 - γ) x, without host synchronization.

    Args:
        arena: Parameters of all workers, [N, D].
        round: Structured representation of the mixing matrix W.
        gamma: Mixing strength γ in [0, 1], as a float or a scalar tensor on the arena's device.
        received: If the arena holds only one rank's workers, the rows from other ranks, [m, D]. `round` then numbers
            them after the arena's rows (see `Routes`). For `Mean`, it is the mean of all workers, [1, D].
    """
    if isinstance(round, NoMixing) or (not isinstance(gamma, Tensor) and gamma == 0):
        return
    if isinstance(gamma, Tensor):
        gamma = gamma.to(arena.dtype)  # lerp_ requires matching dtypes

    chunks = _column_slices(arena)
    remote_chunks = [None] * len(chunks) if received is None else received.split(chunks[0].shape[1], dim=1)
    for chunk, remote in zip(chunks, remote_chunks, strict=True):
        if isinstance(round, Mean):
            _lerp_(chunk, chunk.mean(dim=0) if remote is None else remote, gamma)  # one target for all workers
            continue
        sources = chunk if remote is None else torch.cat((chunk, remote))
        if isinstance(round, Neighbours):
            _lerp_(chunk, _average_peers(sources, round), gamma * (1 - round.self_weight))
        else:
            _lerp_(chunk, _dense_mix(sources, round), gamma)


@torch.no_grad()
def consensus_distance(arena: Tensor, columns: slice | None = None) -> Tensor:
    """Compute the RMS distance of the workers from their mean.

    sqrt(1/N · Σ_i |x_i - mean(x)|²), as in Kong et al. 2021, Consensus control for decentralized deep learning (ICML).
    It is computed in float64, because the distance may be far below the rounding error of the parameter norm, and must
    be exactly zero for identical workers.

    Args:
        arena: Parameters of all workers, [N, D]. Padding is zero and does not contribute.
        columns: Column range of one tensor; None uses all columns.

    Returns:
        A float64 scalar on the arena's device, without host synchronization.
    """
    sum_of_squares = torch.zeros((), dtype=torch.float64, device=arena.device)
    for chunk in _column_slices(arena if columns is None else arena[:, columns]):
        deviations = chunk.to(torch.float64, copy=True)
        deviations.sub_(deviations.mean(dim=0))
        sum_of_squares += torch.linalg.vector_norm(deviations).square()
    return (sum_of_squares / arena.shape[0]).sqrt()


def _column_slices(arena: Tensor) -> tuple[Tensor, ...]:
    """Split the arena into views of consecutive columns, each [N, columns]."""
    num_columns = max(1, SLICE_ELEMENTS[arena.device.type] // arena.shape[0])
    return arena.split(num_columns, dim=1)


def _lerp_(chunk: Tensor, target: Tensor, weight: float | Tensor) -> None:
    if not isinstance(weight, Tensor) and weight == 1:
        chunk.copy_(target)
    else:
        chunk.lerp_(target, weight)


def _average_peers(chunk: Tensor, round: Neighbours) -> Tensor:
    """Compute Σ_k weight_k x_{peers_k} / Σ_k weight_k as a running mean, which is exact for identical peers."""
    total_weight, first_peers = round.incoming[0]
    mean = chunk.index_select(0, _peer_index(first_peers, chunk.device))
    for weight, peers in round.incoming[1:]:
        total_weight += weight
        index = _peer_index(peers, chunk.device)
        mean.lerp_(chunk.index_select(0, index), weight / total_weight)
    return mean


def _dense_mix(chunk: Tensor, round: Dense) -> Tensor:
    """Compute W x as x_0 + W (x - x_0), so that rounding errors affect only the differences between workers."""
    origin = chunk[0]
    weights = _dense_weights(round, chunk.device, chunk.dtype)
    return torch.matmul(weights, chunk - origin).add_(origin)


# Cached on the device, so that updates need no host-to-device copies.
@lru_cache(maxsize=64)
def _peer_index(peers: Peers, device: torch.device) -> Tensor:
    return _to_device(device, torch.tensor(peers))


@lru_cache(maxsize=64)
def _dense_weights(round: Dense, device: torch.device, dtype: torch.dtype) -> Tensor:
    return _to_device(device, torch.from_numpy(round.weights).to(dtype))


def _to_device(device: torch.device, values: Tensor) -> Tensor:
    """Copy to the device through pinned memory, so that the host does not block."""
    return values if device.type == "cpu" else values.pin_memory().to(device, non_blocking=True)


@lru_cache(maxsize=64)
def count_bytes_sent(round: Round, num_workers: int, model_bytes: int) -> float:
    """Count the bytes that a worker sends in one mixing, averaged over the workers, if each has its own device.

    The global mean is a ring all-reduce. Otherwise worker j sends one model to every other worker i with W_ij ≠ 0.
    """
    if isinstance(round, Mean):
        return count_all_reduce_bytes(model_bytes, num_workers)
    weights = round.matrix(num_workers)
    num_messages = int(np.count_nonzero(weights) - np.count_nonzero(weights.diagonal()))
    return num_messages * model_bytes / num_workers


class OuterOptimizer:
    """Outer momentum for n workers. Rows are independent, so they may be any subset of a run's workers.

    In a round of H updates, worker i's local (inner) optimizer moves its parameters from the anchor x_i to y_i. With
    outer learning rate η, outer momentum μ and mixing matrix W, the round ends with

        z = x + η (y - x)
        x ← W [z + μ (z - z⁻)]        z⁻ is the previous round's z, initially x

    Only the vector in brackets is communicated. On the complete graph this is DiLoCo (Douillard et al. 2023, arXiv
    2311.08105): SGD with Nesterov momentum on the pseudo-gradient x - mean(y). With η = 1 and μ = 0 it is x ← W y,
    local SGD with gossip, which needs no outer optimizer.

    The schedule, clipping and weight decay apply only to the inner optimizer, whose moments stay local and are never
    reset. The outer optimizer keeps two more copies of the parameters per worker.

    Attributes:
        state: `anchor` (x) and `previous` (z⁻), each [n, D]. The tensors are updated in place.
    """

    def __init__(self, config: OuterConfig, parameters: Tensor) -> None:
        """Start at `parameters`, [n, D], with zero momentum."""
        self._lr = config.lr
        self._momentum = config.momentum
        self.state = {name: parameters.detach().clone() for name in ("anchor", "previous")}

    @torch.no_grad()
    def step_(self, parameters: Tensor, mix: Callable[[Tensor], None]) -> None:
        """End a round, without temporary tensors or host synchronization.

        Args:
            parameters: The workers' parameters y, [n, D]. They are replaced by the new anchor.
            mix: Applies W to its argument, `parameters`, in place.
        """
        anchor = self.state["anchor"]
        previous = self.state["previous"]
        z = anchor.lerp_(parameters, self._lr)  # x + η (y - x)
        torch.lerp(z, previous, -self._momentum, out=parameters)  # z + μ (z - z⁻)
        previous.copy_(z)
        mix(parameters)
        anchor.copy_(parameters)

    @torch.no_grad()
    def restart(self, parameters: Tensor, row: int | slice = slice(None)) -> None:
        """Move the anchor of a row, or of all rows, to `parameters` [n, D] and discard its momentum."""
        for tensor in self.state.values():
            tensor[row].copy_(parameters[row])
