"""Map positions in the training stream to sequences, as pure functions of sizes and a seed. Does not import torch.

The sequence at position p is the p-th that training reads. For context length T, sequence i is the T + 1 tokens
[iS, iS + T] of the split. In a continuous token stream the stride S is T, so adjacent sequences share one token and n
tokens contain floor((n - 1) / T) sequences. With sequence packing or padding, S = T + 1 and no token is shared.

Loader v2 (`GroupOrder`) shuffles within groups of shards, and loader v1 (`RangeOrder`) within ranges of a fixed size.
Both visit each of their sequences exactly once, and support random access by position. A seed of None keeps file order.

Permutations come from NumPy's PCG64, seeded with `SeedSequence([seed, purpose, counter])`, which is stable across NumPy
releases. With several passes (`data.passes`), pass k >= 1 uses `SeedSequence([seed, purpose, counter, k])`.
"""

from bisect import bisect_right
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np

from llama_c4.config.schema import DataConfig
from llama_c4.data.cache import TokenSplit

_BYTES_PER_TOKEN = 2
MIB = 1 << 20


def count_required_group_tokens(
    total_sequences: int, *, shard_tokens: int, group_size: int, context_length: int, stride: int | None = None
) -> int:
    """Compute the tokens that loader v2 needs: full shard groups, plus the rest of their last sequence."""
    stride = stride or context_length
    group_tokens = group_size * shard_tokens
    num_groups = (total_sequences - 1) * stride // group_tokens + 1  # the last sequence starts in the last group
    num_sequences = -(-num_groups * group_tokens // stride)  # rounded up: all that start in these groups
    return (num_sequences - 1) * stride + context_length + 1


def count_required_tokens(data: DataConfig, *, total_sequences: int, context_length: int) -> int:
    """Compute the training tokens that a cache needs for the configured loader to deliver `total_sequences`.

    A run on a fixed subset (`data.fixed_tokens`) needs only the sequences of that subset. Loader v1 needs exactly
    `total_sequences` sequences. Loader v2 needs full shard groups plus the rest of the last sequence, although it also
    uses a partial last group if the source is exhausted. A multi-pass run needs only the tokens of one pass.
    """
    stride = context_length + 1 if data.has_separate_sequences else context_length
    if data.fixed_tokens is not None:
        total_sequences = data.fixed_tokens // context_length
    else:
        total_sequences = -(-total_sequences // data.passes)  # rounded up

    if data.fixed_tokens is not None or data.loader == "v1":
        return (total_sequences - 1) * stride + context_length + 1
    assert data.shuffle_group_size is not None
    return count_required_group_tokens(
        total_sequences,
        shard_tokens=data.shard_tokens,
        group_size=data.shuffle_group_size,
        context_length=context_length,
        stride=stride,
    )


def _check_positive(**sizes: int) -> None:
    for name, value in sizes.items():
        if isinstance(value, bool) or not isinstance(value, int) or value < 1:
            raise ValueError(f"{name}={value!r}: expected a positive integer")


def _draw_permutation(length: int, seed: int | None, *seed_keys: int, pass_index: int) -> np.ndarray:
    if seed is None:
        return np.arange(length)
    entropy = [seed, *seed_keys]
    if pass_index:
        entropy.append(pass_index)
    rng = np.random.default_rng(np.random.SeedSequence(entropy))
    return rng.permutation(length)


@dataclass(frozen=True)
class Span:
    """Consecutive sequences that are loaded and shuffled together.

    Attributes:
        file_index: Index of the group (v2) or range (v1) in file order.
        first_sequence: Index of the first sequence in file order.
        num_sequences: Number of sequences.
        first_position: Position in the training stream at which the span starts.
    """

    file_index: int
    first_sequence: int
    num_sequences: int
    first_position: int

    @property
    def end_position(self) -> int:
        return self.first_position + self.num_sequences


class _SpanOrder:
    """One pass that visits spans one after another, and shuffles the sequences within each."""

    seed: int | None
    pass_index: int
    _ends: list[int]  # the stream position after each span

    @property
    def num_spans(self) -> int:
        """Number of usable spans."""
        return len(self._ends)

    @property
    def capacity(self) -> int:
        """Number of sequences in all usable spans."""
        return self._ends[-1] if self._ends else 0

    def find_span(self, position: int) -> int:
        """Return the index, in the order of the visits, of the span that contains a stream position."""
        return bisect_right(self._ends, position)

    def permutation(self, span: Span) -> np.ndarray:
        """Return the shuffled sequence offsets within a span, int64 [num_sequences]."""
        return _draw_permutation(span.num_sequences, self.seed, 1, span.file_index, pass_index=self.pass_index)


class GroupOrder(_SpanOrder):
    """The order of loader v2: groups of consecutive shards in file order, with the sequences of each group shuffled.

    A sequence belongs to the group that contains its first token. If group g ends at token b_g, its sequences are
    [ceil(b_{g-1} / S), ceil(b_g / S)). A group is usable only if its last sequence is complete. This excludes a partial
    last group, whose order would change when the cache is extended. If the source is exhausted, the cache cannot be
    extended, so the full sequences of the last group are used too.

    Group g is always permuted entirely, with SeedSequence([seed, 1, g]), even if training stops inside it. The order
    therefore does not depend on the token budget.

    Args:
        split: The training split, of which only the sizes are read.
        pass_index: k, the index of this pass over the sequences.
        group_size: Shards per group.
        context_length: T, tokens per sequence.
        seed: Shuffle seed; None keeps file order.
    """

    def __init__(
        self, split: TokenSplit, pass_index: int = 0, *, group_size: int, context_length: int, seed: int | None
    ) -> None:
        _check_positive(group_size=group_size, context_length=context_length)
        self.seed = seed
        self.pass_index = pass_index
        stride = split.sequence_stride(context_length)

        num_tokens = 0
        sequence_ends = []  # for each group, the index after its last sequence
        for first_shard in range(0, len(split.shards), group_size):
            num_tokens += sum(shard.num_tokens for shard in split.shards[first_shard : first_shard + group_size])
            sequence_ends.append(-(-num_tokens // stride))  # rounded up

        num_full_sequences = max((num_tokens - context_length - 1) // stride + 1, 0)
        self._ends = [end for end in sequence_ends if end <= num_full_sequences]
        if split.complete and num_full_sequences > self.capacity:
            self._ends.append(num_full_sequences)

    def truncate(self, num_sequences: int) -> GroupOrder | None:
        """Restrict the order to the first `num_sequences` sequences; None if that is not a group boundary."""
        if num_sequences not in self._ends:
            return None
        truncated = copy(self)
        num_groups = self._ends.index(num_sequences) + 1
        truncated._ends = self._ends[:num_groups]
        return truncated

    def span(self, span_index: int) -> Span:
        """Return a group by index. Groups are visited in file order."""
        first = self._ends[span_index - 1] if span_index else 0
        return Span(
            file_index=span_index,
            first_sequence=first,
            num_sequences=self._ends[span_index] - first,
            first_position=first,
        )


class RangeOrder(_SpanOrder):
    """The order of loader v1: cut the first sequences into ranges, shuffle the ranges, then shuffle within each range.

    A range has floor(buffer bytes / (2 T)) sequences, and the last range has the remainder. The ranges are permuted
    with SeedSequence([seed, 0]), and the sequences of range r (in file order) with SeedSequence([seed, 1, r]). The
    order depends on `total_sequences`, and therefore on the token budget.

    Args:
        total_sequences: Number of sequences to use, counted from the start of the cache.
        pass_index: k, the index of this pass over the sequences.
        buffer_size_mib: Size of a range in MiB, at two bytes per token even if the cache has uint32 tokens.
        context_length: T, tokens per sequence.
        seed: Shuffle seed; None keeps file order.
    """

    def __init__(
        self, total_sequences: int, pass_index: int = 0, *, buffer_size_mib: int, context_length: int, seed: int | None
    ) -> None:
        _check_positive(buffer_size_mib=buffer_size_mib, context_length=context_length)
        self.seed = seed
        self.pass_index = pass_index
        self._sizes = {"buffer_size_mib": buffer_size_mib, "context_length": context_length}

        sequence_bytes = _BYTES_PER_TOKEN * context_length
        self.range_sequences = max(buffer_size_mib * MIB // sequence_bytes, 1)
        num_ranges = -(-total_sequences // self.range_sequences)  # rounded up

        self._order = _draw_permutation(num_ranges, seed, 0, pass_index=pass_index)
        first_sequences = self._order * self.range_sequences
        lengths = np.minimum(self.range_sequences, total_sequences - first_sequences)
        self._ends = np.cumsum(lengths).tolist()

    def truncate(self, num_sequences: int) -> RangeOrder:
        """Return the order of a cache with only the first `num_sequences` sequences."""
        return RangeOrder(num_sequences, **self._sizes, seed=self.seed, pass_index=self.pass_index)

    def span(self, span_index: int) -> Span:
        """Return a range by its index in the shuffled order."""
        index = int(self._order[span_index])
        first = self._ends[span_index - 1] if span_index else 0
        return Span(
            file_index=index,
            first_sequence=index * self.range_sequences,
            num_sequences=self._ends[span_index] - first,
            first_position=first,
        )


class PassOrder:
    """Several passes over the same M sequences. Pass k covers the positions [k·M, (k + 1)·M).

    Args:
        build_order: Returns the order of pass k. All passes have the same number of sequences and spans.
        passes: Number of passes.
    """

    def __init__(self, build_order: Callable[[int], GroupOrder | RangeOrder], *, passes: int) -> None:
        _check_positive(passes=passes)
        first_order = build_order(0)
        self._build_order = lru_cache(maxsize=2)(build_order)
        self._passes = passes
        self.pass_sequences = first_order.capacity
        self.capacity = passes * first_order.capacity
        self.num_spans = first_order.num_spans
        """Number of spans per pass."""

    def truncate(self, pass_sequences: int) -> PassOrder | None:
        """Restrict every pass to the first `pass_sequences` sequences; None if that is not a group boundary."""
        truncated = [self._build_order(k).truncate(pass_sequences) for k in range(self._passes)]
        orders = [order for order in truncated if order is not None]
        if not orders:
            return None
        return PassOrder(lambda pass_index: orders[pass_index], passes=self._passes)

    def span(self, span_index: int) -> Span:
        """Return a span by its index, counted over all passes."""
        pass_index, offset = divmod(span_index, self.num_spans)
        span = self._build_order(pass_index).span(offset)
        return replace(span, first_position=pass_index * self.pass_sequences + span.first_position)

    def find_span(self, position: int) -> int:
        """Return the index, counted over all passes, of the span that contains a stream position."""
        pass_index, offset = divmod(position, self.pass_sequences)
        return pass_index * self.num_spans + self._build_order(pass_index).find_span(offset)

    def permutation(self, span: Span) -> np.ndarray:
        """Return the shuffled sequence offsets within a span, int64 [num_sequences]."""
        pass_index = span.first_position // self.pass_sequences
        return self._build_order(pass_index).permutation(span)


def build_multi_pass_order(build_order: Callable[[int], GroupOrder | RangeOrder], passes: int) -> Order:
    """Chain the orders of `passes` passes. A single pass needs no `PassOrder`."""
    return build_order(0) if passes == 1 else PassOrder(build_order, passes=passes)


Order = GroupOrder | RangeOrder | PassOrder
