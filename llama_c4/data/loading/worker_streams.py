"""One training stream for N workers: how each of them gets its blocks. Batches are [N, B, T].

split      the blocks of one stream are dealt out: worker i gets i, i + N, i + 2N, … of it
shared     every worker reads the same blocks
separate   every worker reads a stream of its own

With split a position counts the blocks of all workers together, with the others those of one worker.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, final

import torch

from llama_c4.config.errors import CheckpointError
from llama_c4.data.batch import Batch, for_workers
from llama_c4.data.loading.loader import BlockStream, PartOfStream


@final
class SplitStream(PartOfStream):
    """Deals one stream out; implements `BlockStream`."""

    def __init__(self, stream: BlockStream, num_workers: int) -> None:
        super().__init__(stream)
        self._num_workers = num_workers

    def batch(self, first: int, count: int) -> Batch:
        """The blocks at positions [first, first + count), [N, count / N, T]; both must be multiples of N."""
        if first % self._num_workers:
            raise ValueError(f"position {first} is not the start of a turn of {self._num_workers} workers")
        dealt = for_workers(self.whole.batch(first, count), self._num_workers)
        return Batch(dealt.tokens.contiguous(), dealt.targets.contiguous(), dealt.num_targets)


@final
class SharedStream(PartOfStream):
    """Gives every worker the same blocks; implements `BlockStream`."""

    def __init__(self, stream: BlockStream, num_workers: int) -> None:
        super().__init__(stream)
        self._num_workers = num_workers

    def batch(self, first: int, count: int) -> Batch:
        """The blocks at positions [first, first + count) for every worker, [N, count, T]."""
        batch = self.whole.batch(first, count)
        tokens, targets = (x.expand(self._num_workers, *x.shape).contiguous() for x in (batch.tokens, batch.targets))
        return Batch(tokens, targets, batch.num_targets * self._num_workers)


@final
class SeparateStreams:
    """Gives every worker its own stream; implements `BlockStream`. A stream that several share is read once for all."""

    def __init__(self, streams: Sequence[BlockStream]) -> None:
        self._streams = list(streams)

    def batch(self, first: int, count: int) -> Batch:
        """The blocks at positions [first, first + count) of every worker's stream, [N, count, T]."""
        read = {id(stream): stream.batch(first, count) for stream in self._distinct()}
        batches = [read[id(stream)] for stream in self._streams]
        return Batch(
            torch.stack([batch.tokens for batch in batches]),
            torch.stack([batch.targets for batch in batches]),
            sum(batch.num_targets for batch in batches),
        )

    def state_dict(self, cursor: int) -> dict[str, Any]:
        """The state of every stream."""
        return {"workers": [stream.state_dict(cursor) for stream in self._streams]}

    def check_state(self, state: Mapping[str, Any]) -> None:
        """Raise CheckpointError unless every stream continues its own."""
        saved = state.get("workers")
        if not isinstance(saved, list) or len(saved) != len(self._streams):
            raise CheckpointError(f"the checkpoint's stream state is not that of {len(self._streams)} workers")
        for stream, own in zip(self._streams, saved, strict=True):
            stream.check_state(own)

    def digest(self, num_blocks: int) -> str:
        """Those of the workers, each once where all read the same."""
        return " ".join(dict.fromkeys(stream.digest(num_blocks) for stream in self._distinct()))

    def close(self) -> None:
        for stream in self._distinct():
            stream.close()

    def _distinct(self) -> list[BlockStream]:
        return list({id(stream): stream for stream in self._streams}.values())
