"""Data parallelism: the process group whose ranks train one model, and its collectives.

All ranks run the same operations in the same order. Rank-local events (a signal, a timer, the presence of a file) are
synchronized here before any rank acts on them. Tensors use the device's backend. Control messages (flags and small
Python objects) use a separate gloo group, so that they can never be matched with a tensor collective.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from llama_c4.config.errors import TrainingError
from llama_c4.runtime.stop_signals import EXIT_STOPPED, Stop
from llama_c4.runtime.torchrun_env import read_rank_info

TENSOR_TIMEOUT = timedelta(minutes=30)
"""Timeout for the rendezvous and for tensor collectives, which all ranks reach at about the same time."""
CONTROL_TIMEOUT = timedelta(days=7)
"""Timeout for control messages. Rank 0 may spend hours compiling, writing a large checkpoint or measuring curvature.
A rank that exits is detected immediately, because its gloo connections close.
"""


class Ranks:
    """The data-parallel process group, as seen from one rank.

    Collectives raise TrainingError if another rank has exited.

    Attributes:
        rank: The global rank of this process.
        size: The world size. With a single process, all collectives are no-ops.
        local_rank: The rank among the processes on this machine.
        local_size: The number of processes on this machine.
    """

    def __init__(self, rank: int = 0, size: int = 1, *, local_rank: int = 0, local_size: int = 1) -> None:
        """Initialize the process group from torchrun's environment variables, and block until all ranks have joined."""
        self.rank, self.size, self.local_rank, self.local_size = rank, size, local_rank, local_size
        if size > 1:
            with _translate_connection_errors():
                backend = "cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo"
                dist.init_process_group(backend, rank=rank, world_size=size, timeout=TENSOR_TIMEOUT)
                self._control_group = dist.new_group(backend="gloo", timeout=CONTROL_TIMEOUT)

    @property
    def is_rank_zero(self) -> bool:
        """True on rank 0, which writes all files and console output."""
        return self.rank == 0

    def all_reduce(self, tensors: Sequence[Tensor]) -> None:
        """Sum each tensor across ranks, in place, with one all-reduce per dtype."""
        if self.size == 1:
            return
        with _translate_connection_errors(), torch.no_grad():
            for dtype in dict.fromkeys(t.dtype for t in tensors):
                bucket = [t for t in tensors if t.dtype == dtype]
                flat = torch.cat([t.reshape(-1) for t in bucket])
                dist.all_reduce(flat)
                for tensor, chunk in zip(bucket, flat.split([t.numel() for t in bucket]), strict=True):
                    tensor.copy_(chunk.view_as(tensor))

    def any(self, flag: bool) -> bool:
        """Check whether the flag is set on any rank."""
        if self.size == 1:
            return flag
        with _translate_connection_errors():
            flags = torch.tensor(int(flag))
            dist.all_reduce(flags, dist.ReduceOp.MAX, group=self._control_group)
        return bool(flags)

    def all_equal(self, number: int) -> bool:
        """Check whether an integer is equal on all ranks."""
        if self.size == 1:
            return True
        with _translate_connection_errors():
            extremes = torch.tensor([number, -number])
            dist.all_reduce(extremes, dist.ReduceOp.MAX, group=self._control_group)
        return int(extremes[0]) == -int(extremes[1])

    def broadcast(self, value: Any) -> Any:
        """Broadcast a picklable value from rank 0 and return it on every rank."""
        if self.size == 1:
            return value
        values = [value]
        with _translate_connection_errors():
            dist.broadcast_object_list(values, src=0, group=self._control_group)
        return values[0]

    def close(self) -> None:
        """Destroy the process group, if there is one."""
        if self.size > 1 and dist.is_initialized():
            dist.destroy_process_group()


SINGLE_PROCESS = Ranks()


def init_distributed() -> Ranks:
    """Join the process group that the environment describes, or return the single-process group."""
    info = read_rank_info()
    if info.size == 1:
        return SINGLE_PROCESS
    return Ranks(info.rank, info.size, local_rank=info.local_rank, local_size=info.local_size)


class DistributedStop:
    """A stop request that all ranks see at the same step, whichever rank received it.

    Reading `requested` is a collective, so all ranks must read it in the same order. Once true, it stays true.
    """

    def __init__(self, local_stop: Stop, ranks: Ranks) -> None:
        self._local_stop, self._ranks, self._is_requested = local_stop, ranks, False

    @property
    def requested(self) -> bool:
        """True if any rank was asked to stop."""
        self._is_requested = self._is_requested or self._ranks.any(self._local_stop.requested)
        return self._is_requested

    @property
    def reason(self) -> str | None:
        """The cause of the stop, or None if no stop was requested."""
        return self._local_stop.reason or ("a signal to another rank" if self._is_requested else None)

    @property
    def exit_code(self) -> int:
        """This rank's exit code if it was asked to stop, `EXIT_STOPPED` if only another rank was, and 0 otherwise."""
        return self._local_stop.exit_code or (EXIT_STOPPED if self._is_requested else 0)


@contextmanager
def _translate_connection_errors() -> Iterator[None]:
    """Convert a lost connection to a TrainingError that explains how to resume."""
    try:
        yield
    except RuntimeError as error:  # torch.distributed has no specific exception for a closed connection
        reason = str(error).strip().splitlines()[0].split(". This is")[0]
        raise TrainingError(
            f"another process of this run has exited or is unreachable ({reason}). Run the same command to resume "
            "from the latest checkpoint, with any number of processes."
        ) from error
