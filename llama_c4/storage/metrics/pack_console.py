"""Share one console display among the runs (lanes) of a pack: merge their records and label their messages."""

import math
import statistics
from collections.abc import Sequence
from typing import Any

from llama_c4.storage.metrics.records import Record, perplexity
from llama_c4.storage.metrics.sinks import Display


class PackDisplay:
    """Gives each lane a display and shows their merged records.

    A record is shown once all active lanes have written it. The merged record has the mean of the lanes' finite losses,
    the perplexity of that mean, and the largest gradient norm. Other fields come from the first lane.
    """

    def __init__(self, display: Display, labels: Sequence[str]) -> None:
        self._display = display
        self._open_lanes = {label: LaneDisplay(self, display, label) for label in labels}
        self._pending_records: dict[tuple[object, ...], dict[str, Record]] = {}

    def lane(self, label: str) -> LaneDisplay:
        """Return the display of one lane."""
        return self._open_lanes[label]

    def write(self, label: str, record: Record) -> None:
        """Add a lane's record, and show the merged record once every open lane has written it."""
        key = (record["kind"], record.get("scope"), record.get("update"))
        self._pending_records.setdefault(key, {})[label] = record
        self._show_complete()

    def close(self, label: str, exit_code: int) -> None:
        """Close a lane. Closing the last lane closes the shared display."""
        if self._open_lanes.pop(label, None) is not None:
            self._show_complete()
            if not self._open_lanes:
                self._display.close(exit_code)

    def is_first(self, label: str) -> bool:
        """Check whether a lane is the first open one. Only that lane shows progress, as all advance together."""
        return label == next(iter(self._open_lanes), None)

    def _show_complete(self) -> None:
        for key, records in list(self._pending_records.items()):
            if self._open_lanes.keys() <= records.keys():
                del self._pending_records[key]
                self._display.write(_merge_records(list(records.values())))


def _merge_records(records: Sequence[Record]) -> dict[str, Any]:
    merged = dict(records[0])
    for name in ("loss", "bits_per_byte"):
        values = [record[name] for record in records if record.get(name) is not None]
        if values:
            finite_values = [value for value in values if math.isfinite(value)]
            merged[name] = statistics.fmean(finite_values or values)
    if "perplexity" in merged:
        merged["perplexity"] = perplexity(merged["loss"])
    if "grad_norm" in merged:
        merged["grad_norm"] = max(record["grad_norm"] for record in records)
    return merged


class LaneDisplay(Display):
    """The display of one lane; implements `Display`."""

    def __init__(self, pack: PackDisplay, display: Display, label: str) -> None:
        self._pack = pack
        self._display = display
        self._label = label

    def write(self, record: Record) -> None:
        self._pack.write(self._label, record)

    def message(self, text: str) -> None:
        self._display.message(f"[{self._label}] {text}")

    def notice(self, text: str) -> None:
        self._display.notice(text)  # a notice names its run itself

    def advance(self, update: int, num_tokens: int) -> None:
        if self._pack.is_first(self._label):
            self._display.advance(update, num_tokens)

    def phase(self, name: str) -> None:
        if self._pack.is_first(self._label):
            self._display.phase(name)

    def close(self, exit_code: int) -> None:
        self._pack.close(self._label, exit_code)
