"""In-place gossip averaging, x ← γ W x + (1 - γ) x, and the consensus distance.

x is the arena: the flat parameter buffer [N, D], with one row for each of the N workers. W is the mixing matrix, and γ
in [0, 1] the mixing strength.

Every implementation interpolates towards a target, x ← x + weight · (target - x). The target is a mean of
workers, or one worker plus weighted differences. Identical workers therefore stay unchanged (up to the rounding of a
global mean), and rounding errors in the row sums of W cannot shrink or inflate the parameters over thousands of
updates. Columns are processed in slices to bound temporary memory.

Communication volume of a mixing round.

Adaptive consensus: weakens gossip mixing as the learning rate decays. Does not import torch.

For zero-based update t and start = ceil(start_frac · number of updates),

    γ_t = 1                                    t < start
    γ_t = (lr_t / max_{u ≥ start} lr_u)^p      t ≥ start

and the workers use γ_t W + (1 - γ_t) I instead of the topology's mixing matrix W.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from fractions import Fraction
from functools import cached_property, lru_cache

import numpy as np
import torch
from torch import Tensor

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import AdaptiveConsensusConfig
from llama_c4.runtime.distributed.communication import count_all_reduce_bytes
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
            them after the arena's rows (see `routes`). For `Mean`, it is the mean of all workers, [1, D].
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
    return arena.split(max(1, SLICE_ELEMENTS[arena.device.type] // arena.shape[0]), dim=1)


def _lerp_(chunk: Tensor, target: Tensor, weight: float | Tensor) -> None:
    if not isinstance(weight, Tensor) and weight == 1:
        chunk.copy_(target)
    else:
        chunk.lerp_(target, weight)


def _average_peers(chunk: Tensor, round: Neighbours) -> Tensor:
    """Compute Σ_k weight_k x_{peers_k} / Σ_k weight_k as a running mean, which is exact for identical peers."""
    (total, peers), *others = round.incoming
    mean = chunk.index_select(0, _peer_index(peers, chunk.device))
    for weight, peers in others:
        total += weight
        mean.lerp_(chunk.index_select(0, _peer_index(peers, chunk.device)), weight / total)
    return mean


def _dense_mix(chunk: Tensor, round: Dense) -> Tensor:
    """Compute W x as x_0 + W (x - x_0), so that rounding errors affect only the differences between workers."""
    origin = chunk[0]
    return torch.matmul(_dense_weights(round, chunk.device, chunk.dtype), chunk - origin).add_(origin)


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
    return int(np.count_nonzero(weights) - np.count_nonzero(weights.diagonal())) * model_bytes / num_workers


class AdaptiveConsensus:
    """Maps an update index t to the mixing strength γ_t. It is a pure function, so checkpoints need no state for it.

    Attributes:
        start: First update of the adaptive window, which lasts until the end of the run. Equals the number of updates
            if the window is empty.
    """

    def __init__(self, config: AdaptiveConsensusConfig, *, num_updates: int, lr: Callable[[int], float]) -> None:
        """Set up the schedule.

        Args:
            config: Provides `p` and `start_frac`. The latter is read as a decimal, so 0.1 is exactly 1/10.
            lr: Maps a zero-based update index to its learning rate, up to a constant factor.

        Raises:
            ConfigError: The learning rate is 0 throughout the window, so the ratio is undefined.
        """
        self.start = math.ceil(Fraction(str(config.start_frac)) * num_updates)
        self._p, self._num_updates, self._lr = config.p, num_updates, lr
        if self._p > 0 and self._window and not any(lr(t) > 0 for t in self._window):
            raise ConfigError(
                f"topology.adaptive_consensus={{start_frac:{config.start_frac},p:{config.p}}}: the learning rate is 0 "
                f"in the entire window (updates {self.start + 1} to {num_updates}), so the mixing strength, a ratio of "
                "learning rates, is undefined. Set a smaller topology.adaptive_consensus.start_frac, an "
                "optim.lr above 0, or topology.adaptive_consensus=null."
            )

    def __call__(self, t: int) -> float:
        """Return γ_t in [0, 1]."""
        if self._p == 0 or t < self.start:
            return 1.0
        return (self._lr(t) / self._max_lr) ** self._p

    @property
    def _window(self) -> range:
        return range(self.start, self._num_updates)

    @cached_property
    def _max_lr(self) -> float:
        """The largest learning rate in the window. Cached, because a run may have 100,000 updates."""
        return max(map(self._lr, self._window))
