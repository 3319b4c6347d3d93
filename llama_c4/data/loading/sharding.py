"""Divide the training stream among data-parallel ranks (`RankStream`), or among N decentralized workers.

The workers' batches have shape [N, batch size, context length], written [N, B, T]. `topology.streams` selects:

    split      the workers partition one stream: worker i gets sequences i, i + N, i + 2N, …
    shared     every worker reads the same sequences
    separate   every worker reads a separate stream

With `split`, a stream position counts the sequences of all workers. Otherwise it counts the sequences of one worker.
If the workers are spread over ranks, positions stay the same, and a rank's batches have only its own workers' rows.
"""

from collections.abc import Mapping, Sequence
from typing import Any, final

import torch

from llama_c4.config.errors import CheckpointError
from llama_c4.data.batch import IGNORE_INDEX, Batch, split_among_workers
from llama_c4.data.loading.loader import SequenceStream, StreamWrapper


@final
class SplitStream(StreamWrapper):
    """A `SequenceStream` that assigns the sequences of one stream to the workers round-robin."""

    def __init__(self, stream: SequenceStream, num_workers: int, workers: range | None = None) -> None:
        """Split the stream among `num_workers`, and return the sequences of `workers` (default: all)."""
        super().__init__(stream)
        self._num_workers = num_workers
        self._rows = _to_slice(workers)

    def batch(self, first: int, count: int) -> Batch:
        """Return the sequences [first, first + count) as [N, count / N, T]. Both arguments must be multiples of N."""
        if first % self._num_workers:
            raise ValueError(f"position {first} is not a multiple of {self._num_workers} workers")
        batch = split_among_workers(self.stream.batch(first, count), self._num_workers)
        tokens = batch.tokens[self._rows].contiguous()
        targets = batch.targets[self._rows].contiguous()
        if len(targets) == self._num_workers:
            return Batch(tokens, targets, batch.num_targets)

        # `batch.num_targets` covers all workers. Counting waits for the device, so count only if there is padding.
        is_padded = batch.num_targets < batch.targets.numel()
        num_targets = int((targets != IGNORE_INDEX).sum()) if is_padded else targets.numel()
        return Batch(tokens, targets, num_targets)


@final
class SharedStream(StreamWrapper):
    """A `SequenceStream` that gives every worker the same sequences."""

    def __init__(self, stream: SequenceStream, num_workers: int) -> None:
        super().__init__(stream)
        self._num_workers = num_workers

    def batch(self, first: int, count: int) -> Batch:
        """Return the sequences [first, first + count), repeated for every worker, [N, count, T]."""
        batch = self.stream.batch(first, count)
        tokens = batch.tokens.expand(self._num_workers, *batch.tokens.shape).contiguous()
        targets = batch.targets.expand(self._num_workers, *batch.targets.shape).contiguous()
        return Batch(tokens, targets, batch.num_targets * self._num_workers)


@final
class SeparateStreams:
    """A `SequenceStream` with one stream per worker. A stream that several workers share is read only once."""

    def __init__(self, streams: Sequence[SequenceStream], workers: range | None = None) -> None:
        """Read only the streams of `workers` (default: all). The state and digest cover all streams."""
        self._streams = list(streams)
        self._read_streams = self._streams[_to_slice(workers)]

    def batch(self, first: int, count: int) -> Batch:
        """Return the sequences [first, first + count) of each worker's stream, [N, count, T]."""
        batch_by_stream = {stream: stream.batch(first, count) for stream in dict.fromkeys(self._read_streams)}
        batches = [batch_by_stream[stream] for stream in self._read_streams]
        tokens = torch.stack([batch.tokens for batch in batches])
        targets = torch.stack([batch.targets for batch in batches])
        num_targets = sum(batch.num_targets for batch in batches)
        return Batch(tokens, targets, num_targets)

    def state_dict(self, position: int) -> dict[str, Any]:
        """Return the state of each worker's stream."""
        return {"workers": [stream.state_dict(position) for stream in self._streams]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the state of each worker's stream."""
        saved = state.get("workers")
        if not isinstance(saved, list) or len(saved) != len(self._streams):
            raise CheckpointError(f"the checkpoint's data loader state does not match {len(self._streams)} workers")
        for stream, stream_state in zip(self._streams, saved, strict=True):
            stream.load_state_dict(stream_state)

    def digest(self, num_sequences: int) -> str:
        """Join the distinct digests of the workers' streams."""
        digests = [stream.digest(num_sequences) for stream in dict.fromkeys(self._streams)]
        return " ".join(dict.fromkeys(digests))

    def close(self) -> None:
        for stream in dict.fromkeys(self._streams):
            stream.close()


def _to_slice(workers: range | None) -> slice:
    return slice(None) if workers is None else slice(workers.start, workers.stop)


@final
class RankStream(StreamWrapper):
    """The training stream of one data-parallel rank.

    From the sequences [first, first + count), rank r gets [first + r·B, first + (r + 1)·B). The ranks therefore get the
    micro-batches that a single process would read one after another. In the last gradient accumulation step before an
    optimizer step, some ranks may get empty batches.

    Args:
        stream: The global stream.
        rank: r, the index of this process.
        micro_batch_size: B, sequences per micro-batch.
        context_length: T, tokens per sequence.
    """

    def __init__(self, stream: SequenceStream, *, rank: int, micro_batch_size: int, context_length: int) -> None:
        super().__init__(stream)
        self._rank = rank
        self._micro_batch_size = micro_batch_size
        empty = torch.empty((0, context_length), dtype=torch.int64)
        self._empty_batch = Batch(empty, empty, 0)

    def batch(self, first: int, count: int) -> Batch:
        """Return this rank's share of the sequences [first, first + count), [b, T] with 0 <= b <= B."""
        start = first + self._rank * self._micro_batch_size
        num_rows = min(self._micro_batch_size, first + count - start)
        return self.stream.batch(start, num_rows) if num_rows > 0 else self._empty_batch
