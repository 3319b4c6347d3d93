"""One virtual epoch of data for an analysis: the run's first, or as many tokens that the run never trained on.

Sequences and batches are formed as in training. If N workers share one data stream, each takes every N-th sequence of
an update, so one update yields N batches.

Notation: N = number of workers that split each update, T = tokens per sequence.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import torch

from llama_c4.config.errors import DataError
from llama_c4.config.schema import DataConfig, RunConfig
from llama_c4.config.workers import broadcast_to_workers, data_seed
from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.loader import SequenceStream, build_stream, open_group_stream
from llama_c4.data.loading.shuffle_order import GroupOrder, count_required_group_tokens
from llama_c4.run.checks.estimate import build_run_plan, is_batch_whole_set
from llama_c4.training_plan import TrainingPlan


@dataclass(frozen=True, eq=False)
class Epoch:
    """A contiguous range of a stream of sequences, divided into updates.

    Attributes:
        name: `seen` or `unseen`.
        stream: Data stream that contains the epoch.
        updates: Consecutive ranges of sequence positions, one per update.
        num_workers: N.
        context_length: T.
    """

    name: str
    stream: SequenceStream
    updates: tuple[range, ...]
    num_workers: int
    context_length: int

    @property
    def num_sequences(self) -> int:
        return self.updates[-1].stop - self.updates[0].start

    @property
    def num_batches(self) -> int:
        """Number of per-worker batches in the epoch, N per update."""
        return len(self.updates) * self.num_workers

    def iter_sequences(self, size: int, *, first: int = 0) -> Iterator[Batch]:
        """Iterate over the sequences from offset `first` in chunks of `size`. The last chunk may be smaller."""
        positions = range(self.updates[0].start + first, self.updates[-1].stop)
        return self._iter_chunks(positions, size, start=0, stride=1)

    def batch(self, index: int, size: int) -> Iterator[Batch]:
        """Iterate over one batch (one worker's sequences in one update) in chunks of `size`."""
        update, worker = divmod(index, self.num_workers)
        return self._iter_chunks(self.updates[update], size, start=worker, stride=self.num_workers)

    def _iter_chunks(self, positions: range, size: int, start: int, stride: int) -> Iterator[Batch]:
        for first in range(positions.start, positions.stop, size * stride):
            chunk = self.stream.batch(first, min(size * stride, positions.stop - first))
            tokens = chunk.tokens[start::stride]
            targets = chunk.targets[start::stride]
            yield Batch(tokens, targets, targets.numel())  # there is no padding; ProbeSet verifies the count


def open_epoch(
    config: RunConfig,
    cache: TokenCache,
    *,
    name: str,
    worker: int | None,
    num_updates: int | None,
    device: torch.device,
) -> Epoch:
    """Open the epoch for an analysis.

    Args:
        config: The run's config.
        cache: The run's tokenized corpus.
        name: `seen` is the first epoch in training order. `unseen` has the same number of sequences, and starts at the
            first shard group (shards that are shuffled together) that training did not read. It is always read with
            version 2 of the data loader.
        worker: Worker whose stream to use, if each worker has its own stream.
        num_updates: Use only the first `num_updates` updates; None uses all.
        device: Device of the batches.

    Raises:
        DataError: The cache has too few tokens. The message gives the required number.
    """
    plan = build_run_plan(config)
    max_updates = min(num_updates or plan.num_updates, plan.num_updates)
    updates = []
    for index in range(max_updates):
        update = plan.update(index)
        if update.epoch != 1:
            break
        updates.append(range(update.first_sequence, update.end_sequence))

    num_workers = config.topology.num_data_shards
    worker_index = worker or 0
    seeds = broadcast_to_workers(data_seed(config.runtime), worker_index + 1)
    seed = seeds[worker_index]
    if name == "seen":
        stream = build_stream(
            replace(config.data, prefetch=False),
            cache,
            context_length=plan.context_length,
            seed=seed,
            total_sequences=plan.total_sequences,
            device=device,
            num_workers=num_workers,
            is_full_batch=is_batch_whole_set(config.data, config.training),
        )
    else:
        stream, start = _open_unseen(config.data, cache, plan, num_sequences=updates[-1].stop, seed=seed, device=device)
        updates = [range(start + positions.start, start + positions.stop) for positions in updates]
    return Epoch(name, stream, tuple(updates), num_workers, plan.context_length)


def _open_unseen(
    data: DataConfig, cache: TokenCache, plan: TrainingPlan, *, num_sequences: int, seed: int, device: torch.device
) -> tuple[SequenceStream, int]:
    """Open a loader v2 stream, and return it with the position of the first shard group after the training data."""
    context_length = plan.context_length
    group_size = data.shuffle_group_size or 1
    fixed_tokens = data.fixed_tokens
    num_trained_sequences = plan.total_sequences if fixed_tokens is None else fixed_tokens // context_length
    order = GroupOrder(cache.train, group_size=group_size, context_length=context_length, seed=None)

    # Loader v1 may have read into an incomplete last group, in which case no unseen group remains.
    last_trained_sequence = min(num_trained_sequences, order.capacity) - 1
    start = 0
    if last_trained_sequence >= 0:
        last_trained_group = order.span(order.find_span(last_trained_sequence))
        start = last_trained_group.end_position

    if start + num_sequences > order.capacity:
        required_tokens = count_required_group_tokens(
            start + num_sequences,
            shard_tokens=data.shard_tokens,
            group_size=group_size,
            context_length=context_length,
            stride=cache.train.sequence_stride(context_length),
        )
        if cache.train.complete:
            hint = "The corpus has no more tokens. Set analysis.epochs=[seen] or reduce analysis.updates."
        else:
            hint = (
                f"Prepare more with the run's settings (`llama-c4 prepare … data.train_tokens={required_tokens}`), "
                "or set analysis.epochs=[seen]."
            )
        raise DataError(
            f"analysis.epochs=[unseen]: {cache.path} has {cache.train.num_tokens} training tokens, but an unseen "
            f"evaluation interval after the run's training data needs {required_tokens}. {hint}"
        )

    stream = open_group_stream(
        cache,
        context_length=context_length,
        group_size=group_size,
        seed=seed if data.shuffle_blocks else None,
        total_sequences=start + num_sequences,
        device=device,
        prefetch=False,
    )
    return stream, start
