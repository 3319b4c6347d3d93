"""The blocks of a cache in a seeded order: whole spans of the split are read in one piece, rows are widened as they are
asked for."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.lib.stride_tricks import sliding_window_view

from llama_c4.config.errors import CheckpointError
from llama_c4.data.batch import Batch, BatchBuffer
from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.digest import digest_of
from llama_c4.data.loading.shuffle_order import Order, PassOrder, Span

Identity = dict[str, int | str | None]

_NAMES = {
    "cache_identity": "the token cache (data.cache_dir)",
    "context_length": "model.context_length",
    "shuffle_group_size": "data.shuffle_group_size",
    "buffer_size_mib": "data.buffer_size_mib",
    "total_blocks": "the budget in blocks, on which the order of loader v1 depends,",
    "seed": "runtime.data_seed or, without it, runtime.seed",
    "pass_blocks": "the number of blocks of a pass (data.passes), which grows with the cache,",
}

# Small enough that a reader which is told to stop does so within milliseconds.
READ_TOKENS = 1 << 22


@dataclass(frozen=True, eq=False)
class _Loaded:
    """A span in memory: its blocks as windows over the buffer, uint16 [num_blocks, T + 1], and the order of its
    rows."""

    place: int
    span: Span
    buffer: np.ndarray
    blocks: np.ndarray
    rows: np.ndarray


class ShuffledStream:
    """Random access to the blocks of a stream by position, fast where positions follow one another; implements
    `BlockStream`.

    One span is active; with `prefetch` a background thread reads the one behind it. There are at most two buffers,
    and they are used again in turn. A span is read from its first token to its look-ahead token, and no other one is.

    Attributes:
        capacity: Blocks of the stream.

    Args:
        cache: Its training split is read.
        order: Which block stands at which position.
        context_length: T, targets of a block.
        device: Where batches are wanted.
        prefetch: Read ahead in a background thread.
        num_positions: Positions that will be used; nothing behind their last span is read ahead.
        identity: Scalars that decide the order: `version` of the loader, `cache_identity`, what else it depends on.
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
        identity: Identity,
    ) -> None:
        self._split, self._context_length, self._device = cache.train, context_length, device
        self._distance = cache.train.distance(context_length)
        self._ancestors, self._identity = cache.ancestors, identity
        self._num_positions, self._prefetch = num_positions, prefetch
        self._take(order)
        self._active: _Loaded | None = None
        self._ahead: _Prefetch | None = None
        self._free: list[np.ndarray] = []
        self._closed = False

    def _take(self, order: Order) -> None:
        self._order, self.capacity = order, order.capacity
        if isinstance(order, PassOrder):
            self._identity = {**self._identity, "pass_blocks": order.pass_blocks}
        self._last_ahead = order.place_of(self._num_positions - 1) if self._prefetch else -1

    def batch(self, first: int, count: int) -> Batch:
        """The blocks at positions [first, first + count), in that order.

        Raises:
            ValueError: Positions outside the stream, or a closed stream.
            DataError: The tokens cannot be read; the stream is closed then.
        """
        if self._closed:
            raise ValueError("the block stream is closed")
        if first < 0 or count < 1 or first + count > self.capacity:
            raise ValueError(f"blocks [{first}, {first + count}) are not in a stream of {self.capacity}")
        try:
            return self._gather(first, count)
        except BaseException:
            # An interrupted read leaves a half-filled buffer and maybe a thread; neither may outlive the failure.
            self.close()
            raise

    def digest(self, num_blocks: int) -> str:
        """That of the first blocks."""
        return digest_of(
            self._split, self._pieces(num_blocks), num_blocks=num_blocks, context_length=self._context_length
        )

    def _pieces(self, num_blocks: int) -> Iterator[np.ndarray]:
        for place in range(self._order.place_of(num_blocks - 1) + 1):
            span = self._order.span(place)
            yield span.first_block + self._order.rows(span)[: num_blocks - span.first_position]

    def close(self) -> None:
        """End the background thread and let the buffers go; harmless when repeated."""
        self._closed = True
        ahead, self._ahead = self._ahead, None
        if ahead is not None:
            ahead.cancel()
        self._active = None
        self._free.clear()

    def state_dict(self, cursor: int) -> dict[str, Any]:
        """The scalars that decide the order, and the cursor: blocks committed so far."""
        return {**self._identity, "cursor": cursor}

    def check_state(self, state: Mapping[str, Any]) -> None:
        """Raise CheckpointError, naming both sides, unless this stream continues the one that was saved.

        Passes over a cache that has grown go on over the blocks that they had.
        """
        saved, version = state.get("version"), self._identity["version"]
        if not self._continues("version", saved, version):
            raise CheckpointError(
                f"data.loader: the checkpoint was written with loader v{saved}, this run uses v{version}, which gives "
                f"another order; go on with loader=v{saved} or start a new run"
            )
        if isinstance(self._order, PassOrder) and type(had := state.get("pass_blocks")) is int:
            self._go_on_over(had)
        identity = dict(self._identity)
        if "pass_blocks" not in state:  # of a run that was in its only pass: the first of several is the same
            identity.pop("pass_blocks", None)
        if odd := sorted(state.keys() ^ {*identity, "cursor"}):
            raise CheckpointError(
                f"the checkpoint's stream state is not one of loader v{version}: odd or missing {', '.join(odd)}"
            )
        for key, mine in identity.items():
            if not self._continues(key, state[key], mine):
                raise CheckpointError(
                    f"{_NAMES[key]} is {mine!r} in this run and {state[key]!r} in the checkpoint; go on with the saved "
                    "one, or start a new run"
                )
        cursor = state["cursor"]
        if type(cursor) is not int or not 0 <= cursor <= self.capacity:
            raise CheckpointError(
                f"the checkpoint's stream cursor {cursor!r} is not among the {self.capacity} blocks of the stream"
            )

    def _go_on_over(self, pass_blocks: int) -> None:
        assert isinstance(self._order, PassOrder)
        shorter = self._order.over(pass_blocks) if pass_blocks < self._order.pass_blocks else None
        if shorter is None:
            return
        if shorter.capacity < self._num_positions:
            raise CheckpointError(
                f"the run takes {self._num_positions} blocks, and its passes go over the {pass_blocks} that the token "
                f"cache had when it began; set data.passes={-(-self._num_positions // pass_blocks)}, or start a new run"
            )
        self._take(shorter)

    def _continues(self, key: str, saved: Any, mine: int | str | None) -> bool:
        if key == "cache_identity" and saved in self._ancestors:
            return True
        return type(saved) is type(mine) and saved == mine  # True is not 1, and 1.0 is not either

    def _gather(self, first: int, count: int) -> Batch:
        buffer = BatchBuffer(count, context_length=self._context_length, device=self._device)
        done = 0
        while done < count:
            loaded = self._load(self._order.place_of(first + done))
            at = first + done - loaded.span.first_position
            rows = loaded.rows[at : at + count - done]
            buffer.put(done, loaded.blocks[rows])
            done += len(rows)
        return buffer.to_batch()

    def _load(self, place: int) -> _Loaded:
        """Make the span at a place the active one, and start reading the next."""
        if self._active is None or self._active.place != place:
            if self._active is not None:
                self._free.append(self._active.buffer)
                self._active = None
            self._active = self._take_ahead(place) or self._read(place, self._buffer(), threading.Event())
            if place < self._last_ahead:
                self._ahead = _Prefetch(self._read, place + 1, self._buffer())
        return self._active

    def _take_ahead(self, place: int) -> _Loaded | None:
        """What was read ahead, if it is the span at this place; another one is given up and its buffer used again."""
        ahead, self._ahead = self._ahead, None
        if ahead is None:
            return None
        if ahead.place == place:
            return ahead.wait()
        self._free.append(ahead.cancel())
        return None

    def _buffer(self) -> np.ndarray:
        if self._free:
            return self._free.pop()
        longest = max(self._order.span(place).num_blocks for place in range(self._order.num_spans))
        return np.empty((longest - 1) * self._distance + self._context_length + 1, dtype=np.uint16)

    def _read(self, place: int, buffer: np.ndarray, cancelled: threading.Event) -> _Loaded:
        span = self._order.span(place)
        tokens = buffer[: (span.num_blocks - 1) * self._distance + self._context_length + 1]
        start = span.first_block * self._distance
        for at in range(0, len(tokens), READ_TOKENS):
            if cancelled.is_set():
                break
            part = tokens[at : at + READ_TOKENS]
            self._split.read(start + at, len(part), out=part)
        blocks = sliding_window_view(tokens, self._context_length + 1)[:: self._distance]  # [num_blocks, T + 1]
        return _Loaded(place, span, buffer, blocks, self._order.rows(span))


class _Prefetch:
    """One span being read in a thread of its own, which ends with it."""

    def __init__(
        self, read: Callable[[int, np.ndarray, threading.Event], _Loaded], place: int, buffer: np.ndarray
    ) -> None:
        self.place = place
        self._buffer = buffer
        self._cancelled = threading.Event()
        self._loaded: _Loaded | None = None
        self._error: BaseException | None = None
        self._read = read
        # A daemon, so that a process that dies without closing its stream does not wait for the disk.
        self._thread = threading.Thread(target=self._run, name="block-prefetch", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            self._loaded = self._read(self.place, self._buffer, self._cancelled)
        except BaseException as error:  # it is raised again where the span is asked for
            self._error = error

    def wait(self) -> _Loaded:
        """The span, once it has been read; a failure of the thread is raised here."""
        try:
            self._thread.join()
        except BaseException:
            self.cancel()
            raise
        if self._error is not None:
            raise self._error
        assert self._loaded is not None
        return self._loaded

    def cancel(self) -> np.ndarray:
        """Stop reading, wait for the thread, and return the buffer."""
        self._cancelled.set()
        self._thread.join()
        return self._buffer
