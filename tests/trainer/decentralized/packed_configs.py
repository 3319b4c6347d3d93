"""Minimal packed configs, and reference mixing matrices built with plain loops."""

from typing import Any

import numpy as np

from llama_c4.config.schema import PackedConfig

SIZES = (1, 2, 3, 4, 5, 6, 8)
SEED = 11
CUSTOM = [[0.25, 0.75, 0.0], [0.0, 0.5, 0.5], [1.5, -0.25, -0.25]]  # rows sum to 1, columns do not


def packed_config(name: str, num_workers: int, **changes: Any) -> PackedConfig:
    seed = SEED if name == "random_matching" else None
    values: dict[str, Any] = {"scheme": "awc", "streams": "split", "adaptive_consensus": None}
    values |= {"matching_seed": seed, "matrix_file": None}
    return PackedConfig(name=name, num_workers=num_workers, **(values | changes))  # type: ignore[arg-type]


def supports(name: str, num_workers: int) -> bool:
    """Check whether the topology is defined for this number of workers."""
    if name == "reciprocal_ring":
        return num_workers in (1, 2, 4, 6, 8)
    if name == "reciprocal_exponential":
        return num_workers in (1, 2, 4, 8)
    return True


def offsets(n: int) -> list[int]:
    powers, offset = [], 1
    while offset < n:
        powers.append(offset)
        offset *= 2
    return powers


def expected_matrix(name: str, n: int, t: int) -> np.ndarray:
    """Build W for update t entry by entry. Does not support random_matching and matrix."""
    w = np.zeros((n, n))
    for i in range(n):
        for j, weight in _row(name, n, t, i) if n > 1 else [(i, 1.0)]:
            w[i, j] += weight
    return w


def _row(name: str, n: int, t: int, i: int) -> list[tuple[int, float]]:
    """Return (worker, weight) for each worker that worker i receives from."""
    steps = offsets(n)
    if name == "identity":
        return [(i, 1.0)]
    if name == "complete":
        return [(j, 1 / n) for j in range(n)]
    if name == "static_ring":
        around = sorted({(i - 1) % n, i, (i + 1) % n})
        return [(j, 1 / len(around)) for j in around]
    if name == "static_exponential":
        return [((i - s) % n, 1 / (len(steps) + 1)) for s in (0, *steps)]
    partner = {
        "one_peer_ring": (i - 1 if t % 2 == 0 else i + 1) % n,
        "one_peer_exponential": (i - steps[t % len(steps)]) % n,
        "reciprocal_ring": (i + 1 if (i + t) % 2 == 0 else i - 1) % n,
        "reciprocal_exponential": i ^ steps[t % len(steps)],
    }[name]
    return [(i, 0.5), (partner, 0.5)]
