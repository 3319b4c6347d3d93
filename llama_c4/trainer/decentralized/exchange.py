"""Gossip between ranks: send the rows that other ranks need, and mix with the rows that arrive.

Sparse rounds use point-to-point messages between the ranks of peers (see `Routes`), so no other rank has to take part.
The global mean is one all-reduce. Transfers run in the background between `post` and `wait`.

R ranks hold N workers, n = N / R each: rank r holds the workers [r·n, (r + 1)·n). Worker j's parameters travel to a
rank if W_ij ≠ 0 for one of that rank's workers i, and only once, however many of its workers need them.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from llama_c4.config.workers import select_rank_workers
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.runtime.distributed.watchdog import wait_for_all
from llama_c4.trainer.decentralized.graphs import Dense, Mean, Neighbours, NoMixing, Round


@dataclass(frozen=True)
class _Transfer:
    """The messages in flight, and the arguments for `mixing.mix_` once they have arrived."""

    requests: Sequence[dist.Work]
    local_round: Round
    received: Tensor | None


class Exchange:
    """Moves rows of [n, D] tensors between the ranks, each of which holds n of the N workers.

    Attributes:
        workers: The workers of this rank.
    """

    def __init__(self, ranks: Ranks, num_workers: int) -> None:
        self.workers = select_rank_workers(num_workers, ranks.rank, ranks.size)
        self._ranks = ranks
        self._num_workers = num_workers
        self._transfer: _Transfer | None = None

    @property
    def is_posted(self) -> bool:
        """True between `post` and `wait`."""
        return self._transfer is not None

    @torch.no_grad()
    def post(self, rows: Tensor, round: Round) -> None:
        """Start the transfers of a round. All ranks must post the same rounds in the same order.

        Args:
            rows: This rank's parameters, [n, D]. They are the send buffers, so they must not change until `wait`.
        """
        assert self._transfer is None
        if isinstance(round, NoMixing):
            self._transfer = _Transfer((), round, None)
        elif isinstance(round, Mean):
            total = rows.sum(dim=0, keepdim=True)  # [1, D]
            request = dist.all_reduce(total, async_op=True)
            self._transfer = _Transfer([request], round, total)
        else:
            routes = plan_routes(round, self._num_workers, self.workers)
            received = rows.new_empty(len(routes.sources), rows.shape[1])
            self._ranks.connect_device(rows.device)  # NCCL requires all ranks to take part in a group's first call
            # Receives come first: gloo sends data only once the receiver has announced its buffer, and an
            # announcement that is queued behind this rank's own data would make the two directions take turns.
            operations = []
            for row, source in zip(received, routes.sources, strict=True):
                operations.append(dist.P2POp(dist.irecv, row, source))
            for row_index, destination in routes.sends:
                operations.append(dist.P2POp(dist.isend, rows[row_index], destination))
            requests = self._start(operations)
            self._transfer = _Transfer(requests, routes.local_round, received if routes.sources else None)

    def wait(self) -> tuple[Round, Tensor | None]:
        """Wait for the posted receives and sends, and return the `round` and `received` arguments of `mix_`."""
        transfer = self._transfer
        self._transfer = None
        assert transfer is not None
        wait_for_all(transfer.requests)
        if isinstance(transfer.local_round, Mean) and transfer.received is not None:
            transfer.received.div_(self._num_workers)
        return transfer.local_round, transfer.received

    @torch.no_grad()
    def gather(self, rows: Tensor) -> Tensor | None:
        """Collect all ranks' rows [n, ...] in rank 0's host memory, [N, ...]. Return None on the other ranks.

        Rows travel one at a time, so rank 0's device needs room for only one more row.
        """
        self._ranks.connect_device(rows.device)
        if not self._ranks.is_rank_zero:
            for row in rows.split(1):
                send = dist.P2POp(dist.isend, row.contiguous(), 0)
                wait_for_all(self._start([send]))
            return None

        gathered = torch.empty(self._num_workers, *rows.shape[1:], dtype=rows.dtype, device="cpu")
        gathered[: len(rows)] = rows
        row = rows.new_empty(1, *rows.shape[1:])
        for worker in range(len(rows), self._num_workers):
            source_rank = worker // len(rows)
            receive = dist.P2POp(dist.irecv, row, source_rank)
            wait_for_all(self._start([receive]))
            gathered[worker : worker + 1] = row
        return gathered

    @torch.no_grad()
    def broadcast(self, rows: Tensor, worker: int) -> Tensor:
        """Return one worker's row on every rank, [1, D], given each rank's own rows [n, D]."""
        owner, index = divmod(worker, len(rows))
        row = rows[index : index + 1] if worker in self.workers else rows.new_empty(1, rows.shape[1])
        dist.broadcast(row, src=owner)
        return row

    def _start(self, operations: list[dist.P2POp]) -> Sequence[dist.Work]:
        # After an abort, torch would raise inside the batch and leave NCCL unusable for the process's later runs.
        self._ranks.report_progress()
        return dist.batch_isend_irecv(operations) if operations else ()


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
    workers_per_rank = len(workers)
    rank = workers.start // workers_per_rank
    matrix = round.matrix(num_workers)

    # is_needed[r, j]: a worker of rank r gives weight to worker j.
    is_needed = (matrix != 0).reshape(-1, workers_per_rank, num_workers).any(axis=1)  # [R, N]
    needed_here = np.flatnonzero(is_needed[rank]).tolist()
    incoming = [worker for worker in needed_here if worker not in workers]
    sources = [worker // workers_per_rank for worker in incoming]
    requests = np.argwhere(is_needed.T[workers]).tolist()  # pairs of a local row and a rank that needs it
    sends = [(row, destination) for row, destination in requests if destination != rank]

    # Renumber the workers: first this rank's, then the incoming ones.
    columns = [*workers, *incoming]
    local_round: Neighbours | Dense
    if isinstance(round, Dense):
        local_round = Dense(matrix[np.ix_(workers, columns)])
    else:
        local_peers = []
        for weight, peers in round.incoming:
            peer_columns = tuple(columns.index(peers[worker]) for worker in workers)
            local_peers.append((weight, peer_columns))
        local_round = Neighbours(round.self_weight, tuple(local_peers))
    return Routes(tuple(sends), tuple(sources), local_round)
