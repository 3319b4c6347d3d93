"""The messages of one rank in a gossip round. Does not import torch.

R ranks hold N workers, n = N / R each: rank r holds the workers [r·n, (r + 1)·n). Worker j's parameters travel to a
rank if W_ij ≠ 0 for one of that rank's workers i, and only once, however many of its workers need them.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from llama_c4.trainer.decentralized.rounds import Dense, Neighbours


@dataclass(frozen=True)
class Routes:
    """What one rank sends and receives in a round.

    NCCL ignores tags and matches the messages between two ranks by their order, so both lists are sorted by worker.

    Attributes:
        sends: (local row, destination rank) of each outgoing message.
        sources: Source rank of each of the m incoming messages.
        local_round: The rank's n rows of W, for the n + m columns of its own rows followed by the incoming rows.
    """

    sends: tuple[tuple[int, int], ...]
    sources: tuple[int, ...]
    local_round: Neighbours | Dense


@lru_cache(maxsize=64)
def plan_routes(round: Neighbours | Dense, num_workers: int, workers: range) -> Routes:
    """Plan the messages of the rank that holds `workers`."""
    rank, matrix = workers.start // len(workers), round.matrix(num_workers)
    is_needed = (matrix != 0).reshape(-1, len(workers), num_workers).any(axis=1)  # [R, N]
    incoming = [worker for worker in np.flatnonzero(is_needed[rank]).tolist() if worker not in workers]
    sends = [(row, peer) for row, peer in np.argwhere(is_needed.T[workers]).tolist() if peer != rank]
    columns = [*workers, *incoming]
    local_round: Neighbours | Dense
    if isinstance(round, Dense):
        local_round = Dense(matrix[np.ix_(workers, columns)])
    else:
        local_peers = ((weight, tuple(columns.index(peers[i]) for i in workers)) for weight, peers in round.incoming)
        local_round = Neighbours(round.self_weight, tuple(local_peers))
    return Routes(tuple(sends), tuple(worker // len(workers) for worker in incoming), local_round)
