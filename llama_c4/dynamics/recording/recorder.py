"""Recorder that captures each update during training and measures its dynamics afterwards, when due.

During the optimizer step, the recorder only copies the gradient, the old weights and the weight update. After the step,
when the training loop runs its callbacks, the recorder temporarily restores the old weights and computes the
statistics. The step itself is therefore unaffected, a stop request can interrupt a measurement safely, and a run that
resumes from that point has everything needed to finish the measurement.

With several ranks, rank 0 holds all model-sized vectors. If exact Hessian-vector products do not fit in memory, use
`dynamics.hessian=finite_differences`, which slightly underestimates the top eigenvalue.

Notation: D = number of parameters.
"""

import time
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from llama_c4.config.errors import TrainingError
from llama_c4.config.schema import DYNAMICS_NEEDS, DynamicsConfig
from llama_c4.dynamics.estimators.gradient_noise import NoiseAverage
from llama_c4.dynamics.flat_params import FlatLayout, dot, swap_weights
from llama_c4.dynamics.hvp import HVP_BACKENDS, use_hvp_backend
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.passes import LOCAL_PASSES, Passes
from llama_c4.dynamics.recording.cadence import list_due, needs_micro_batches
from llama_c4.dynamics.recording.context import StatisticResult, UpdateContext
from llama_c4.dynamics.recording.files import DynamicsFiles
from llama_c4.dynamics.recording.micro_batches import MicroBatchObserver, MicroBatchRows
from llama_c4.dynamics.recording.progress import MeasurementProgress, PartialResult, ResumeState
from llama_c4.dynamics.recording.statistics import STATISTICS, build_secant
from llama_c4.dynamics.recording.update_snapshot import Snapshot, flatten_gradient
from llama_c4.model.language_model import LanguageModel
from llama_c4.optim.optimizer import LR_FACTOR
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.runtime.torch_modes import preserve_state
from llama_c4.storage.checkpoint.paths import GRADIENTS_FOLDER, UPDATES_FOLDER
from llama_c4.storage.metrics.records import Record
from llama_c4.training_plan import Progress, Update

AVERAGE_DECAY = 0.9
"""Decay of the exponential moving averages: a window of about ten measurements."""


@dataclass(frozen=True, kw_only=True)
class RunContext:
    """Dependencies that the run provides to the recorder.

    Attributes:
        probe_set: Returns the fixed batches on which loss and curvature are measured. They are also used for gradient
            noise if the training engine does not expose micro-batch gradients.
        optimizer: The training optimizer.
        is_full_batch: True if every update trains on the same data.
        token_losses: Computes a model's per-token losses on the run's fixed training subset (`data.fixed_tokens`),
            [sequences, tokens], resuming from the given state.
        stop_requested: Polled between statistics and before each Hessian-vector product of an iterative estimator.
        pause_training_timer: Returns a context manager whose duration is excluded from the training time.
        passes: Runs the passes over the probe set, in this process or split across ranks.
        other_ranks: Holds the micro-batch statistics of the other ranks in data-parallel full-batch training.
    """

    probe_set: Callable[[], ProbeSet]
    optimizer: torch.optim.Optimizer
    is_full_batch: bool
    token_losses: Callable[[LanguageModel, ResumeState], np.ndarray]
    stop_requested: Callable[[], bool]
    pause_training_timer: Callable[[], AbstractContextManager[object]]
    passes: Passes = LOCAL_PASSES
    other_ranks: MicroBatchObserver | None = None


