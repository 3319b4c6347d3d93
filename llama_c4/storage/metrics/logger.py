"""Aggregate updates into metric records and dispatch them to the journal (`metrics.jsonl`), sinks and displays."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from typing import Any

from llama_c4.runtime.distributed.communication import Communication
from llama_c4.storage.metrics.figures import remove_unused_figures
from llama_c4.storage.metrics.records import (
    EXTRA_PASSES,
    LOST_RECORD,
    VALIDATION_KINDS,
    Record,
    build_worker_fields,
    check_record,
    from_line,
    to_strict,
)
from llama_c4.storage.metrics.sinks import TRAINING_PHASE, Display, ExternalSink, JsonlSink, Sink
from llama_c4.storage.metrics.throughput import PeakMemory, TrainingClock
from llama_c4.storage.metrics.window import StepOutcome, Window
from llama_c4.training_plan import Progress, Update


@dataclass(eq=False)
class RunLogger:
    """Builds training records and sends every record to the journal, the sinks and the displays.

    A training record is written every `log_every` updates and after the last update. It covers the logging window,
    which is the updates since the previous record. Time inside `phase` counts as elapsed time but not as training time.

    Args:
        journal: The run's `metrics.jsonl`.
        sinks: W&B and TensorBoard, if enabled.
        displays: Receive records, messages, phase changes and the progress after each update.
        log_every: Updates per training record.
        num_updates: Total number of updates in the run.
        clock: Started with the process, so that startup counts as elapsed time.
        lr_factor: Multiplies the schedule's learning rate in the records, if no parameter trains at that rate.
        memory: Tracks the peak memory of training.
        flops_per_token: The FLOPs of a forward and backward pass, per token of the budget. None logs no FLOP/s.
        peak_flops: The peak FLOP/s of all the run's GPUs together. None logs no model FLOPs utilization (MFU).
        synchronize: Waits for the device. Called at phase boundaries, so that queued work is timed in the right phase.
        before_write: Called before each record is written. It raises if the record's values may be corrupt.
        on_best: Called with the record (as strict JSON values) whenever the loss on the validation subset reaches a new
            minimum. `begin` also calls it once with the restored best record, or with None.
    """

    journal: JsonlSink
    _: KW_ONLY
    sinks: Sequence[ExternalSink] = ()
    displays: Sequence[Display] = ()
    log_every: int
    num_updates: int
    lr_factor: float = 1.0
    clock: TrainingClock
    memory: PeakMemory
    flops_per_token: int | None = None
    peak_flops: float | None = None
    synchronize: Callable[[], object] = lambda: None
    before_write: Callable[[], None] = lambda: None
    on_best: Callable[[dict[str, Any] | None], None] = lambda record: None

    def __post_init__(self) -> None:
        self._sinks: list[Sink] = [self.journal, *self.sinks]
        self._best: dict[str, Any] | None = None
        self.communication = CommunicationTotals()
        self._window = Window()
        self._last_training_seconds = 0.0
        self._last_elapsed_seconds = 0.0
        self._rows = 0
        self._num_padding = 0
        self._num_extra_passes = 0
        self._phases: list[str] = []
        self._has_begun = False

    @property
    def best(self) -> dict[str, Any] | None:
        """The record with the lowest loss on the validation subset so far, as strict JSON values."""
        return None if self._best is None else to_strict(self._best)

    @property
    def training_seconds(self) -> float:
        """Training time, summed over all attempts."""
        return self.clock.training_seconds

    @property
    def elapsed_seconds(self) -> float:
        """Wall-clock time, summed over all attempts. Earlier attempts count up to their last checkpoint."""
        return self.clock.elapsed_seconds

    def begin(self, *, update: int = 0, targets: int = 0) -> None:
        """Truncate the journal and its figures to the restored checkpoint. Call once, after loading any checkpoint.

        Args:
            update: The update count at which training resumes, for the displays.
            targets: The token count at which training resumes, for the displays.
        """
        self.journal.rewind(self._rows)
        remove_unused_figures(self.journal.path, update)
        self._mark_lost_records(update)
        self.on_best(self.best)
        if not self._phases:
            self.memory.resume()
        self._has_begun = True
        for display in self.displays:
            display.advance(update, targets)

    def _mark_lost_records(self, update: int) -> None:
        """Write a placeholder for each record that the checkpoint counts but the journal lacks.

        Checkpoints and W&B's steps refer to records by their number, so later records must keep theirs.
        """
        num_lost = self._rows - self.journal.rows
        if num_lost == 0:
            return
        self.message(
            f"warning: {self.journal.path} lacks {num_lost} of the {self._rows} records up to update {update}. "
            "Training is not affected, but the curves have a gap."
        )
        for _ in range(num_lost):
            self.journal.write({"kind": LOST_RECORD, "update": update})

    def read_records(self) -> str:
        """Return the text of the journal."""
        return self.journal.path.read_bytes().decode()

    def replace_records(self, text: str) -> None:
        """Replace the journal with another run's `read_records`, and sync it to disk. Call before `begin`."""
        self.journal.rewind(0)
        for line in text.encode().splitlines():
            self.journal.write(from_line(line))
        self.journal.sync()

    def backfill(self) -> None:
        """Send earlier records to the external sinks. Call after all record files are truncated to the checkpoint."""
        for sink in self.sinks:
            sink.backfill()

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None:
        """Add a finished update to the window, and write a training record if one is due."""
        num_targets = outcome.num_targets or update.targets
        self._num_padding += update.targets - num_targets
        self._num_extra_passes += outcome.extra_passes
        self._window.add(outcome, targets=num_targets)
        self._window.computed_tokens += update.targets * (1 + outcome.extra_passes)
        self.communication.add(outcome.communication)
        for display in self.displays:
            display.advance(progress.update, update.end_targets)
        for sink in self.sinks:
            sink.poll()
        if self._is_record_due(progress):
            used_lr = outcome.read_lr(lr) * self.lr_factor
            self.log_record(self._build_train_record(progress, update, outcome, used_lr))
            self._window = Window()
        for worker, reason in outcome.diverged.items():
            position = {"update": progress.update, "epoch": update.epoch, "targets": update.end_targets}
            self.log_record({"kind": "diverged", "worker": worker, **position})
            self.message(f"warning: worker {worker} diverged and is frozen; the other workers continue: {reason}")

    def count_unpadded(self, targets: int) -> dict[str, int]:
        """Return the field `unpadded_targets` for the run's current `targets`; empty if there was no padding."""
        return {"unpadded_targets": targets - self._num_padding} if self._num_padding else {}

    def count_extra_passes(self) -> dict[str, int]:
        """Return the field `extra_gradient_passes`; empty if the optimizer has not called a closure."""
        return {EXTRA_PASSES: self._num_extra_passes} if self._num_extra_passes else {}

    def _is_record_due(self, progress: Progress) -> bool:
        return progress.update % self.log_every == 0 or progress.update == self.num_updates

    def read_clock(self, progress: Progress) -> tuple[float, float] | None:
        """Return the training and elapsed seconds for an update that will be logged later, if it needs a record."""
        if not self._is_record_due(progress):
            return None
        self.synchronize()
        return self.clock.training_seconds, self.clock.elapsed_seconds

    def _build_train_record(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> Record:
        window_totals = self._window.fetch(outcome)  # waits for the device, so the timings below include its work
        training_seconds, elapsed_seconds = outcome.seconds or (self.training_seconds, self.elapsed_seconds)
        window_training_seconds = training_seconds - self._last_training_seconds
        window_elapsed_seconds = elapsed_seconds - self._last_elapsed_seconds
        record = {
            "kind": "train",
            "update": progress.update,
            "epoch": update.epoch,
            "targets": update.end_targets,
            **self.count_unpadded(update.end_targets),
            **self.count_extra_passes(),
            "loss": window_totals.loss,
            "lr": lr,
            "grad_norm": window_totals.grad_norm,
            "clipped_updates": window_totals.clipped,
            "window_updates": self._window.updates,
            "targets_per_second": _compute_throughput(self._window.targets, window_training_seconds),
            "elapsed_targets_per_second": _compute_throughput(self._window.targets, window_elapsed_seconds),
            **self._compute_flop_rates(window_training_seconds),
            "training_seconds": training_seconds,
            "elapsed_seconds": elapsed_seconds,
            "peak_memory_bytes": self.memory.peak_bytes,
            **self.communication.fetch_fields(),
            **outcome.details(),
            **build_worker_fields("loss", enumerate(window_totals.worker_losses)),
            **build_worker_fields("grad_norm", enumerate(window_totals.worker_grad_norms)),
        }
        self._last_training_seconds = training_seconds
        self._last_elapsed_seconds = elapsed_seconds
        return record

    def _compute_flop_rates(self, window_seconds: float) -> dict[str, float]:
        """Compute the window's fields `flops_per_second` and `mfu`, as far as they are known."""
        if self.flops_per_token is None or window_seconds <= 0:
            return {}
        flops_per_second = self.flops_per_token * self._window.computed_tokens / window_seconds
        if self.peak_flops is None:
            return {"flops_per_second": flops_per_second}
        return {"flops_per_second": flops_per_second, "mfu": flops_per_second / self.peak_flops}

    def log_record(self, record: Record) -> None:
        """Log a record of any kind, and track the lowest loss on the validation subset."""
        if not self._has_begun:
            raise RuntimeError("log_record() called before begin(): the journal has not been truncated yet")
        self.before_write()
        check_record(record)
        if record["kind"] in VALIDATION_KINDS:
            record = {**record, **self.communication.get_volume()}
        for sink in (*self._sinks, *self.displays):
            sink.write(record)
        self._rows = self.journal.rows
        if record["kind"] == "validation" and record["scope"] == "subset" and self._is_new_best(record["loss"]):
            self._best = dict(record)
            self.on_best(self.best)

    def _is_new_best(self, loss: float | None) -> bool:
        """Check for the lowest finite loss so far. The earlier record wins a tie."""
        if loss is None or not math.isfinite(loss):
            return False
        return self._best is None or loss < self._best["loss"]

    def log_external(self, record: Record) -> None:
        """Send a record only to W&B and TensorBoard. Use it for records that are stored outside the journal."""
        for sink in self._sinks[1:]:  # the first is the journal
            sink.write(record)

    def message(self, text: str) -> None:
        """Show a message on the displays without writing a record. Start a warning with "warning: "."""
        for display in self.displays:
            display.message(text)

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Exclude the enclosed code from training time and peak memory. A nested phase changes only the display.

        Args:
            name: startup, evaluation, saving or `sinks.FINAL_EVALUATION_PHASE`.
        """
        if not self._phases:
            self.synchronize()
            self.clock.pause()
            self.memory.pause()
        self._phases.append(name)
        for display in self.displays:
            display.phase(name)
        try:
            yield
        finally:
            self._phases.pop()
            for display in self.displays:
                display.phase(self._phases[-1] if self._phases else TRAINING_PHASE)
            if not self._phases:
                self.synchronize()
                self.memory.resume()
                self.clock.resume()

    def close(self, exit_code: int = 0) -> None:
        """Close all sinks and displays. Idempotent. Displays close last, because a closing sink may show a message."""
        for sink in (*self._sinks, *self.displays):
            sink.close(exit_code)
        self.displays = []
        self._sinks = []

    def sync(self) -> None:
        """Sync the journal to disk. Raises TrainingError if that fails."""
        self.journal.sync()

    def state_dict(self) -> dict[str, Any]:
        """Sync the journal to disk, and return the state that later records depend on."""
        self.sync()
        state: dict[str, Any] = {
            "rows": self._rows,
            "window": self._window.state_dict(),
            "clock": self.clock.state_dict(),
            "last_training_seconds": self._last_training_seconds,
            "last_elapsed_seconds": self._last_elapsed_seconds,
            "best": {"record": self._best},
            "communication": self.communication.state_dict(),
        }
        if self._num_padding:
            state["padding"] = self._num_padding
        return state | self.count_extra_passes()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the output of `state_dict`. Call before `begin`."""
        self._rows = state["rows"]
        self._window.load_state_dict(state["window"])
        self._num_padding = state.get("padding", 0)
        self._num_extra_passes = state.get(EXTRA_PASSES, 0)
        self.clock.load_state_dict(state["clock"])
        self._last_training_seconds = state["last_training_seconds"]
        self._last_elapsed_seconds = state["last_elapsed_seconds"]
        self._best = state["best"]["record"]
        self.communication.load_state_dict(state.get("communication"))

    def continue_window(self, state: dict[str, Any]) -> None:
        """Take only the unfinished window and the counts of padding, passes and bytes from a state, for a branch."""
        self.communication.load_state_dict(state.get("communication"), with_time=False)
        self._window.load_state_dict(state["window"])
        self._num_padding = state.get("padding", 0)
        self._num_extra_passes = state.get(EXTRA_PASSES, 0)
        # A branch's clock starts at zero, so the window began at a negative time.
        self._last_training_seconds = state["last_training_seconds"] - state["clock"]["training_seconds"]
        self._last_elapsed_seconds = state["last_elapsed_seconds"] - state["clock"]["elapsed_seconds"]


def _compute_throughput(num_tokens: int, seconds: float) -> float | None:
    return num_tokens / seconds if seconds > 0 else None


class CommunicationTotals:
    """Cumulative bytes sent per worker and waiting time. A run that has never communicated has no fields."""

    def __init__(self) -> None:
        self._bytes_sent = 0.0
        self._wait_seconds = 0.0
        self._has_communicated = False
        self._is_known = True  # False after resuming from a checkpoint without totals
        self._latest: Communication | None = None

    def add(self, communication: Communication | None) -> None:
        """Add one update, without host synchronization."""
        if communication is not None:
            self._bytes_sent += communication.bytes_sent
            self._latest = communication
            self._has_communicated = True

    def get_volume(self) -> dict[str, int]:
        """Return the record field `bytes_sent`, if the run has it."""
        return {"bytes_sent": round(self._bytes_sent)} if self._has_communicated and self._is_known else {}

    def fetch_fields(self) -> dict[str, float]:
        """Return the record fields `bytes_sent` and `wait_seconds`, if the run has them. May wait for the device."""
        if self._latest is not None:
            self._wait_seconds += self._latest.pop_wait_seconds()
        volume = self.get_volume()
        if not volume:
            return {}
        return {**volume, "wait_seconds": self._wait_seconds}

    def state_dict(self) -> dict[str, Any] | None:
        """Return the totals, or None if they are unknown."""
        self.fetch_fields()  # adds the pending waiting time
        totals = {"bytes_sent": self._bytes_sent, "wait_seconds": self._wait_seconds, "any": self._has_communicated}
        return totals if self._is_known else None

    def load_state_dict(self, state: dict[str, Any] | None, *, with_time: bool = True) -> None:
        """Restore the totals.

        Args:
            state: None for a checkpoint without totals. The run then reports none, because they would be too low.
            with_time: False for a branch, whose times start at zero.
        """
        self._is_known = state is not None
        if state is not None:
            self._bytes_sent = state["bytes_sent"]
            self._has_communicated = state["any"]
            self._wait_seconds = state["wait_seconds"] if with_time else 0.0
