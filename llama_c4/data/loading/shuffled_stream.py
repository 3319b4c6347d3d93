"""Stream the sequences of a token cache in a seeded order, and hash that order.

The stream reads one `Span` at a time, and converts sequences to int64 only when it assembles a batch.
"""

import hashlib
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.lib.stride_tricks import sliding_window_view

from llama_c4.config.errors import CheckpointError
from llama_c4.data.batch import Batch, BatchBuffer
from llama_c4.data.cache import TokenCache, TokenSplit
from llama_c4.data.loading.shuffle_order import Order, PassOrder, Span

OrderSettings = dict[str, int | str | None]

_SETTING_LABELS = {
    "cache_identity": "the token cache (data.cache_dir)",
    "context_length": "model.context_length",
    "shuffle_group_size": "data.shuffle_group_size",
    "buffer_size_mib": "data.buffer_size_mib",
    "total_blocks": "the token budget in sequences (which determines the order of loader v1)",
    "seed": "runtime.data_seed or, if unset, runtime.seed",
    "pass_blocks": "the number of sequences per pass (data.passes), which grows with the cache,",
}

# Tokens per read call; few enough that a cancelled prefetch stops within milliseconds.
READ_TOKENS = 1 << 22


@dataclass(frozen=True, eq=False)
class _LoadedSpan:
    """A span in memory.

    Attributes:
        sequences: Views into `buffer`, [num_sequences, T + 1].
        permutation: Indices into `sequences`, in shuffled order.
    """

    span_index: int
    span: Span
    buffer: np.ndarray
    sequences: np.ndarray
    permutation: np.ndarray


