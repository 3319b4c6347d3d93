"""One virtual epoch as the tokens of an analysis: the first one again, or as many tokens that no update has seen.

The blocks and batches are those of training. Packed workers that share one stream take every N-th row of an update, so
an update gives N batches.

Letters: N workers among which updates are dealt out, T targets of a block.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import takewhile

import torch

from llama_c4.config.errors import DataError
from llama_c4.config.schema import DataConfig, RunConfig
from llama_c4.config.workers import data_seed, dealt_workers, entries
from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.loader import BlockStream, build_stream
from llama_c4.data.loading.loader_v2 import open_group_stream
from llama_c4.data.loading.shuffle_order import GroupOrder, group_tokens_needed
from llama_c4.run.estimate import plan_of, takes_whole_set
from llama_c4.training_plan import TrainingPlan


@dataclass(frozen=True, eq=False)
class Epoch:
    """Attributes:
    name: `seen` or `unseen`.
    stream: Its blocks, and others.
    updates: Positions of the blocks of each update, one behind the other.
    num_workers: N.
    context_length: T.
    """

    name: str
    stream: BlockStream
    updates: tuple[range, ...]
    num_workers: int
    context_length: int

    @property
    def num_blocks(self) -> int:
        return self.updates[-1].stop - self.updates[0].start

    @property
    def num_batches(self) -> int:
        """Batches that one model took in these updates: N an update."""
        return len(self.updates) * self.num_workers

    def blocks(self, size: int, *, first: int = 0) -> Iterator[Batch]:
        """All blocks from the first-th on, `size` at a time; the last piece may be smaller."""
        return self._pieces(range(self.updates[0].start + first, self.updates[-1].stop), size, 0, 1)

    def batch(self, index: int, size: int) -> Iterator[Batch]:
        """The blocks of the index-th batch, `size` at a time: those of one worker in one update."""
        update, worker = divmod(index, self.num_workers)
        return self._pieces(self.updates[update], size, worker, self.num_workers)

    def _pieces(self, places: range, size: int, start: int, stride: int) -> Iterator[Batch]:
        for first in range(places.start, places.stop, size * stride):
            piece = self.stream.batch(first, min(size * stride, places.stop - first))
            tokens, targets = piece.tokens[start::stride], piece.targets[start::stride]
            yield Batch(tokens, targets, targets.numel())  # full blocks: a probe set checks the number


def open_epoch(
    config: RunConfig,
    cache: TokenCache,
    *,
    name: str,
    worker: int | None,
    num_updates: int | None,
    device: torch.device,
) -> Epoch:
    """The epoch of an analysis.

    Args:
        name: `seen`: virtual epoch 1 in the order of training. `unseen`: as many blocks, from the first group of shards
            on that training has read nothing of, in the order in which loader v2 would go on.
        worker: Whose stream, where packed workers have one each.
        num_updates: The first so many updates alone; None takes all.
    Raises:
        DataError: The cache holds no such tokens; says how many would be enough.
    """
    plan = plan_of(config)
    wanted = min(num_updates or plan.num_updates, plan.num_updates)
    first_epoch = takewhile(lambda update: update.epoch == 1, map(plan.update, range(wanted)))
    updates = [range(update.first_block, update.end_block) for update in first_epoch]
    workers = dealt_workers(config.topology)
    seed = entries(data_seed(config.runtime), (worker or 0) + 1)[worker or 0]
    if name == "seen":
        stream = build_stream(
            replace(config.data, prefetch=False),  # type: ignore[type-var]  # mypy knows no pydantic dataclass
            cache,
            context_length=plan.context_length,
            seed=seed,
            total_blocks=plan.total_blocks,
            device=device,
            num_workers=workers,
            takes_whole_set=takes_whole_set(config.data, config.training),
        )
    else:
        stream, start = _open_unseen(config.data, cache, plan, num_blocks=updates[-1].stop, seed=seed, device=device)
        updates = [range(start + places.start, start + places.stop) for places in updates]
    return Epoch(name, stream, tuple(updates), workers, plan.context_length)


def _open_unseen(
    data: DataConfig, cache: TokenCache, plan: TrainingPlan, *, num_blocks: int, seed: int, device: torch.device
) -> tuple[BlockStream, int]:
    """The stream of loader v2, and the position of the first group behind all that training has read."""
    length, group_size = plan.context_length, data.shuffle_group_size or 1
    fixed = data.fixed_tokens
    trained = plan.total_blocks if fixed is None else fixed // length
    order = GroupOrder(
        [shard.num_tokens for shard in cache.train.shards],
        group_size=group_size,
        context_length=length,
        seed=None,
        complete=cache.train.complete,
        distance=cache.train.distance(length),
    )
    # Loader v1 may have read into a last group that is no whole one: nothing lies behind that.
    last = min(trained, order.capacity) - 1
    start = order.span(order.place_of(last)).end_position if last >= 0 else 0
    if start + num_blocks > order.capacity:
        needed = group_tokens_needed(
            start + num_blocks,
            shard_tokens=data.shard_tokens,
            group_size=group_size,
            context_length=length,
            distance=cache.train.distance(length),
        )
        raise DataError(
            f"analysis.epochs=[unseen]: {cache.path} has {cache.train.num_tokens} training tokens, and an epoch behind "
            f"those that the run has read ends at token {needed}{_way_out(cache, needed)}"
        )
    stream = open_group_stream(
        cache,
        context_length=length,
        group_size=group_size,
        seed=seed if data.shuffle_blocks else None,
        total_blocks=start + num_blocks,
        device=device,
        prefetch=False,
    )
    return stream, start


def _way_out(cache: TokenCache, needed: int) -> str:
    if cache.train.complete:
        return ", but its corpus holds no more; set analysis.epochs=[seen], or fewer analysis.updates"
    return (
        f"; prepare more with the settings of the run: `llama-c4 prepare … data.train_tokens={needed}`, or set "
        "analysis.epochs=[seen]"
    )
