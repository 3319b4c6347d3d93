"""What passes between the loop and its parts: the protocols of an engine and of what observes it.

Engines of one model share `trainer.step.OneModelEngine`, and all that there are `SummingEngine`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

from torch import Tensor, nn

from llama_c4.data.batch import Batch
from llama_c4.metrics.records import Record
from llama_c4.metrics.window import StepOutcome
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.trainer.divergence import FiniteCheck
from llama_c4.training_plan import Progress, Update

__all__ = ["Engine", "Probe", "Progress", "Record", "Recorder", "StepOutcome", "SummingEngine", "UpdateObserver"]


class Engine(Protocol):
    """One way to train: micro-steps that add into a gradient, and one apply that uses it up."""

    def accumulate(self, batch: Batch, update: Update) -> None:
        """Add the gradient of one micro-batch of this update."""

    def apply(self, lr: float, update: Update) -> StepOutcome:
        """Check, clip, step and clear.

        Args:
            lr: Learning rate of this update, the largest where workers have their own.
        Raises:
            TrainingError: the loss or the norm is not finite; parameters and optimizer are as before. On a device for
                which the host would have to wait, that may come later, from the outcome's `check` or from whatever
                reads the weights; they have stood still since.
        """

    def evaluation_model(self) -> nn.Module:
        """The ordinary model whose loss is reported, of packed workers their mean; between two updates, and not to be
        changed."""

    def worker_models(self) -> Iterator[tuple[int, nn.Module]]:
        """Every packed worker that still trains, as an ordinary model that is good until the next one is asked for;
        none where there is one model."""

    def state_dict(self) -> dict[str, Any]:
        """Everything that training on needs, the accumulated gradient too when inside an update; live tensors."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take over a saved state, or refuse it with CheckpointError and change nothing."""


class Probe(Protocol):
    """An observation between two updates: weights in, a record out, nothing changed.

    It leaves weights, gradients, mode and random numbers bitwise as they were.
    """

    def due(self, update: Update) -> bool:
        """Whether to measure after this update."""

    def measure(self, engine: Engine, progress: Progress) -> Record | None:
        """Measure the model as it is now; None where there is nothing to tell, or it went into files of its own."""


class UpdateObserver(Protocol):
    """Sees the inside of an update and changes nothing: weights, gradients, mode and random numbers stay bitwise.

    Gradients are in the order of `named_parameters`. One that keeps something between updates is a checkpoint part.
    """

    def wants(self, update: Update) -> bool:
        """Whether to be shown this update; nothing is computed for the observer in the others. Asked at any time, and
        the answer must be the same after a restart inside the update."""

    def micro_batch(
        self, update: Update, index: int, gradients: Sequence[Tensor], loss_sum: Tensor, num_targets: int
    ) -> None:
        """After a micro-step of an engine that holds its gradient apart (trainer=full_batch).

        Args:
            index: Of the micro-batch in its update, from 0 on; shown again only where a kill undid it.
            gradients: Of the sum of target losses; good until the method returns.
            loss_sum: That sum, [].
            num_targets: Targets that count.
        """

    def before_step(self, update: Update, gradients: Sequence[Tensor], lr: float, loss: float) -> None:
        """The weights are those before the step.

        Args:
            gradients: Of the mean loss over the whole update, before clipping; the observer's own to keep.
            loss: Mean over the whole update.
        """

    def after_step(self, update: Update) -> None:
        """The weights are those after the step."""


class Recorder(UpdateObserver, Probe, Protocol):
    """Sees the inside of updates, measures after them, and is saved with the run.

    Where its state is restored, `load_state_dict` comes before `begin`; a state that was saved without it has none.
    """

    rows: int
    """Measured updates that it has written down, over all starts of the run."""

    def begin(self, progress: Progress, tell: Callable[[str], None], show: Callable[[Record], None]) -> None:
        """Once, before the first update of this process: cut rows and files past the restored position.

        Args:
            progress: Restored, or at the start.
            tell: Takes a line for whoever waits for a long measurement.
            show: Takes each row once it is written and counted.
        """

    def seconds(self) -> dict[str, float]:
        """Statistic → seconds that it took, over all starts of the run."""

    def state_dict(self) -> dict[str, Any]:
        """What it keeps between updates."""

    def load_state_dict(self, state: dict[str, Any], /) -> None:
        """Go on from a saved state."""


class SummingEngine:
    """An `Engine` whose update is sums over micro-batches and then one step, each of which can be recorded.

    Attributes:
        finite: Looks at every update.
        observer: Is shown the updates that it wants; it may be set until the first one.
        sums: What the micro-steps of an update have come to, tensors and numbers of the host; set to go on from them.
    """

    _runtime: Runtime
    finite: FiniteCheck
    observer: UpdateObserver | None = None
    sums: Any

    @property
    def is_inside_update(self) -> bool:
        """Whether something is accumulated."""
        raise NotImplementedError

    def accumulate(self, batch: Batch, update: Update) -> None:
        """As `Engine` has it."""
        raise NotImplementedError

    def take_waiting(self) -> None:
        """Do the micro-steps that were put off, as the sums are going to be read; here none is."""

    def apply(self, lr: float, update: Update) -> StepOutcome:
        """As `Engine` has it."""
        return self.step(self.numbers(lr, update), update)

    def numbers(self, lr: float, update: Update) -> Sequence[float]:
        """What the step of an update is told by the host, learning rates first."""
        return (lr,)

    def step(self, numbers: Sequence[float | Tensor], update: Update) -> StepOutcome:
        """Check, clip, step and clear.

        Args:
            numbers: Those of `numbers`; where the step is recorded float32 [] on the device, and nobody observes it.
        """
        raise NotImplementedError

    def form(self, update: Update) -> int | None:
        """Which of a few forms the step of an update has; None where it cannot be recorded, as the host takes part."""
        return None if self.finite.skip is None else 0

    def outcome(self, update: Update, loss: Tensor, norm: Tensor, clipped: Tensor) -> StepOutcome:
        """What is told of an update."""
        return StepOutcome(loss=loss, grad_norm=norm, clipped=clipped, check=self.finite.read)

    def param_groups(self) -> Iterator[dict[str, Any]]:
        """Those of all optimizers."""
        raise NotImplementedError

    def clear(self) -> None:
        """Start a new update."""
        raise NotImplementedError

    def state_dict(self) -> dict[str, Any]:
        """As `Engine` has it."""
        raise NotImplementedError

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """As `Engine` has it."""
        raise NotImplementedError
