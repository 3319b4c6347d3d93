"""Communication graphs of decentralized training. Does not import torch.

A *round* is one gossip step, x_i ← Σ_j W_ij x_j. Row i of the N × N mixing matrix W holds the weights that worker i
gives to each worker. Each class of round represents W in a structured form that `mixing` applies efficiently.

A *topology* defines a round for each zero-based update t. With local steps, t counts only the updates that mix.
Topologies are pure functions of (N, t, seed), so checkpoints need no topology state. Worker indices are taken modulo
N, and a single worker never mixes. Exponential graphs use the offsets 1, 2, 4, … below N.
"""

import hashlib
import json
import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import PackedConfig

ROW_SUM_TOLERANCE = 1e-9
"""Allowed deviation of a row sum from 1. Far above decimal rounding (1e-16 per weight), but any typo exceeds it."""

Peers = tuple[int, ...]
"""Entry i is the worker that worker i receives from, or i if it has no peer."""


@dataclass(frozen=True)
class NoMixing:
    """The identity, x_i ← x_i."""

    def matrix(self, num_workers: int) -> np.ndarray:
        """Return W, float64 [N, N]."""
        return np.eye(num_workers)


@dataclass(frozen=True)
class Mean:
    """Global averaging, x_i ← 1/N Σ_j x_j."""

    def matrix(self, num_workers: int) -> np.ndarray:
        """Return W, float64 [N, N]."""
        return np.full((num_workers, num_workers), 1 / num_workers)


@dataclass(frozen=True)
class Neighbours:
    """Sparse averaging with peers, x_i ← self_weight · x_i + Σ_k weight_k · x_{peers_k[i]}.

    Attributes:
        self_weight: Weight of the worker's own parameters, below 1.
        incoming: The pairs (weight_k, peers_k). These weights are positive and, with `self_weight`, sum to 1.
    """

    self_weight: float
    incoming: tuple[tuple[float, Peers], ...]

    def __post_init__(self) -> None:
        weights = [weight for weight, _ in self.incoming]
        if not weights or min(weights) <= 0 or abs(self.self_weight + math.fsum(weights) - 1) > 1e-12:
            raise ValueError(f"expected positive peer weights and a total of 1, got {self.self_weight} and {weights}")

    def matrix(self, num_workers: int) -> np.ndarray:
        """Return W, float64 [N, N]."""
        w = self.self_weight * np.eye(num_workers)
        for weight, peers in self.incoming:
            w[np.arange(num_workers), peers] += weight
        return w


@dataclass(frozen=True, eq=False)  # compared and hashed by identity: arrays are not hashable
class Dense:
    """An arbitrary mixing matrix whose rows sum to 1, x_i ← Σ_j weights[i, j] x_j.

    Attributes:
        weights: W, float64 [N, N]. Must not be modified.
    """

    weights: np.ndarray

    def matrix(self, num_workers: int) -> np.ndarray:
        """Return a copy of W, float64 [N, N]."""
        if self.weights.shape != (num_workers, num_workers):
            raise ValueError(f"a matrix of shape {self.weights.shape} cannot mix {num_workers} workers")
        return self.weights.copy()


Round = NoMixing | Mean | Neighbours | Dense


@dataclass(frozen=True)
class CyclicTopology:
    """`Topology` of N workers that repeats a fixed sequence of rounds."""

    num_workers: int
    rounds: tuple[Round, ...]

    @property
    def cycle(self) -> int:
        """Period of the rounds in updates: 1 for a static graph."""
        return len(self.rounds)

    def round(self, t: int) -> Round:
        """Return the mixing round of zero-based update t."""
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
        rng = np.random.default_rng(np.random.SeedSequence([self.seed, t]))
        order = rng.permutation(self.num_workers).tolist()
        peers = list(range(self.num_workers))
        for i, j in zip(order[::2], order[1::2], strict=False):  # odd N: the last worker has no partner
            peers[i], peers[j] = j, i
        return _uniform_round(tuple(peers))

    def phase(self, t: int) -> int:
        return 0


Topology = CyclicTopology | RandomMatching
"""Defines the mixing round of every update. If the rounds never repeat, `cycle` is None and `phase` is 0."""


def build_topology(config: PackedConfig) -> Topology:
    """Build the topology of a decentralized run from a validated config."""
    if config.num_workers == 1:
        return CyclicTopology(1, (NoMixing(),))
    return TOPOLOGIES[config.name](config)


def compute_matrices_digest(topology: Topology) -> str | None:
    """Compute the SHA-256 hex digest of one cycle's mixing matrices, or None if there is no cycle.

    Checkpoints store it to detect that a matrix file has changed since the run started.
    """
    if topology.cycle is None:
        return None
    digest = hashlib.sha256()
    for t in range(topology.cycle):
        matrix = topology.round(t).matrix(topology.num_workers)
        digest.update(matrix.tobytes())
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
    left = _uniform_round(_shifted_peers(n, 1))
    right = _uniform_round(_shifted_peers(n, -1))
    rounds = (left,) if left == right else (left, right)
    return CyclicTopology(n, rounds)


def build_one_peer_exponential(config: PackedConfig) -> Topology:
    """Average worker i with worker i - 2^phase(t).

    This is the directed graph of Assran et al. 2019, Stochastic gradient push (ICML). One cycle computes the exact mean
    only if N is a power of two (Ying et al. 2021, Exponential graph is provably efficient for decentralized deep
    training, NeurIPS).
    """
    n = config.num_workers
    rounds = [_uniform_round(_shifted_peers(n, offset)) for offset in _exponential_offsets(n)]
    return CyclicTopology(n, tuple(rounds))


