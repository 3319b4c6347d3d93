"""Measures the dynamics of a run while it trains: sees the inside of every update, and measures after it when due.

During the step it keeps copies alone: the gradient, the weights before, the change. After the step, when the loop lets
its probes measure, the weights from before the step are put back for as long as the statistics take. So training meets
nothing but copies, a request to stop finds the measurement where it can be cut short, and a run that is resumed there
has all it needs to measure again.

Letters: D parameters.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from llama_c4.checkpoint.paths import GRADIENTS_FOLDER, UPDATES_FOLDER
from llama_c4.config.errors import TrainingError
from llama_c4.config.schema import DynamicsConfig
from llama_c4.dynamics.estimators.gradient_noise import NoiseAverage
from llama_c4.dynamics.flat_params import FlatLayout, dot
from llama_c4.dynamics.hvp_backends import HESSIANS, measured_by
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.recording.cadence import is_due
from llama_c4.dynamics.recording.context import Found, Moment, Statistic
from llama_c4.dynamics.recording.files import DynamicsFiles
from llama_c4.dynamics.recording.first_order import blocks, line, noise, norms, secant_of, spectra
from llama_c4.dynamics.recording.micro_batches import MicroBatchRows
from llama_c4.dynamics.recording.partial_result import PartialResult, SearchState
from llama_c4.dynamics.recording.progress import MeasurementProgress
from llama_c4.dynamics.recording.second_order import DENSITY_SAMPLES, DENSITY_STEPS, curvature, sharpness, spectrum
from llama_c4.dynamics.recording.update_snapshot import Snapshot, weights_at
from llama_c4.metrics.records import Record
from llama_c4.model.language_model import LanguageModel
from llama_c4.optim.build import set_lr
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.runtime.torch_modes import preserve_state
from llama_c4.training_plan import Progress, Update

STATISTICS: dict[str, Statistic] = {
    "norms": norms,
    "noise": noise,
    "line": line,
    "curvature": curvature,
    "blocks": blocks,
    "sharpness": sharpness,
    "spectrum": spectrum,
    "singular_values": spectra,
}
"""Setting of `dynamics` → what it measures, in the order of a row."""
FILES = ("gradients", "updates", "token_losses")
"""Settings of `dynamics` that write a file and no numbers."""
AVERAGE_DECAY = 0.9
"""Of the moving averages: about ten measurements."""


@dataclass(frozen=True, kw_only=True)
class RunContext:
    """What the recorder has to know of the run.

    Attributes:
        probe_set: Gives the set on which the loss, its curvature and, without micro-batches held apart, its noise are
            measured.
        optimizer: Makes the steps.
        is_exact: Whether every update takes the gradient of the same loss, that over the whole fixed set.
        token_losses: Measures every target of the fixed set, [M, T], at a model's weights; continues from the state.
        stop_requested: Asked between two statistics.
        not_training: Context whose time does not count as training.
    """

    probe_set: Callable[[], ProbeSet]
    optimizer: torch.optim.Optimizer
    is_exact: bool
    token_losses: Callable[[LanguageModel, SearchState], np.ndarray]
    stop_requested: Callable[[], bool]
    not_training: Callable[[], AbstractContextManager[object]]


class DynamicsRecorder:
    """Implements the loop's `Recorder`.

    Attributes:
        rows: Written over all starts of the run, up to the restored position.
    """

    def __init__(self, config: DynamicsConfig, model: LanguageModel, files: DynamicsFiles, run: RunContext) -> None:
        self._config, self._model, self._files, self._run = config, model, files, run
        self.rows = 0
        self._parameters, self._layout = list(model.parameters()), FlatLayout.of_model(model)
        self._device = self._parameters[0].device
        self._seen: Snapshot | None = None
        self._earlier: Snapshot | None = None
        self._rows = MicroBatchRows()
        self._found: dict[str, Found] = {}  # of the update that is being measured; a stop may come between two
        self._unfinished = PartialResult()  # of the statistic in which a stop came
        self._noise = NoiseAverage(AVERAGE_DECAY)
        self._mean_loss: float | None = None
        self._seconds: dict[str, float] = {}
        self._waiting = MeasurementProgress(lambda text: None)
        self._show: Callable[[Record], None] = lambda row: None
        self._warn: Callable[[str], None] = warnings.warn

    def begin(self, progress: Progress, tell: Callable[[str], None], show: Callable[[Record], None]) -> None:
        """Cut what lies behind the restored position, and tell what is missing before it; from now on `tell` is told
        what takes long, and `show` every row."""
        if (rows := self._files.cut(progress.observed)) < self.rows:
            tell(
                f"warning: {self._files.scalars} lacks measurements made up to update {progress.observed} (rows there: "
                f"{rows} of {self.rows}), which are not made again; if you have them elsewhere, put them back in "
                "front once the run has ended"
            )
        self.rows = max(self.rows, rows)  # a state of an earlier version does not know how many there were
        self._waiting, self._show, self._warn = MeasurementProgress(tell), show, tell

    # --- inside of an update ------------------------------------------------------------------------------------------

    def wants(self, update: Update) -> bool:
        """An update that may be measured, or the one before it: cosines and secants take two."""
        return bool(self._may_measure(update.number) or self._may_measure(update.number + 1))

    def _may_measure(self, number: int) -> list[str]:
        """Settings whose cadence or events may ask for this update."""
        events = self._config.on_event
        return [name for name in (*STATISTICS, *FILES) if name in events or is_due(getattr(self._config, name), number)]

    def micro_batch(
        self, update: Update, index: int, gradients: Sequence[Tensor], loss_sum: Tensor, num_targets: int
    ) -> None:
        """Keep its norms and its alignment with the gradient before."""
        if "noise" not in self._may_measure(update.number):
            return
        with self._aside("noise"):
            earlier, number = self._seen, update.number
            is_known = earlier is not None and earlier.number == number - 1
            before = self._layout.views(earlier.gradient) if earlier is not None and is_known else None
            self._rows.add(index, gradients, loss_sum, num_targets, before)

    def before_step(self, update: Update, gradients: Sequence[Tensor], lr: float, loss: float) -> None:
        """Keep gradient and weights."""
        with self._aside("copies"):
            is_next = self._seen is not None and self._seen.number == update.number - 1
            self._earlier = self._seen if is_next else None
            gradient, weights = self._layout.flatten(gradients), self._layout.flatten(self._parameters)
            self._seen = Snapshot(update.number, update.end_targets - update.targets, lr, loss, gradient, weights)

    def after_step(self, update: Update) -> None:
        """Keep what the step did."""
        seen = self._seen
        assert seen is not None and seen.weights is not None
        with self._aside("copies"):
            seen.change = self._layout.flatten(self._parameters).sub_(seen.weights)
        if not self.due(update):
            self._let_go(seen)

    # --- after it -----------------------------------------------------------------------------------------------------

    def due(self, update: Update) -> bool:
        """Whether there may be something to measure; of an event one knows only then."""
        return bool(self._may_measure(update.number))

    def measure(self, engine: object, progress: Progress) -> None:
        """Measure the last update, write its files and then its row.

        Raises:
            Stopped: A stop was requested; the statistics that are missing are measured after a resume.
            TrainingError: A file cannot be written.
        """
        seen = self._seen
        if seen is None or seen.number != progress.update or seen.weights is None:
            return  # the run goes on from a state that was saved without this recorder
        with self._timed("norms"):
            events = self._events(seen) if self._config.on_event else []
        cadences = {name: is_due(getattr(self._config, name), seen.number) for name in (*STATISTICS, *FILES)}
        names = [name for name, due in cadences.items() if due or (events and name in self._config.on_event)]
        if names:
            self._record(seen, names, events)
        self._mean_loss = seen.loss if self._mean_loss is None else _averaged(self._mean_loss, seen.loss)
        self._let_go(seen)

    def _let_go(self, seen: Snapshot) -> None:
        """What the next update does not need."""
        seen.weights, self._earlier = None, None
        self._rows.clear()
        self._found, self._unfinished = {}, PartialResult()

    def _events(self, seen: Snapshot) -> list[str]:
        """What happened in an update that is worth a closer look."""
        found = []
        if self._mean_loss is not None and seen.loss > self._mean_loss + self._config.loss_spike:
            found.append("loss_spike")
        if self._earlier is not None:
            if dot(seen.gradient, self._earlier.gradient) < 0:
                found.append("gradient_turned")
            if self._run.is_exact and secant_of(seen, self._earlier).stability_ratio > 1:
                found.append("unstable")
        return found

    def _record(self, seen: Snapshot, names: Collection[str], events: Collection[str]) -> None:
        assert seen.weights is not None
        failed: list[str] = []
        set_lr(self._run.optimizer, seen.lr)  # as it is, but after a resume
        with preserve_state(self._model), weights_at(self._parameters, self._layout, seen.weights):
            if left := [name for name in names if name in STATISTICS and name not in self._found]:
                moment = self._moment(seen)
                # To lend the forms takes a check, which would be most of what norms cost.
                with measured_by(self._config.hessian, self._model) if _is_probing(left, moment) else nullcontext():
                    for name in left:
                        self._raise_if_stopped()
                        steps = DENSITY_SAMPLES * DENSITY_STEPS if name == "spectrum" else None
                        self._waiting.begin(f"{name} of update {seen.number}", steps=steps)
                        with self._timed(name), self._skip_on_error(name, seen.number, failed):
                            self._found[name] = STATISTICS[name](moment)
            if "token_losses" in names:
                with self._timed("token_losses"), self._skip_on_error("token_losses", seen.number, failed):
                    losses = self._run.token_losses(self._model, self._unfinished.state_of("token_losses"))
                    self._files.write_token_losses(seen.number, losses)
        with self._timed("files"):
            numbers, arrays = dict[str, float](), dict[str, np.ndarray]()
            for name in filter(self._found.__contains__, STATISTICS):
                numbers |= self._found[name].numbers
                arrays |= self._found[name].arrays
            self._write(seen, names, arrays)
            row = self._head(seen, events) | numbers
            if failed:
                row["failed"] = " ".join(failed)
            self._files.add_row(row)
            self.rows += 1
        self._show(row)

    @contextmanager
    def _skip_on_error(self, name: str, update: int, failed: list[str]) -> Iterator[None]:
        """Warn about a failed measurement and append it to `failed`. Stop requests and write errors propagate."""
        try:
            yield
        except (Stopped, TrainingError):
            raise
        except Exception as error:  # measurements are optional: no error in one may end training
            failed.append(name)
            self._warn(f"warning: dynamics.{name} is missing for update {update}: {type(error).__name__}: {error}")

    def _raise_if_stopped(self) -> None:
        if self._run.stop_requested():
            raise Stopped

    def _before_product(self) -> None:
        self._raise_if_stopped()
        self._waiting.step()

    def _moment(self, seen: Snapshot) -> Moment:
        return Moment(
            seen=seen,
            earlier=self._earlier,
            micro_batches=self._rows.table(),
            is_exact=self._run.is_exact,
            model=self._model,
            objective=Objective(self._model, self._run.probe_set()),
            optimizer=self._run.optimizer,
            noise=self._noise,
            context_length=self._model.config.context_length,
            before_product=self._before_product,
            hessian=HESSIANS[self._config.hessian],
            unfinished=self._unfinished,
        )

    def _write(self, seen: Snapshot, names: Collection[str], arrays: dict[str, np.ndarray]) -> None:
        if arrays:
            tensors = np.array(list(self._layout.places))
            self._files.write_arrays(seen.number, {"tensors": tensors, **arrays})
        dtype = getattr(torch, self._config.stored_dtype)
        for name, folder, vector in (
            ("gradients", GRADIENTS_FOLDER, seen.gradient),
            ("updates", UPDATES_FOLDER, seen.change),
        ):
            if name in names and vector is not None:
                whole = self._layout.named_views(vector.to(dtype))
                kept = {own: tensor for own, tensor in whole if own not in self._config.files_without}
                self._files.write_tensors(folder, seen.number, kept)

    def _head(self, seen: Snapshot, events: Collection[str]) -> dict[str, Any]:
        probe_set = self._run.probe_set()
        return {
            "kind": "dynamics",
            "update": seen.number,
            "targets": seen.targets,
            "lr": seen.lr,
            "loss": seen.loss,
            "events": " ".join(events),
            "probe_set": f"{probe_set.name}:{probe_set.digest[:16]}",
            "probe_targets": probe_set.num_targets,
            "dtype": str(self._parameters[0].dtype).removeprefix("torch."),
            **({} if self._config.hessian == "exact" else {"hessian": self._config.hessian}),
        }

    # --- time and state -----------------------------------------------------------------------------------------------

    @contextmanager
    def _timed(self, name: str) -> Iterator[None]:
        start = time.perf_counter()
        try:
            yield
        finally:
            self._add_seconds(name, start)

    @contextmanager
    def _aside(self, name: str) -> Iterator[None]:
        """Inside of a step: not training, and timed until the device has done it."""
        with self._run.not_training():
            start = time.perf_counter()
            yield
        self._add_seconds(name, start)

    def _add_seconds(self, name: str, start: float) -> None:
        self._seconds[name] = self._seconds.get(name, 0.0) + time.perf_counter() - start

    def seconds(self) -> dict[str, float]:
        """Statistic → seconds that it took, over all starts of the run up to their last states."""
        return dict(self._seconds)

    def state_dict(self) -> dict[str, Any]:
        """What the next measurements depend on; the rows that were written are on the disk then."""
        self._files.sync()
        return {
            "rows_written": self.rows,
            "seen": None if self._seen is None else self._seen.state_dict(),
            "earlier": None if self._earlier is None else self._earlier.state_dict(),
            "rows": self._rows.state_dict(),
            "found": {name: found.state_dict() for name, found in self._found.items()},
            "unfinished": self._unfinished.state_dict(),
            "noise": self._noise.state_dict(),
            "mean_loss": self._mean_loss,
            "seconds": dict(self._seconds),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go on from a saved state."""
        seen, earlier = (
            None if state[key] is None else Snapshot.from_state(state[key], self._device) for key in ("seen", "earlier")
        )
        self._seen, self._earlier = seen, earlier
        self._rows.load_state_dict(state["rows"], self._device)
        self._found = {name: Found.from_state(found) for name, found in state["found"].items()}
        # States of earlier versions have neither.
        self.rows = state.get("rows_written", 0)
        self._unfinished = PartialResult.from_state(state["unfinished"]) if "unfinished" in state else PartialResult()
        self._noise.load_state_dict(state["noise"])
        self._mean_loss, self._seconds = state["mean_loss"], dict(state["seconds"])


def _is_probing(names: Collection[str], moment: Moment) -> bool:
    """Whether a statistic needs the loss of the model, and not only what was seen of the update."""
    seen = {"norms", "singular_values"} | ({"noise"} if moment.micro_batches is not None else set())
    return not seen.issuperset(names)


def _averaged(mean: float, value: float) -> float:
    return AVERAGE_DECAY * mean + (1 - AVERAGE_DECAY) * value