class DynamicsRecorder:
    """Implementation of the training loop's `Recorder` protocol.

    Attributes:
        num_rows_written: Number of lines in scalars.jsonl so far, including those written before a resume.
    """

    def __init__(self, config: DynamicsConfig, model: LanguageModel, files: DynamicsFiles, run: RunContext) -> None:
        self._config = config
        self._model = model
        self._files = files
        self._run = run
        self.num_rows_written = 0
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        self._layout = FlatLayout.from_model(model)
        self._device = self._parameters[0].device

        first_names = {p: name for name, p in model.named_parameters()}
        self._aliases: list[tuple[str, str]] = []  # (other name, first name) of tied parameters
        for name, p in model.named_parameters(remove_duplicate=False):
            if name != first_names[p]:
                self._aliases.append((name, first_names[p]))

        self._snapshot: Snapshot | None = None
        self._previous: Snapshot | None = None
        self._micro_batch_rows = MicroBatchRows()
        self._has_uncollected_rows = False
        self._results: dict[str, StatisticResult] = {}  # finished statistics of the current update, kept across a stop
        self._partial_result = PartialResult()  # progress of the interrupted statistic
        self._noise = NoiseAverage(AVERAGE_DECAY)
        self._mean_loss: float | None = None
        self._seconds: dict[str, float] = {}

        # `begin` replaces these with the run's outputs.
        self._progress = MeasurementProgress(lambda text: None)
        self._show: Callable[[Record], None] = lambda row: None
        self._warn: Callable[[str], None] = warnings.warn

    def begin(self, progress: Progress, log: Callable[[str], None], show: Callable[[Record], None]) -> None:
        """Delete measurements after the restored position, and warn if earlier rows are missing.

        Args:
            progress: Restored training position. `progress.observed` is the last update whose callbacks have run.
            log: Receives warnings and progress messages.
            show: Receives every new row.
        """
        num_rows = self._files.truncate(progress.observed)
        if num_rows < self.num_rows_written:
            log(
                f"warning: {self._files.scalars} is missing measurements up to update {progress.observed} (found "
                f"{num_rows} of {self.num_rows_written} rows). They will not be measured again. "
                "If you have a copy, prepend the missing rows after the run has finished."
            )
        self.num_rows_written = max(self.num_rows_written, num_rows)  # older checkpoints do not store the row count

        self._progress = MeasurementProgress(log)
        self._show = show
        self._warn = log
        if self._run.other_ranks is not None and self._snapshot is not None:
            self._run.other_ranks.send_gradient(self._run.passes, self._snapshot)

    # --- during an update ---------------------------------------------------------------------------------------------

    def should_observe(self, update: Update) -> bool:
        """Check whether to capture an update, which is necessary if this update or the next may be measured.

        Cosine similarities and secant curvature estimates compare a measured update with its predecessor.
        """
        return any(list_due(self._config, number, after_event=True) for number in (update.number, update.number + 1))

    def after_micro_batch(
        self, update: Update, index: int, gradients: Sequence[Tensor], loss_sum: Tensor, num_targets: int
    ) -> None:
        """Record a micro-batch gradient's norms and its alignment with the previous update's gradient."""
        if not needs_micro_batches(self._config, update.number):
            return
        with self._timed_overhead("noise"):
            previous = self._get_predecessor(update)
            previous_gradient = None if previous is None else self._layout.views(previous.gradient)
            self._micro_batch_rows.add(index, gradients, loss_sum, num_targets, previous_gradient)
        self._has_uncollected_rows = True

    def _get_predecessor(self, update: Update) -> Snapshot | None:
        if self._snapshot is not None and self._snapshot.number == update.number - 1:
            return self._snapshot
        return None

    def _collect_rows(self) -> None:
        """Add the micro-batch rows that the other ranks have computed since the last call."""
        if self._run.other_ranks is not None and self._has_uncollected_rows:
            with self._timed("noise"):
                for rows in self._run.other_ranks.collect_rows(self._run.passes):
                    self._micro_batch_rows.merge(rows, self._device)
        self._has_uncollected_rows = False

    def before_step(self, update: Update, gradients: Sequence[Tensor], lr: float, loss: float) -> None:
        """Copy the gradient and the weights."""
        with self._timed_overhead("copies"):
            self._previous = self._get_predecessor(update)
            gradient = flatten_gradient(self._parameters, self._layout, gradients)
            weights = self._layout.flatten(self._parameters)
            tokens_before = update.end_targets - update.targets
            group_lrs = [float(group["lr"]) for group in self._run.optimizer.param_groups]
            self._snapshot = Snapshot(update.number, tokens_before, lr, loss, gradient, weights, group_lrs=group_lrs)

    def after_step(self, update: Update) -> None:
        """Store the weight update."""
        snapshot = self._snapshot
        assert snapshot is not None and snapshot.weights is not None
        with self._timed_overhead("copies"):
            snapshot.change = self._layout.flatten(self._parameters).sub_(snapshot.weights)
        if not self.should_measure(update):
            self._release(snapshot)

    # --- after an update ----------------------------------------------------------------------------------------------

    def should_measure(self, update: Update) -> bool:
        """Check whether the update may need measuring. Events are only detected later, in `measure`."""
        return bool(list_due(self._config, update.number, after_event=True))

    def measure(self, engine: object, progress: Progress) -> None:
        """Measure the last update, then write its files and finally its row.

        Raises:
            Stopped: A stop was requested. The remaining statistics are measured after the run resumes.
            TrainingError: A file cannot be written.
        """
        snapshot = self._snapshot
        if snapshot is None or snapshot.number != progress.update or snapshot.weights is None:
            return  # resumed from a checkpoint that was saved without a recorder
        self._collect_rows()
        with self._timed("norms"):
            events = self._detect_events(snapshot) if self._config.on_event else []
        if names := list_due(self._config, snapshot.number, after_event=bool(events)):
            with self._use_step_rates(snapshot):
                self._record(snapshot, names, events)

        if self._mean_loss is None:
            self._mean_loss = snapshot.loss
        else:
            self._mean_loss = AVERAGE_DECAY * self._mean_loss + (1 - AVERAGE_DECAY) * snapshot.loss
        self._release(snapshot)

    def _release(self, snapshot: Snapshot) -> None:
        """Free everything that the next update does not need."""
        snapshot.weights = None
        self._previous = None
        self._micro_batch_rows = MicroBatchRows()
        self._results = {}
        self._partial_result = PartialResult()

    def _detect_events(self, snapshot: Snapshot) -> list[str]:
        """Detect the events that trigger the statistics in `dynamics.on_event`."""
        events = []
        if self._mean_loss is not None and snapshot.loss > self._mean_loss + self._config.loss_spike:
            events.append("loss_spike")
        if self._previous is not None:
            if dot(snapshot.gradient, self._previous.gradient) < 0:
                events.append("gradient_turned")  # the gradient points against the previous gradient
            if self._run.is_full_batch and build_secant(snapshot, self._previous).stability_ratio > 1:
                events.append("unstable")  # to second order, the previous update increased the loss
        return events

    @contextmanager
    def _use_step_rates(self, snapshot: Snapshot) -> Iterator[None]:
        """Give the groups the rates of the measured step. A resume or a callback may have changed them since."""
        groups = self._run.optimizer.param_groups
        present_lrs = [group["lr"] for group in groups]
        step_lrs = snapshot.group_lrs or [snapshot.lr * group.get(LR_FACTOR, 1.0) for group in groups]
        for group, lr in zip(groups, step_lrs, strict=False):
            group["lr"] = lr
        try:
            yield
        finally:
            for group, lr in zip(groups, present_lrs, strict=True):
                group["lr"] = lr

    def _record(self, snapshot: Snapshot, names: Collection[str], events: Collection[str]) -> None:
        """Take the named measurements at the weights from before the update, and write their files and row."""
        assert snapshot.weights is not None
        failed: list[str] = []
        with preserve_state(self._model), swap_weights(self._parameters, self._layout, snapshot.weights):
            pending = [name for name in STATISTICS if name in names and name not in self._results]
            if pending:
                self._measure_statistics(self._build_context(snapshot), pending, failed)
            if "token_losses" in names:
                with self._timed("token_losses"), self._skip_on_error("token_losses", snapshot.number, failed):
                    losses = self._run.token_losses(self._model, self._partial_result.get_search_state("token_losses"))
                    self._files.write_token_losses(snapshot.number, losses)

        with self._timed("files"):
            scalars: dict[str, float] = {}
            arrays: dict[str, np.ndarray] = {}
            for name in STATISTICS:
                if name in self._results:
                    scalars |= self._results[name].scalars
                    arrays |= self._results[name].arrays

            if arrays:
                tensor_names = np.array(list(self._layout.slices))
                self._files.write_arrays(snapshot.number, {"tensors": tensor_names, **arrays})
            if "gradients" in names:
                self._write_vector(GRADIENTS_FOLDER, snapshot.number, snapshot.gradient)
            if "updates" in names and snapshot.change is not None:
                # Rebuilding a state dict from the updates needs every name of a tied tensor.
                self._write_vector(UPDATES_FOLDER, snapshot.number, snapshot.change, self._aliases)

            row = self._build_row_header(snapshot, events) | scalars
            if failed:
                row["failed"] = " ".join(failed)
            self._files.add_row(row)
            self.num_rows_written += 1
        self._show(row)

    def _measure_statistics(self, context: UpdateContext, names: Sequence[str], failed: list[str]) -> None:
        number = context.snapshot.number
        runs_model = False
        for name in names:
            needs = DYNAMICS_NEEDS[name]
            uses_micro_batches = needs.micro_batches and context.micro_batches is not None
            if needs.probe_set and not uses_micro_batches:
                runs_model = True

        # Switching backends runs a self-check, which would dominate the cost of cheap statistics like norms.
        backend = partial(use_hvp_backend, self._config.hessian, self._model)
        model_mode = self._run.passes.measuring(backend) if runs_model else nullcontext()
        with model_mode:
            for name in names:
                self._raise_if_stopped()
                self._progress.begin(f"{name} of update {number}", steps=STATISTICS[name].num_hvps)
                with self._timed(name), self._skip_on_error(name, number, failed):
                    self._results[name] = STATISTICS[name].measure(context)

    @contextmanager
    def _skip_on_error(self, name: str, update: int, failed: list[str]) -> Iterator[None]:
        """Warn about a failed measurement and append it to `failed`. Stop requests and write errors propagate."""
        try:
            yield
        except Stopped, TrainingError:
            raise
        except Exception as error:  # measurements are optional: no error in one may end training
            failed.append(name)
            self._warn(f"warning: dynamics.{name} is missing for update {update}: {type(error).__name__}: {error}")

    def _raise_if_stopped(self) -> None:
        if self._run.stop_requested():
            raise Stopped

    def _before_hvp(self) -> None:
        self._raise_if_stopped()
        self._progress.step()

    def _build_context(self, snapshot: Snapshot) -> UpdateContext:
        return UpdateContext(
            snapshot=snapshot,
            previous=self._previous,
            micro_batches=self._micro_batch_rows.compute_stats(),
            is_full_batch=self._run.is_full_batch,
            model=self._model,
            objective=Objective(self._model, self._run.probe_set(), self._run.passes),
            optimizer=self._run.optimizer,
            noise=self._noise,
            context_length=self._model.config.context_length,
            before_hvp=self._before_hvp,
            hessian=HVP_BACKENDS[self._config.hessian],
            partial_result=self._partial_result,
        )

    def _write_vector(self, folder: Path, number: int, vector: Tensor, aliases: Sequence[tuple[str, str]] = ()) -> None:
        stored_dtype = getattr(torch, self._config.stored_dtype)
        views = self._layout.named_views(vector.to(stored_dtype))
        tensors = {name: view for name, view in views if name not in self._config.files_without}
        # Clone, because safetensors rejects tensors that overlap in memory.
        tensors |= {alias: tensors[tied].clone() for alias, tied in aliases if tied in tensors}
        self._files.write_tensors(folder, number, tensors)

    def _build_row_header(self, snapshot: Snapshot, events: Collection[str]) -> dict[str, Any]:
        probe_set = self._run.probe_set()
        header = {
            "kind": "dynamics",
            "update": snapshot.number,
            "targets": snapshot.targets,
            "lr": snapshot.lr,
            "loss": snapshot.loss,
            "events": " ".join(events),
            "probe_set": probe_set.label,
            "probe_targets": probe_set.num_targets,
            "dtype": str(self._parameters[0].dtype).removeprefix("torch."),
        }
        if self._config.hessian != "exact":
            header["hessian"] = self._config.hessian
        return header

    # --- time and state -----------------------------------------------------------------------------------------------

    @contextmanager
    def _timed(self, name: str) -> Iterator[None]:
        start = time.perf_counter()
        try:
            yield
        finally:
            self._add_seconds(name, start)

    @contextmanager
    def _timed_overhead(self, name: str) -> Iterator[None]:
        """Time work inside a step, including device synchronization, and exclude it from the training time."""
        with self._run.pause_training_timer():
            start = time.perf_counter()
            yield
        self._add_seconds(name, start)

    def _add_seconds(self, name: str, start: float) -> None:
        self._seconds[name] = self._seconds.get(name, 0.0) + time.perf_counter() - start

    def seconds(self) -> dict[str, float]:
        """Return the seconds spent on each statistic, including the time up to each checkpoint that was resumed."""
        return dict(self._seconds)

    def sync(self) -> None:
        """Sync the rows to disk. Raises TrainingError if that fails."""
        self._files.sync()

    def state_dict(self) -> dict[str, Any]:
        """Flush the rows to disk and return the state that later measurements depend on.

        "seen" and "earlier" are the snapshots of the current and the previous update. "rows" holds the micro-batch
        statistics, "found" the finished statistics of the current update, and "unfinished" the progress of an
        interrupted statistic.
        """
        self.sync()
        self._collect_rows()
        snapshot = None if self._snapshot is None else self._snapshot.state_dict()
        previous = None if self._previous is None else self._previous.state_dict()
        return {
            "rows_written": self.num_rows_written,
            "seen": snapshot,
            "earlier": previous,
            "rows": self._micro_batch_rows.state_dict(),
            "found": {name: result.state_dict() for name, result in self._results.items()},
            "unfinished": self._partial_result.state_dict(),
            "noise": self._noise.state_dict(),
            "mean_loss": self._mean_loss,
            "seconds": dict(self._seconds),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the recorder from a checkpoint."""
        self._snapshot = None if state["seen"] is None else Snapshot.from_state(state["seen"], self._device)
        self._previous = None if state["earlier"] is None else Snapshot.from_state(state["earlier"], self._device)
        self._micro_batch_rows = MicroBatchRows()
        self._micro_batch_rows.merge(state["rows"], self._device)
        self._results = {name: StatisticResult.from_state(result) for name, result in state["found"].items()}
        # Older checkpoints lack "rows_written" and "unfinished".
        self.num_rows_written = state.get("rows_written", 0)
        if "unfinished" in state:
            self._partial_result = PartialResult.from_state(state["unfinished"])
        else:
            self._partial_result = PartialResult()
        self._noise.load_state_dict(state["noise"])
        self._mean_loss = state["mean_loss"]
        self._seconds = dict(state["seconds"])