def build_reciprocal_ring(config: PackedConfig) -> Topology:
    """Average the pairs (0,1), (2,3), … on even t and (1,2), …, (N-1,0) on odd t.

    N must be even. With two workers, the period is 1.
    """
    n = config.num_workers
    even = tuple(i ^ 1 for i in range(n))  # (1, 0, 3, 2) for four workers
    odd = tuple((i - 1) % n if i % 2 == 0 else (i + 1) % n for i in range(n))  # (3, 2, 1, 0)
    rounds = [_uniform_round(even)]
    if odd != even:
        rounds.append(_uniform_round(odd))
    return CyclicTopology(n, tuple(rounds))


def build_reciprocal_exponential(config: PackedConfig) -> Topology:
    """Average worker i with worker i XOR 2^phase(t). N must be a power of two; one cycle gives the exact mean."""
    n = config.num_workers
    rounds = []
    for offset in _exponential_offsets(n):
        peers = tuple(i ^ offset for i in range(n))
        rounds.append(_uniform_round(peers))
    return CyclicTopology(n, tuple(rounds))


def build_static_ring(config: PackedConfig) -> Topology:
    """Average each worker with both neighbours, with weights 1/3. With two workers, the weights are 1/2."""
    n = config.num_workers
    left = _shifted_peers(n, 1)
    right = _shifted_peers(n, -1)
    mixing = _uniform_round(left) if left == right else _uniform_round(left, right)
    return CyclicTopology(n, (mixing,))


def build_static_exponential(config: PackedConfig) -> Topology:
    """Average worker i uniformly with the workers i - 1, i - 2, i - 4, … (Ying et al. 2021)."""
    n = config.num_workers
    peer_sets = [_shifted_peers(n, offset) for offset in _exponential_offsets(n)]
    return CyclicTopology(n, (_uniform_round(*peer_sets),))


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
    """Let worker i receive from worker i - offset: n=4 and offset=1 give (3, 0, 1, 2)."""
    return tuple((i - offset) % n for i in range(n))


def _exponential_offsets(n: int) -> list[int]:
    """List the powers of two below n: 8 gives [1, 2, 4]."""
    return [1 << k for k in range((n - 1).bit_length())]


def read_matrices(file: str, num_workers: int) -> list[np.ndarray]:
    """Read a JSON file that holds one mixing matrix, or a list of matrices to cycle through.

    A matrix is a list of N rows of N finite numbers. Each row must sum to 1, so that identical workers stay unchanged.
    Weights may be negative, which the fastest averaging on a graph can require (Xiao and Boyd 2004, Fast linear
    iterations for distributed averaging, Systems & Control Letters 53). Nothing else is checked: if the columns do not
    sum to 1, mixing shifts the workers' mean, and an eigenvalue of magnitude above 1 drives the workers apart.

    Args:
        file: Path, relative to the working directory.

    Returns:
        One or more float64 matrices, [num_workers, num_workers].

    Raises:
        ConfigError: The file cannot be read or does not contain valid matrices.
    """
    value = _read_json(file)
    is_list_of_matrices = isinstance(value, list) and value and _is_matrix(value[0])
    matrices = value if is_list_of_matrices else [value]
    arrays = []
    for number, matrix in enumerate(matrices, start=1):
        error = _find_matrix_error(matrix, num_workers)
        if error is not None:
            location = f" matrix {number} of {len(matrices)}:" if is_list_of_matrices else ""
            raise ConfigError(f"topology.matrix_file={file}:{location} {error}")
        arrays.append(np.array(matrix, dtype=np.float64))
    return arrays


def _read_json(file: str) -> Any:
    path = Path(file)
    if path.exists() and not path.is_file() and not path.is_dir():  # e.g. /dev/zero
        raise ConfigError(
            f"topology.matrix_file={file}: not a regular file. Set topology.matrix_file to a JSON file with a mixing "
            "matrix, or choose another topology.name."
        )
    try:
        return json.loads(path.read_bytes())
    except OSError as error:
        raise ConfigError(
            f"topology.matrix_file={file}: cannot be read ({error.strerror}). Set topology.matrix_file to a JSON file "
            "with a mixing matrix, or choose another topology.name."
        ) from None
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            f"topology.matrix_file={file}: not valid JSON ({error}). Write the matrix as a list of rows, such as "
            "[[0.5,0.5],[0.5,0.5]]."
        ) from None


def _is_matrix(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and isinstance(value[0], list)


def _find_matrix_error(matrix: Any, n: int) -> str | None:
    """Describe the first error in a matrix and how to fix it. Return None if the matrix is valid."""
    if not _is_matrix(matrix) or not all(isinstance(row, list) for row in matrix):
        return f"expected a list of rows. Write one row of {n} weights per worker (topology.num_workers={n})."
    if len(matrix) != n:
        return (
            f"has {len(matrix)} rows, expected one per worker (topology.num_workers={n}). Write {n} rows of {n} "
            f"weights, or set topology.num_workers={len(matrix)}."
        )
    for i, row in enumerate(matrix):
        error = _find_row_error(row, n)
        if error is not None:
            return f"row {i} (zero-based) {error}"
    return None


def _find_row_error(row: list[Any], n: int) -> str | None:
    if len(row) != n:
        return f"has {len(row)} entries, expected one per worker (topology.num_workers={n}). Write {n} weights."
    invalid = [weight for weight in row if not _is_finite_number(weight)]
    if invalid:
        return f"contains {invalid[0]!r:.40}, which is not a finite number. Write weights that sum to 1."
    total = math.fsum(row)
    if abs(total - 1) > ROW_SUM_TOLERANCE:
        return f"sums to {total:.12g}, expected 1 within {ROW_SUM_TOLERANCE:g}. Correct its weights."
    return None


def _is_finite_number(value: Any) -> bool:
    return type(value) in (int, float) and abs(value) < 1e300  # excludes bools and ints too large for a float
