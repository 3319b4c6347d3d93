"""What a preparation or an evaluation says while it runs: a bar on a terminal, a line now and then elsewhere."""

from __future__ import annotations

import sys
import time
from types import TracebackType

from rich.console import Console
from rich.live import Live
from rich.text import Text

from llama_c4.config.formatting import duration
from llama_c4.runtime.progress_line import live_line, progress_line

_SECONDS_BETWEEN_LINES = 10.0


class PreparationDisplay:
    """Documents, tokens, rate and time left, on standard error; use as a context manager.

    Args:
        enabled: False says nothing.
    """

    def __init__(self, *, enabled: bool) -> None:
        self._console = Console(stderr=True, quiet=not enabled)
        self._split, self._fraction = "", 0.0
        self._fields: list[tuple[int, str]] = []
        self._started = self._said = 0.0
        self._first_tokens: int | None = None
        self._live: Live | None = None
        if enabled and self._console.is_terminal:
            self._live = live_line(self._console, self._line, descriptor=sys.stderr.fileno, transient=True)

    def start(self, split: str) -> None:
        """A split begins."""
        self._split = split
        self._started = self._said = time.monotonic()
        self._first_tokens = None
        self._fraction, self._fields = 0.0, []

    def update(self, *, tokens: int, fraction: float | None, documents: int | None = None) -> None:
        """So much is done.

        Args:
            tokens, documents: Of the split so far; None where documents do not matter.
            fraction: Part of it that is done, in [0, 1]; None where nobody knows.
        """
        if self._first_tokens is None:
            self._first_tokens = tokens  # those of an earlier preparation do not count for the rate
        now = time.monotonic()
        if self._live is None and now - self._said < _SECONDS_BETWEEN_LINES:
            return
        rate = (tokens - self._first_tokens) / (now - self._started) if now > self._started else 0.0
        self._fraction = fraction or 0.0
        self._fields = [] if documents is None else [(3, f"{documents:,} documents")]
        self._fields += [(1, f"{tokens:,} tokens"), (2, f"{rate:,.0f} tokens/s")]
        if fraction and rate:
            self._fields.append((0, f"{duration((tokens / fraction - tokens) / rate)} left"))
        if self._live is None:
            self._said = now
            self._console.print(
                f"{self._split}: {'  '.join(text for _, text in self._fields)}", highlight=False, soft_wrap=True
            )

    def note(self, message: str) -> None:
        """One line of text."""
        self._console.print(message, highlight=False, soft_wrap=True, markup=False)

    def warn(self, message: str) -> None:
        """Print a warning, even if progress output is disabled."""
        print(f"warning: {message}", file=sys.stderr, flush=True)

    def __enter__(self) -> PreparationDisplay:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._live is not None:
            self._live.stop()

    def _line(self, width: int) -> Text:
        if not self._split:
            return Text()
        can_draw = not self._console.options.ascii_only
        return progress_line(self._fraction, self._fields, width=width, label=self._split, can_draw=can_draw)
