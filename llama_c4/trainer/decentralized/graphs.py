"""Communication graphs of decentralized training. Does not import torch.

A topology defines a round for each zero-based update t: the mixing matrix with which workers average their parameters.
With local steps, t counts only the updates that mix.
Topologies are pure functions of (N, t, seed), so checkpoints need no topology state. Worker indices are taken modulo
the number of workers N, and a single worker never mixes. Exponential graphs use the offsets 1, 2, 4, … below N.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from llama_c4.config.schema import PackedConfig
from llama_c4.trainer.decentralized.matrix_file import read_matrices
from llama_c4.trainer.decentralized.rounds import Dense, Mean, Neighbours, NoMixing, Peers, Round


class Topology(Protocol):
    """Defines the mixing round of every update."""

    @property
    def num_workers(self) -> int:
        """Number of workers, N."""
        ...

    @property
    def cycle(self) -> int | None:
        """Period of the rounds in updates: 1 for a static graph, None if they never repeat."""
        ...

    def round(self, t: int) -> Round:
        """Return the mixing round of zero-based update t."""
        ...

    def phase(self, t: int) -> int:
        """Return t mod `cycle`, or 0 if there is no cycle."""
        ...


@dataclass(frozen=True)
class CyclicTopology:
    """`Topology` that repeats a fixed sequence of rounds."""

    num_workers: int
    rounds: tuple[Round, ...]

    @property
    def cycle(self) -> int:
        return len(self.rounds)

    def round(self, t: int) -> Round:
        return self.rounds[self.phase(t)]

    def phase(self, t: int) -> int:
        return t % self.cycle


@dataclass(frozen=True)
class RandomMatching:
    """`Topology` that averages new random pairs in every update. With odd N, one worker is left out.

    Update t pairs consecutive entries of a permutation drawn from SeedSequence([seed, t]). This is the pairwise
    averaging of Boyd et al. 2006, Randomized gossip algorithms (IEEE Trans. Inf. Theory 52), applied to a whole
    matching at once.
    """

    num_workers: int
    seed: int

    @property
    def cycle(self) -> None:
        return None

    def round(self, t: int) -> Round:
        order = np.random.default_rng(np.random.SeedSequence([self.seed, t])).permutation(self.num_workers).tolist()
        peers = list(range(self.num_workers))
        for i, j in zip(order[::2], order[1::2], strict=False):  # odd N: the last worker has no partner
            peers[i], peers[j] = j, i
        return _uniform_round(tuple(peers))

    def phase(self, t: int) -> int:
        return 0


def build_topology(config: PackedConfig) -> Topology:
    """Build the topology of a decentralized run from a validated config."""
    return CyclicTopology(1, (NoMixing(),)) if config.num_workers == 1 else TOPOLOGIES[config.name](config)


def compute_matrices_digest(topology: Topology) -> str | None:
    """Compute the SHA-256 hex digest of one cycle's mixing matrices, or None if there is no cycle.

    Checkpoints store it to detect that a matrix file has changed since the run started.
    """
    if topology.cycle is None:
        return None
    digest = hashlib.sha256()
    for t in range(topology.cycle):
        digest.update(topology.round(t).matrix(topology.num_workers).tobytes())
    return digest.hexdigest()


def build_identity(config: PackedConfig) -> Topology:
    """Build W = I, which gives independent runs."""
    return CyclicTopology(config.num_workers, (NoMixing(),))


def build_complete(config: PackedConfig) -> Topology:
    """Build the complete graph, W_ij = 1/N: every worker takes the global mean."""
    return CyclicTopology(config.num_workers, (Mean(),))


def build_one_peer_ring(config: PackedConfig) -> Topology:
    """Average worker i with worker i-1 on even t and i+1 on odd t. With two workers, the period is 1."""
    n = config.num_workers
    return CyclicTopology(n, tuple(dict.fromkeys(_uniform_round(_shifted_peers(n, offset)) for offset in (1, -1))))


def build_one_peer_exponential(config: PackedConfig) -> Topology:
    """Average worker i with worker i - 2^phase(t).

    This is the directed graph of Assran et al. 2019, Stochastic gradient push (ICML). One cycle computes the exact mean
    only if N is a power of two (Ying et al. 2021, Exponential graph is provably efficient for decentralized deep
    training, NeurIPS).
    """
    n = config.num_workers
    return CyclicTopology(n, tuple(_uniform_round(_shifted_peers(n, offset)) for offset in _exponential_offsets(n)))


def build_reciprocal_ring(config: PackedConfig) -> Topology:
    """Average the pairs (0,1), (2,3), … on even t and (1,2), …, (N-1,0) on odd t.

    N must be even. With two workers, the period is 1.
    """
    n = config.num_workers
    even = tuple(i ^ 1 for i in range(n))
    odd = tuple((i - 1) % n if i % 2 == 0 else (i + 1) % n for i in range(n))
    return CyclicTopology(n, tuple(dict.fromkeys(_uniform_round(peers) for peers in (even, odd))))


def build_reciprocal_exponential(config: PackedConfig) -> Topology:
    """Average worker i with worker i XOR 2^phase(t). N must be a power of two; one cycle gives the exact mean."""
    n = config.num_workers
    return CyclicTopology(
        n, tuple(_uniform_round(tuple(i ^ offset for i in range(n))) for offset in _exponential_offsets(n))
    )


def build_static_ring(config: PackedConfig) -> Topology:
    """Average each worker with both neighbours, with weights 1/3. With two workers, the weights are 1/2."""
    n = config.num_workers
    return CyclicTopology(n, (_uniform_round(*dict.fromkeys(_shifted_peers(n, offset) for offset in (1, -1))),))


def build_static_exponential(config: PackedConfig) -> Topology:
    """Average worker i uniformly with the workers i - 1, i - 2, i - 4, … (Ying et al. 2021)."""
    n = config.num_workers
    return CyclicTopology(n, (_uniform_round(*(_shifted_peers(n, offset) for offset in _exponential_offsets(n))),))


def build_random_matching(config: PackedConfig) -> Topology:
    """Average random pairs, seeded by `matching_seed`."""
    assert config.matching_seed is not None
    return RandomMatching(config.num_workers, config.matching_seed)


def build_matrix_topology(config: PackedConfig) -> Topology:
    """Cycle through the matrices in `matrix_file`, one per update."""
    assert config.matrix_file is not None
    matrices = read_matrices(config.matrix_file, config.num_workers)
    return CyclicTopology(config.num_workers, tuple(Dense(matrix) for matrix in matrices))


TOPOLOGIES: dict[str, Callable[[PackedConfig], Topology]] = {
    "complete": build_complete,
    "identity": build_identity,
    "one_peer_ring": build_one_peer_ring,
    "one_peer_exponential": build_one_peer_exponential,
    "reciprocal_ring": build_reciprocal_ring,
    "reciprocal_exponential": build_reciprocal_exponential,
    "static_ring": build_static_ring,
    "static_exponential": build_static_exponential,
    "random_matching": build_random_matching,
    "matrix": build_matrix_topology,
}


def _uniform_round(*peer_sets: Peers) -> Neighbours:
    """Build a round that gives equal weight to each worker and to its peer in each set."""
    weight = 1 / (len(peer_sets) + 1)
    return Neighbours(weight, tuple((weight, peers) for peers in peer_sets))


def _shifted_peers(n: int, offset: int) -> Peers:
    return tuple((i - offset) % n for i in range(n))


def _exponential_offsets(n: int) -> list[int]:
    return [1 << k for k in range((n - 1).bit_length())]
