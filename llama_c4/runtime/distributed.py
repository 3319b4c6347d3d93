"""The processes that train one model together: ranks 0 … R - 1, and what they tell one another.

All ranks do the same things in the same order. What depends on one of them alone (a signal, a clock, a file) is agreed
on here before anybody acts on it. Tensors travel by the back end of the device; questions and words by gloo, in a group
of their own, so that a tensor is never taken for an answer.

Letters: R ranks.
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
from llama_c4.runtime.torchrun_env import own_place

PATIENCE = timedelta(minutes=30)
"""How long a rank waits for the others to join, or for a tensor of one that is at the same place."""
PATIENCE_FOR_WORDS = timedelta(days=7)
"""How long it waits for a word of one that lives: rank 0 may compile, write a large state, or measure curvature for
hours. One that has ended is noticed at once by gloo, whose connections close with it."""


class Ranks:
    """This process among those that train with it.

    Attributes:
        rank: Its number.
        size: R; 1 for a process that trains alone, for which nothing here does anything.
        local_rank, local_size: The same among those on this machine.
    """

    def __init__(self, rank: int = 0, size: int = 1, *, local_rank: int = 0, local_size: int = 1) -> None:
        """Join the other R - 1 processes where the variables of torchrun say; waits for them."""
        self.rank, self.size, self.local_rank, self.local_size = rank, size, local_rank, local_size
        if size > 1:
            with _told():
                backend = "cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo"
                dist.init_process_group(backend, rank=rank, world_size=size, timeout=PATIENCE)
                self._words = dist.new_group(backend="gloo", timeout=PATIENCE_FOR_WORDS)

    @property
    def is_first(self) -> bool:
        """Whether this is the rank that writes and speaks."""
        return self.rank == 0

    def add_up(self, tensors: Sequence[Tensor]) -> None:
        """Replace every tensor by its sum over the ranks, in place; those of one dtype travel as one message."""
        if self.size == 1:
            return
        with _told(), torch.no_grad():
            for dtype in dict.fromkeys(t.dtype for t in tensors):
                own = [t for t in tensors if t.dtype == dtype]
                message = torch.cat([t.reshape(-1) for t in own])
                dist.all_reduce(message)
                for tensor, part in zip(own, message.split([t.numel() for t in own]), strict=True):
                    tensor.copy_(part.view_as(tensor))

    def any(self, flag: bool) -> bool:
        """Whether the flag is set on a rank. Raises TrainingError where one has ended."""
        if self.size == 1:
            return flag
        with _told():
            flags = torch.tensor(int(flag))
            dist.all_reduce(flags, dist.ReduceOp.MAX, group=self._words)
        return bool(flags)

    def agree(self, number: int) -> bool:
        """Whether a number is the same on every rank. Raises TrainingError where one has ended."""
        if self.size == 1:
            return True
        with _told():
            ends = torch.tensor([number, -number])
            dist.all_reduce(ends, dist.ReduceOp.MAX, group=self._words)
        return int(ends[0]) == -int(ends[1])

    def from_first(self, word: Any) -> Any:
        """What rank 0 says; the others' words are not heard. Raises TrainingError where a rank has ended."""
        if self.size == 1:
            return word
        words = [word]
        with _told():
            dist.broadcast_object_list(words, src=0, group=self._words)
        return words[0]

    def close(self) -> None:
        """Leave the others; harmless where there are none."""
        if self.size > 1 and dist.is_initialized():
            dist.destroy_process_group()


ALONE = Ranks()


def join_ranks() -> Ranks:
    """Join the processes that were started together; alone where there are none."""
    place = own_place()
    if place.size == 1:
        return ALONE
    return Ranks(place.rank, place.size, local_rank=place.local_rank, local_size=place.local_size)


class AgreedStop:
    """A request to stop that all ranks hear at the same place of their work, whichever of them it reached.

    To be asked by all ranks in the same order; once it says yes it says nothing else.
    """

    def __init__(self, own: Stop, ranks: Ranks) -> None:
        self._own, self._ranks, self._is_agreed = own, ranks, False

    @property
    def requested(self) -> bool:
        """Whether a rank was asked to stop."""
        self._is_agreed = self._is_agreed or self._ranks.any(self._own.requested)
        return self._is_agreed

    @property
    def reason(self) -> str | None:
        """Who asked; None while nobody did."""
        return self._own.reason or ("a signal to another process of the run" if self._is_agreed else None)

    @property
    def exit_code(self) -> int:
        """0 while nobody asked, then that of this process, or 75."""
        return self._own.exit_code or (EXIT_STOPPED if self._is_agreed else 0)


@contextmanager
def _told() -> Iterator[None]:
    """A lost connection is the end of the run, in words."""
    try:
        yield
    except RuntimeError as error:  # torch.distributed has no narrower kind for a connection that was closed
        reason = str(error).strip().splitlines()[0].split(". This is")[0]
        raise TrainingError(
            f"another process of this run has ended or cannot be reached ({reason}); the same command continues from "
            "the last state, with any number of processes"
        ) from error
