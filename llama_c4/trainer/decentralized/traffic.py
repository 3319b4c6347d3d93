"""Communication volume of a mixing round."""

from __future__ import annotations

from functools import lru_cache

import numpy as np

from llama_c4.runtime.distributed.communication import count_all_reduce_bytes
from llama_c4.trainer.decentralized.rounds import Mean, Round


@lru_cache(maxsize=64)
def count_bytes_sent(round: Round, num_workers: int, model_bytes: int) -> float:
    """Count the bytes that a worker sends in one mixing, averaged over the workers, if each has its own device.

    The global mean is a ring all-reduce. Otherwise worker j sends one model to every other worker i with W_ij ≠ 0.
    """
    if isinstance(round, Mean):
        return count_all_reduce_bytes(model_bytes, num_workers)
    weights = round.matrix(num_workers)
    return int(np.count_nonzero(weights) - np.count_nonzero(weights.diagonal())) * model_bytes / num_workers
