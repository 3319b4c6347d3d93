"""Define the sink and display interfaces, and write `metrics.jsonl`, the source of truth for all other sinks."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal, Protocol

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.runtime.atomic_io import describe_write_error
from llama_c4.runtime.file_lookup import exists, read_bytes
from llama_c4.storage.metrics.records import Record, from_line, to_line

TENSORBOARD_FOLDER = "tensorboard"
TRAINING_PHASE = "training"
"""The default phase. The other phases are startup, evaluation, saving and `FINAL_EVALUATION_PHASE`."""
FINAL_EVALUATION_PHASE = "final evaluation"
"""The phase that evaluates the full validation split after the last update."""
LiveState = Literal["starting", "training", "evaluating"]
"""The states that status.json reports for an active run."""


class Sink(Protocol):
    """A destination for records."""

    def write(self, record: Record) -> None:
        """Write a record without modifying it."""

    def close(self, exit_code: int) -> None:
        """Close the sink, given the run's exit code."""


class ExternalSink(Sink, Protocol):
    """A sink that copies the records to another tool: W&B or TensorBoard."""

    def backfill(self) -> None:
        """Copy any missing records from before the run was resumed. Called once, before the first `write`."""

    def poll(self) -> None:
        """Report any news from the other tool. Called after every update, so it must be cheap."""


class Display:
    """A sink that shows progress to the user. A subclass ignores the events whose methods it does not override."""

    def write(self, record: Record) -> None:
        """Show a record."""

    def close(self, exit_code: int) -> None:
        """End the display, given the run's exit code."""

    def message(self, text: str) -> None:
        """Show a line of text."""

    def notice(self, text: str) -> None:
        """Show a line that is not part of the run's output, such as a link: unwrapped, and on standard error."""

    def advance(self, update: int, num_tokens: int) -> None:
        """Report the updates and tokens completed so far. Called after every update, so it must be cheap."""

    def phase(self, name: str) -> None:
        """Report that the run has entered `TRAINING_PHASE` or another phase."""


class JsonlSink:
    """Writes `metrics.jsonl`: one strict JSON record per line, unbuffered.

    Opening the file removes a partial last line left by a killed process. On resume, `rewind` removes the rows that
    were written after the checkpoint; training then recomputes them.

    Attributes:
        rows: Number of rows in the file.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the file.

        Raises:
            TrainingError: The file cannot be opened.
        """
        self.path = path
        try:
            self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o666)
        except OSError as error:
            raise TrainingError(f"{path} cannot be opened ({error.strerror})") from error
        self._ends = list(self._find_row_ends(read_bytes(path)))
        self.rewind(self.rows)

    @property
    def rows(self) -> int:
        return len(self._ends)

    def _find_row_ends(self, data: bytes) -> Iterator[int]:
        """Yield the byte offset after each row."""
        position = 0
        while (newline := data.find(b"\n", position)) != -1:
            end = newline + 1
            try:
                from_line(data[position:end])
            except ValueError as error:
                line_number = data.count(b"\n", 0, end)
                raise CheckpointError(
                    f"{self.path}, line {line_number}: {error}. A crash can truncate only the last line, so the file "
                    "was edited or is corrupt. Restore it, or start again with another run.name."
                ) from error
            yield end
            position = end

    def rewind(self, rows: int) -> None:
        """Truncate the file to at most `rows` rows."""
        self._ends = self._ends[:rows]
        os.ftruncate(self._descriptor, self._ends[-1] if self._ends else 0)

    def write(self, record: Record) -> None:
        """Append a record."""
        data = to_line(record)
        start = self._ends[-1] if self._ends else 0
        unwritten = memoryview(data)
        try:
            while unwritten:
                num_written = os.write(self._descriptor, unwritten)
                unwritten = unwritten[num_written:]
        except OSError as error:
            self.rewind(self.rows)
            failure = describe_write_error(self.path, error, needed_bytes=len(data))
            raise TrainingError(f"{failure}. Free some space and run the same command to resume.") from error
        self._ends.append(start + len(data))

    def sync(self) -> None:
        """Sync the file to disk, so that a checkpoint never counts rows that a crash could lose.

        Raises:
            TrainingError: The sync failed, or the file was removed or replaced.
        """
        try:
            os.fsync(self._descriptor)
            is_same_file = exists(self.path) and os.path.samestat(os.fstat(self._descriptor), self.path.stat())
        except OSError as error:
            raise TrainingError(f"{self.path} cannot be written ({error.strerror})") from error
        if not is_same_file:
            raise TrainingError(
                f"{self.path} was removed or replaced while the run was writing it. Restore it if you can, and run "
                "the same command to resume from the latest checkpoint."
            )

    def close(self, exit_code: int) -> None:
        """Close the file. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class StatusDisplay(Display):
    """A display that reports the run's state and progress to `status.json`, but not its final status.

    Args:
        write_status: Called with the state, updates and tokens after every update. It must throttle its own writes.
    """

    def __init__(self, write_status: Callable[[LiveState, int, int], None]) -> None:
        self._write_status = write_status
        self._state: LiveState = "starting"
        self._position = (0, 0)

    def advance(self, update: int, num_tokens: int) -> None:
        self._position = (update, num_tokens)
        self._write_status(self._state, *self._position)

    def phase(self, name: str) -> None:
        # status.json reports checkpoint saving as training.
        states: dict[str, LiveState] = {
            "startup": "starting",
            "evaluation": "evaluating",
            FINAL_EVALUATION_PHASE: "evaluating",
        }
        state = states.get(name, "training")
        if state != self._state:
            self._state = state
            self._write_status(self._state, *self._position)