class ShuffledStream:
    """A `SequenceStream` with random access by position, optimized for sequential reads.

    One span is active at a time, and with `prefetch` a background thread reads the next span. At most two buffers
    exist, and they are reused alternately. Each read covers exactly the tokens of the span's sequences.

    Attributes:
        capacity: Number of sequences in the stream.

    Args:
        cache: The cache whose training split is read.
        order: Maps stream positions to sequences.
        context_length: T, tokens per sequence.
        device: Device of the batches.
        prefetch: Read ahead in a background thread.
        num_positions: Number of sequences that the run will read. Spans beyond them are not prefetched.
        settings: The settings that determine the order, such as the loader's `version` and `cache_identity`. They are
            saved in checkpoints and compared on resume.
    """

    def __init__(
        self,
        cache: TokenCache,
        order: Order,
        *,
        context_length: int,
        device: torch.device,
        prefetch: bool,
        num_positions: int,
        settings: OrderSettings,
    ) -> None:
        self._split = cache.train
        self._context_length = context_length
        self._device = device
        self._stride = cache.train.sequence_stride(context_length)
        self._ancestors = cache.ancestors
        self._settings = settings
        self._num_positions = num_positions
        self._prefetch = prefetch
        self._set_order(order)

        self._active: _LoadedSpan | None = None
        self._pending_read: _Prefetch | None = None
        self._free_buffers: list[np.ndarray] = []
        self._closed = False

    def _set_order(self, order: Order) -> None:
        self._order = order
        self.capacity = order.capacity
        if isinstance(order, PassOrder):
            self._settings = {**self._settings, "pass_blocks": order.pass_sequences}
        self._last_prefetched_span = order.find_span(self._num_positions - 1) if self._prefetch else -1

    def batch(self, first: int, count: int) -> Batch:
        """Return the sequences at positions [first, first + count), in order.

        Raises:
            ValueError: The positions are out of range, or the stream is closed.
            DataError: The tokens cannot be read. This also closes the stream.
        """
        if self._closed:
            raise ValueError("the data loader is closed")
        if first < 0 or count < 1 or first + count > self.capacity:
            raise ValueError(f"sequences [{first}, {first + count}) are out of range: the loader has {self.capacity}")
        try:
            return self._gather(first, count)
        except BaseException:
            # An interrupted read leaves a half-filled buffer and possibly a running thread, so release both.
            self.close()
            raise

    def digest(self, num_sequences: int) -> str:
        """Hash the content and order of the first `num_sequences` sequences."""
        return compute_stream_digest(
            self._split,
            self._iter_sequence_indices(num_sequences),
            num_sequences=num_sequences,
            context_length=self._context_length,
        )

    def _iter_sequence_indices(self, num_sequences: int) -> Iterator[np.ndarray]:
        """Yield the file-order indices of the stream's first `num_sequences` sequences, one array per span."""
        last_span = self._order.find_span(num_sequences - 1)
        for span_index in range(last_span + 1):
            span = self._order.span(span_index)
            num_remaining = num_sequences - span.first_position
            yield span.first_sequence + self._order.permutation(span)[:num_remaining]

    def close(self) -> None:
        """Stop the background thread and free the buffers. Idempotent."""
        self._closed = True
        prefetch, self._pending_read = self._pending_read, None
        if prefetch is not None:
            prefetch.cancel()
        self._active = None
        self._free_buffers.clear()

    def state_dict(self, position: int) -> dict[str, Any]:
        """Return the position (sequences consumed so far) and the scalars that determine the order."""
        return {**self._settings, "cursor": position}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Check the saved settings, and shorten the passes to their saved length if the cache was extended since."""
        saved_version = state.get("version")
        version = self._settings["version"]
        if not self._is_compatible("version", saved_version, version):
            raise CheckpointError(
                f"data.loader: the checkpoint was written with loader v{saved_version}, but this run uses "
                f"v{version}, which has a different order. Resume with loader=v{saved_version}, or start a new run."
            )

        saved_pass_sequences = state.get("pass_blocks")
        if isinstance(self._order, PassOrder) and type(saved_pass_sequences) is int:
            self._restore_pass_length(saved_pass_sequences)

        settings = dict(self._settings)
        if "pass_blocks" not in state:  # a single-pass run has the same order as the first of several passes
            settings.pop("pass_blocks", None)
        if mismatched := sorted(state.keys() ^ {*settings, "cursor"}):
            raise CheckpointError(
                f"the checkpoint's data loader state does not match loader v{version}; unexpected or missing keys: "
                f"{', '.join(mismatched)}"
            )
        for key, current in settings.items():
            if not self._is_compatible(key, state[key], current):
                raise CheckpointError(
                    f"{_SETTING_LABELS[key]} is {current!r} in this run and {state[key]!r} in the checkpoint. "
                    "Resume with the saved value, or start a new run."
                )

        position = state["cursor"]
        if type(position) is not int or not 0 <= position <= self.capacity:
            raise CheckpointError(
                f"the checkpoint's data cursor {position!r} is outside the loader's {self.capacity} sequences"
            )

    def _restore_pass_length(self, pass_sequences: int) -> None:
        assert isinstance(self._order, PassOrder)
        if pass_sequences >= self._order.pass_sequences:
            return
        truncated_order = self._order.truncate(pass_sequences)
        if truncated_order is None:
            return
        if truncated_order.capacity < self._num_positions:
            needed_passes = -(-self._num_positions // pass_sequences)  # rounded up
            raise CheckpointError(
                f"the run needs {self._num_positions} sequences, but each pass covers only the {pass_sequences} that "
                f"the cache had when the run started. Set data.passes={needed_passes}, or start a new run."
            )
        self._set_order(truncated_order)

    def _is_compatible(self, key: str, saved: Any, current: int | str | None) -> bool:
        if key == "cache_identity" and saved in self._ancestors:
            return True
        return type(saved) is type(current) and saved == current  # True and 1.0 must not match 1

    def _gather(self, first: int, count: int) -> Batch:
        buffer = BatchBuffer(count, context_length=self._context_length, device=self._device)
        num_copied = 0
        while num_copied < count:  # a batch may extend over several spans
            position = first + num_copied
            loaded = self._load(self._order.find_span(position))
            offset = position - loaded.span.first_position
            indices = loaded.permutation[offset : offset + count - num_copied]
            buffer.put(num_copied, loaded.sequences[indices])
            num_copied += len(indices)
        if self._split.padding_id is not None:
            buffer.pad_after(self._split.padding_id)
        return buffer.to_batch()

    def _load(self, span_index: int) -> _LoadedSpan:
        """Make a span active, and start prefetching the next span."""
        if self._active is not None:
            if self._active.span_index == span_index:
                return self._active
            self._free_buffers.append(self._active.buffer)
            self._active = None

        self._active = self._take_prefetched(span_index)
        if self._active is None:
            self._active = self._read(span_index, self._acquire_buffer(), threading.Event())
        if span_index < self._last_prefetched_span:
            self._pending_read = _Prefetch(self._read, span_index + 1, self._acquire_buffer())
        return self._active

    def _take_prefetched(self, span_index: int) -> _LoadedSpan | None:
        """Return the prefetched span if it is the requested span. Otherwise cancel the read and reuse its buffer."""
        prefetch, self._pending_read = self._pending_read, None
        if prefetch is None:
            return None
        if prefetch.span_index == span_index:
            return prefetch.wait()
        self._free_buffers.append(prefetch.cancel())
        return None

    def _acquire_buffer(self) -> np.ndarray:
        if self._free_buffers:
            return self._free_buffers.pop()
        max_span_sequences = max(
            self._order.span(span_index).num_sequences for span_index in range(self._order.num_spans)
        )
        max_span_tokens = (max_span_sequences - 1) * self._stride + self._context_length + 1
        return np.empty(max_span_tokens, dtype=self._split.dtype)

    def _read(self, span_index: int, buffer: np.ndarray, cancelled: threading.Event) -> _LoadedSpan:
        span = self._order.span(span_index)
        span_tokens = (span.num_sequences - 1) * self._stride + self._context_length + 1
        tokens = buffer[:span_tokens]
        start = span.first_sequence * self._stride
        for offset in range(0, len(tokens), READ_TOKENS):
            if cancelled.is_set():
                break
            chunk = tokens[offset : offset + READ_TOKENS]
            self._split.read(start + offset, len(chunk), out=chunk)
        sequences = sliding_window_view(tokens, self._context_length + 1)[:: self._stride]  # [num_sequences, T + 1]
        return _LoadedSpan(span_index, span, buffer, sequences, self._order.permutation(span))


class _Prefetch:
    """A background thread that reads one span and then exits."""

    def __init__(
        self, read: Callable[[int, np.ndarray, threading.Event], _LoadedSpan], span_index: int, buffer: np.ndarray
    ) -> None:
        self.span_index = span_index
        self._buffer = buffer
        self._cancelled = threading.Event()
        self._outcome: Future[_LoadedSpan] = Future()
        self._read = read
        # A daemon, so that a process that dies without closing its stream does not wait for the disk.
        self._thread = threading.Thread(target=self._run, name="sequence-prefetch", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            self._outcome.set_result(self._read(self.span_index, self._buffer, self._cancelled))
        except BaseException as error:  # re-raised by `wait`
            self._outcome.set_exception(error)

    def wait(self) -> _LoadedSpan:
        """Wait for the span and return it, re-raising any exception from the thread."""
        try:
            self._thread.join()
        except BaseException:
            self.cancel()
            raise
        return self._outcome.result()

    def cancel(self) -> np.ndarray:
        """Stop reading, wait for the thread, and return the buffer."""
        self._cancelled.set()
        self._thread.join()
        return self._buffer


def compute_stream_digest(
    split: TokenSplit, sequences: Iterable[np.ndarray], *, num_sequences: int, context_length: int
) -> str:
    """Hash the ordered sequence indices and the checksums of their shards into 16 hex digits of SHA-256.

    Runs with equal digests read the same sequences in the same order. Shards after the last sequence are not hashed, so
    appending shards to the cache does not change the digest.

    Args:
        split: The training split.
        sequences: Sequence indices in reading order, in chunks of any length. With `data.fixed_tokens`, only one pass.
        num_sequences: Number of sequences that the run reads.
        context_length: T, tokens per sequence.
    """
    digest = hashlib.sha256(f"{num_sequences} x {context_length}\n".encode())
    last_sequence = -1
    for chunk in sequences:
        digest.update(chunk.astype("<i8").tobytes())
        last_sequence = max(last_sequence, int(chunk.max()))

    shard_start = 0
    for shard in split.shards:
        if shard_start >= (last_sequence + 1) * split.sequence_stride(context_length):
            break
        digest.update(shard.sha256.encode())
        shard_start += shard.num_tokens
    return digest.hexdigest()[:16]
