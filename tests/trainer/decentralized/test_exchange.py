"""Routes between ranks: matching messages, each needed row once, and the simulation's result for every topology."""

import numpy as np
import pytest
import torch

from llama_c4.config.workers import select_rank_workers
from llama_c4.trainer.decentralized import mixing
from llama_c4.trainer.decentralized.exchange import plan_routes
from llama_c4.trainer.decentralized.graphs import TOPOLOGIES, Dense, Neighbours, build_topology
from tests.tiny_packed import packed_config

N = 8


def list_rounds(name: str) -> list[Neighbours | Dense]:
    if name != "matrix":
        return [build_topology(packed_config(name, N)).round(t) for t in range(3)]  # type: ignore[misc]
    rng = np.random.default_rng(0)
    weights = rng.random((N, N)) * (rng.random((N, N)) < 0.3) + np.roll(np.eye(N), 3, axis=1)
    return [Dense(weights / weights.sum(axis=1, keepdims=True)), Dense(np.eye(N))]


@pytest.mark.parametrize("size", [2, 4, 8])
@pytest.mark.parametrize("name", sorted(TOPOLOGIES.keys() - {"complete", "identity"}))
def test_ranks_send_each_needed_row_once_and_mix_by_the_matrix(
    name: str, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(mixing.SLICE_ELEMENTS, "cpu", 12)  # several slices, the last one shorter
    x, n = torch.randn(N, 13, dtype=torch.float64, generator=torch.Generator().manual_seed(0)), N // size
    for round in list_rounds(name):
        matrix = round.matrix(N)
        routes = [plan_routes(round, N, select_rank_workers(N, rank, size)) for rank in range(size)]
        sent = [(rank * n + row, peer) for rank in range(size) for row, peer in routes[rank].sends]
        assert sorted(sent) == sorted({(j, i // n) for i, j in np.argwhere(matrix) if i // n != j // n})
        for rank, route in enumerate(routes):
            # Like NCCL, match the messages from one rank by their order.
            queues = [[j for j, peer in sent if peer == rank and j // n == source] for source in range(size)]
            received = x[[queues[source].pop(0) for source in route.sources]]
            assert not any(queues)
            rows = x[rank * n : (rank + 1) * n].clone()
            mixing.mix_(rows, route.local_round, 0.7, received)
            expected = 0.7 * torch.from_numpy(matrix) @ x + 0.3 * x
            torch.testing.assert_close(rows, expected[rank * n : (rank + 1) * n], rtol=0, atol=1e-14)
