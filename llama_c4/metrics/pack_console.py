"""One screen for the lanes of a pack: their records as one, in the middle of which each lane may say something."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import Any

from llama_c4.metrics.records import Record, perplexity
from llama_c4.metrics.sinks import Display


class PackScreen:
    """Gives every lane a display of its own and shows what they have in common.

    A record is shown once all open lanes have written it: with the mean of their finite losses, the perplexity of that
    mean and the largest norm; the rest is the first lane's.
    """

    def __init__(self, screen: Display, labels: Sequence[str]) -> None:
        self._screen = screen
        self._open = {label: LaneScreen(self, label) for label in labels}
        self._waiting: dict[tuple[object, ...], dict[str, Record]] = {}

    def lane(self, label: str) -> LaneScreen:
        """The display of one lane."""
        return self._open[label]

    def take(self, label: str, record: Record) -> None:
        """A lane's record."""
        key = (record["kind"], record.get("scope"), record.get("update"))
        self._waiting.setdefault(key, {})[label] = record
        self._show_complete()

    def message(self, label: str, text: str) -> None:
        """A lane's message."""
        self._screen.message(f"[{label}] {text}")

    def advance(self, label: str, update: int, targets: int) -> None:
        """The lanes advance together: the first one speaks for all."""
        if self._is_first(label):
            self._screen.advance(update, targets)

    def phase(self, label: str, name: str) -> None:
        """As `advance`."""
        if self._is_first(label):
            self._screen.phase(name)

    def close(self, label: str, exit_code: int) -> None:
        """A lane has nothing more to say; the last one closes the screen."""
        if self._open.pop(label, None) is not None:
            self._show_complete()
            if not self._open:
                self._screen.close(exit_code)

    def _is_first(self, label: str) -> bool:
        return label == next(iter(self._open), None)

    def _show_complete(self) -> None:
        for key, records in list(self._waiting.items()):
            if self._open.keys() <= records.keys():
                del self._waiting[key]
                self._screen.write(_in_common(list(records.values())))


def _in_common(records: Sequence[Record]) -> dict[str, Any]:
    shown = dict(records[0])
    for name in ("loss", "bits_per_byte"):
        values = [record[name] for record in records if record.get(name) is not None]
        if values:
            shown[name] = statistics.fmean([x for x in values if math.isfinite(x)] or values)
    if "perplexity" in shown:
        shown["perplexity"] = perplexity(shown["loss"])
    if "grad_norm" in shown:
        shown["grad_norm"] = max(record["grad_norm"] for record in records)
    return shown


class LaneScreen:
    """The display of one lane; implements `Display`."""

    def __init__(self, pack: PackScreen, label: str) -> None:
        self._pack, self._label = pack, label

    def write(self, record: Record) -> None:
        self._pack.take(self._label, record)

    def message(self, text: str) -> None:
        self._pack.message(self._label, text)

    def advance(self, update: int, targets: int) -> None:
        self._pack.advance(self._label, update, targets)

    def phase(self, name: str) -> None:
        self._pack.phase(self._label, name)

    def close(self, exit_code: int) -> None:
        self._pack.close(self._label, exit_code)
