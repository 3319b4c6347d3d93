"""Write TensorBoard event files. No other module imports tensorboard.

Whenever a run starts or resumes, it replaces the event file and rewrites the records up to its checkpoint. Readers
therefore never see a step twice, even if they ignore TensorBoard's purge markers. If TensorBoard logging is first
enabled on resume, the file still has the full history.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tensorboard.compat.proto.event_pb2 import Event, SessionLog
from tensorboard.summary.writer.record_writer import RecordWriter

from llama_c4.storage.metrics.records import Record, read_history, select_scalars

FILE_PREFIX = "events.out.tfevents."
FILE_SUFFIX = ".llama_c4"


class TensorBoardSink:
    """Writes records to RUN/tensorboard, indexed by optimizer step. A write error is reported once, never raised."""

    def __init__(self, run_dir: Path, *, message: Callable[[str], None]) -> None:
        self._run_dir = run_dir
        self._folder = run_dir / "tensorboard"
        self._message = message
        # Not SummaryWriter: it has a background thread, whose queue is lost when the process is killed.
        self._writer: RecordWriter | None = None
        self._step = 0

    def backfill(self) -> None:
        """Start a new event file with the records that are in the run folder."""
        history = read_history(self._run_dir)
        now = time.time()
        try:
            self._folder.mkdir(exist_ok=True)
            for path in self._folder.glob(f"{FILE_PREFIX}*{FILE_SUFFIX}"):
                path.write_bytes(b"")  # a running TensorBoard stalls if the file that it is reading disappears
            event_file = self._folder / f"{FILE_PREFIX}{now:.6f}{FILE_SUFFIX}"
            self._writer = RecordWriter(event_file.open("wb"))
        except OSError as error:
            self._disable(error)

        # Records have no timestamps, so derive them from the elapsed time, for TensorBoard's relative time axis.
        elapsed_times = [record.get("elapsed_seconds", 0.0) for record in history]
        start = now - max(elapsed_times, default=0.0)
        self._append(Event(wall_time=start, file_version="brain.Event:2"))
        # Makes a running TensorBoard discard what it has read from the previous file.
        self._append(Event(wall_time=start, step=0, session_log=SessionLog(status=SessionLog.START)))
        elapsed = 0.0
        for record in history:
            elapsed = record.get("elapsed_seconds", elapsed)
            self._append_record(record, start + elapsed)

    def poll(self) -> None:
        """Do nothing: `write` reports its own errors."""

    def write(self, record: Record) -> None:
        """Append a record. If it has no `update` field, it gets the previous record's step."""
        self._append_record(record, time.time())

    def close(self, exit_code: int) -> None:
        """Close the event file, if it is open."""
        writer = self._writer
        self._writer = None
        if writer is not None:
            with suppress(OSError):  # every event was flushed, or its failure was reported
                writer.close()

    def _append_record(self, record: Record, wall_time: float) -> None:
        self._step = record.get("update") or self._step
        event = Event(wall_time=wall_time, step=self._step)
        for tag, value in select_scalars(record).items():
            event.summary.value.add(tag=tag, simple_value=float(value))
        self._append(event)

    def _append(self, event: Event) -> None:
        if self._writer is None:
            return
        try:
            self._writer.write(event.SerializeToString())
            self._writer.flush()
        except OSError as error:
            self._disable(error)

    def _disable(self, error: OSError) -> None:
        self.close(1)
        self._message(
            f"warning: cannot write {self._folder} ({error.strerror}). Training continues without TensorBoard; "
            "metrics.jsonl has every record."
        )
