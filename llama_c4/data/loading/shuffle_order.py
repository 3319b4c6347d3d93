"""Which block stands where in the training stream: pure functions of sizes and a seed, numpy only.

A *block* is T targets: block i of a stream of tokens is tokens [iT, iT + T], so neighbours share one look-ahead
token, and n tokens hold floor((n - 1) / T) of them. Packed rows share none: block i is tokens [iS, iS + T] with the
distance S = T + 1. Both orders visit every block of their range exactly once, and
what stands at a position can be computed without the positions before it. A seed of None keeps the order of the
files.

The generators are numpy's PCG64, seeded with `SeedSequence([seed, purpose, counter])`, which numpy keeps stable
across releases. Where a stream goes over its blocks several times (`data.passes`), pass k = 0, 1, … has the seeds of
the first one with k behind them: `SeedSequence([seed, purpose, counter, k])` from k = 1 on.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np

from llama_c4.config.schema import DataConfig, MarkovConfig

BYTES_PER_TOKEN = 2
MIB = 1 << 20


def group_tokens_needed(
    total_blocks: int, *, shard_tokens: int, group_size: int, context_length: int, distance: int | None = None
) -> int:
    """Tokens that loader v2 needs for a number of blocks: whole groups and the rest of the last block."""
    distance = distance or context_length
    group_tokens = group_size * shard_tokens
    groups = (total_blocks - 1) * distance // group_tokens + 1  # the last block needed starts in the last of them
    blocks = -(-groups * group_tokens // distance)
    return (blocks - 1) * distance + context_length + 1


def tokens_needed(data: DataConfig, *, total_blocks: int, context_length: int) -> int:
    """Training tokens that a cache must hold before the chosen loader can deliver a number of blocks.

    A fixed set needs its own blocks, v1 all blocks; v2 needs whole groups of shards and the rest of the last block. (A
    source that comes to its end before that still gives its last group.) Several passes need as much as one of them.
    """
    distance = context_length + is_packed(data)
    if data.fixed_tokens is not None:
        total_blocks = data.fixed_tokens // context_length
    else:
        total_blocks = -(-total_blocks // data.passes)
    if data.fixed_tokens is not None or data.loader == "v1":
        return (total_blocks - 1) * distance + context_length + 1
    assert data.shuffle_group_size is not None
    return group_tokens_needed(
        total_blocks,
        shard_tokens=data.shard_tokens,
        group_size=data.shuffle_group_size,
        context_length=context_length,
        distance=distance,
    )


def is_packed(data: DataConfig) -> bool:
    """Whether the training tokens are packed rows, which share none."""
    return not isinstance(data, MarkovConfig) and data.longest_document is not None


def _check_positive(**sizes: int) -> None:
    for name, value in sizes.items():
        if isinstance(value, bool) or not isinstance(value, int) or value < 1:
            raise ValueError(f"{name}={value!r} is not a positive integer")


def _permutation(length: int, seed: int | None, *place: int, pass_index: int) -> np.ndarray:
    if seed is None:
        return np.arange(length)
    entropy = [seed, *place, *([pass_index] if pass_index else [])]
    return np.random.default_rng(np.random.SeedSequence(entropy)).permutation(length)


@dataclass(frozen=True)
class Span:
    """Consecutive blocks of the token stream that lie in memory together, shuffled among themselves.

    Attributes:
        index: Which group (v2) or range (v1), counted in file order.
        first_block: The first block, in file order.
        num_blocks: How many blocks.
        first_position: Where in the training stream its first row stands.
    """

    index: int
    first_block: int
    num_blocks: int
    first_position: int

    @property
    def end_position(self) -> int:
        return self.first_position + self.num_blocks


class GroupOrder:
    """Loader v2: groups of consecutive shards in file order, the blocks of a group shuffled together.

    A block belongs to the group of its first token. With b_g the end of group g in tokens, its blocks are
    [ceil(b_{g-1} / S), ceil(b_g / S)), and it is usable if the last token of the last of them exists. An incomplete
    last group is left out by that rule: shuffling what there is of it would give another order once the cache is
    extended. Only where the source has come to its end, so that the cache can never be extended, is the last group
    whole as it is, and its full blocks are used. Group g is permuted by SeedSequence([seed, 1, g]) over the whole
    group, even if training stops inside it; hence the stream does not depend on the budget.

    Args:
        shard_tokens: Tokens of every shard, in file order.
        group_size: Consecutive shards of one group.
        context_length: T, targets of a block.
        seed: Seed of the order; None keeps the order of the files.
        complete: Whether the source has come to its end.
        pass_index: k, which pass over the blocks this is.
        distance: S, tokens from one block to the next; None is T.
    """

    def __init__(
        self,
        shard_tokens: Sequence[int],
        *,
        group_size: int,
        context_length: int,
        seed: int | None,
        complete: bool,
        pass_index: int = 0,
        distance: int | None = None,
    ) -> None:
        _check_positive(group_size=group_size, context_length=context_length)
        self.seed, self.pass_index = seed, pass_index
        token_ends = [0, *np.cumsum(np.asarray(shard_tokens, dtype=np.int64)).tolist()]
        num_tokens = token_ends[-1]
        group_ends = [
            token_ends[min(i, len(shard_tokens))] for i in range(group_size, len(shard_tokens) + group_size, group_size)
        ]
        distance = distance or context_length
        block_ends = [-(-end // distance) for end in group_ends]
        full_blocks = max((num_tokens - context_length - 1) // distance + 1, 0)
        self._ends = [end for end in block_ends if end <= full_blocks]
        if complete and full_blocks > self.capacity:
            self._ends.append(full_blocks)

    @property
    def num_spans(self) -> int:
        """Usable groups."""
        return len(self._ends)

    @property
    def capacity(self) -> int:
        """Blocks of all usable groups."""
        return self._ends[-1] if self._ends else 0

    def first(self, blocks: int) -> GroupOrder | None:
        """The order of the first blocks, as it was before the cache grew; None where they end inside a group."""
        if blocks not in self._ends:
            return None
        shorter = copy(self)
        shorter._ends = self._ends[: self._ends.index(blocks) + 1]
        return shorter

    def span(self, place: int) -> Span:
        """The group at a place of the stream; v2 visits them in file order."""
        first = self._ends[place - 1] if place else 0
        return Span(index=place, first_block=first, num_blocks=self._ends[place] - first, first_position=first)

    def place_of(self, position: int) -> int:
        """The group that holds a position of the stream."""
        return bisect_right(self._ends, position)

    def rows(self, span: Span) -> np.ndarray:
        """Row of the group, counted from its first block, at each of its positions: int64 [num_blocks]."""
        return _permutation(span.num_blocks, self.seed, 1, span.index, pass_index=self.pass_index)


class RangeOrder:
    """Loader v1: sequence-aligned ranges over a selected prefix, shuffled globally and then each inside.

    A range is floor(buffer bytes / (2 T)) blocks, the last one the rest of the prefix. The ranges are ordered by
    SeedSequence([seed, 0]) over all of them, the rows of range r (counted in file order) by SeedSequence([seed, 1, r]).
    The order depends on the prefix, and so on the budget.

    Args:
        total_blocks: Blocks of the selected prefix.
        buffer_size_mib: Size of a range in MiB of uint16 tokens.
        context_length: T, targets of a block.
        seed: Seed of the order; None keeps the order of the files.
        pass_index: k, which pass over the blocks this is.
    """

    def __init__(
        self, total_blocks: int, *, buffer_size_mib: int, context_length: int, seed: int | None, pass_index: int = 0
    ) -> None:
        _check_positive(buffer_size_mib=buffer_size_mib, context_length=context_length)
        self.seed, self.pass_index = seed, pass_index
        self._sizes = {"buffer_size_mib": buffer_size_mib, "context_length": context_length}
        self.capacity = total_blocks
        self.range_blocks = max(buffer_size_mib * MIB // (BYTES_PER_TOKEN * context_length), 1)
        self.num_spans = -(-total_blocks // self.range_blocks)
        self._order = _permutation(self.num_spans, seed, 0, pass_index=pass_index)
        lengths = np.minimum(self.range_blocks, total_blocks - self._order * self.range_blocks)
        self._ends = np.cumsum(lengths).tolist()

    def first(self, blocks: int) -> RangeOrder:
        """The order of the first blocks, as it was before the cache grew."""
        return RangeOrder(blocks, **self._sizes, seed=self.seed, pass_index=self.pass_index)

    def span(self, place: int) -> Span:
        """The range at a place of the stream."""
        index, first = int(self._order[place]), self._ends[place - 1] if place else 0
        return Span(
            index=index,
            first_block=index * self.range_blocks,
            num_blocks=self._ends[place] - first,
            first_position=first,
        )

    def place_of(self, position: int) -> int:
        """The place in the order of ranges that holds a position of the stream."""
        return bisect_right(self._ends, position)

    def rows(self, span: Span) -> np.ndarray:
        """Row of the range, counted from its first block, at each of its positions: int64 [num_blocks]."""
        return _permutation(span.num_blocks, self.seed, 1, span.index, pass_index=self.pass_index)


class PassOrder:
    """One order after another over the same blocks: pass k has the positions [k·M, (k + 1)·M).

    Args:
        order_of: The order of pass k; all have M blocks and as many spans.
        passes: How many.
    """

    def __init__(self, order_of: Callable[[int], GroupOrder | RangeOrder], *, passes: int) -> None:
        _check_positive(passes=passes)
        first = order_of(0)
        self._order_of, self._passes = lru_cache(maxsize=2)(order_of), passes
        self.pass_blocks = first.capacity
        self.capacity = passes * first.capacity
        self.num_spans = first.num_spans
        """Spans of one pass; the others have such ones again."""

    def over(self, pass_blocks: int) -> PassOrder | None:
        """As many passes over the first blocks alone, as they were before the cache grew; None if none ended there."""
        shorter = [self._order_of(k).first(pass_blocks) for k in range(self._passes)]
        orders = [order for order in shorter if order is not None]
        return PassOrder(orders.__getitem__, passes=self._passes) if orders else None

    def span(self, place: int) -> Span:
        """The span at a place of the stream."""
        k, inner = divmod(place, self.num_spans)
        span = self._order_of(k).span(inner)
        return replace(span, first_position=k * self.pass_blocks + span.first_position)

    def place_of(self, position: int) -> int:
        """The place in the order of all spans that holds a position of the stream."""
        k, inner = divmod(position, self.pass_blocks)
        return k * self.num_spans + self._order_of(k).place_of(inner)

    def rows(self, span: Span) -> np.ndarray:
        """Row of the span, counted from its first block, at each of its positions: int64 [num_blocks]."""
        return self._order_of(span.first_position // self.pass_blocks).rows(span)


def in_passes(order_of: Callable[[int], GroupOrder | RangeOrder], passes: int) -> Order:
    """The order of several passes; that of the first alone where there is one."""
    return order_of(0) if passes == 1 else PassOrder(order_of, passes=passes)


Order = GroupOrder | RangeOrder | PassOrder
