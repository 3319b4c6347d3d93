"""Validation as the training loop sees it: a probe at every epoch end, and the record of the end."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

import numpy as np
from torch import nn

from llama_c4.config.errors import DivergedError
from llama_c4.evaluation.forward_consistency import ForwardPasses
from llama_c4.evaluation.validation import ValidationResult
from llama_c4.evaluation.validator import Validator
from llama_c4.metrics.records import Record, perplexity, worker_fields
from llama_c4.training_plan import Progress, TrainingPlan, Update

T = TypeVar("T")


class _Engine(Protocol):
    def evaluation_model(self) -> nn.Module:
        """The ordinary model whose loss is reported."""

    def worker_models(self) -> Iterator[tuple[int, nn.Module]]:
        """Every packed worker that still trains, as an ordinary model."""


@dataclass(frozen=True)
class Which:
    """Whose losses a validation of packed workers tells; one model has nothing to choose.

    Attributes:
        mean: The loss is that of the workers' mean; else the mean of their losses.
        workers: The loss of each worker too.
    """

    mean: bool = True
    workers: bool = False


class EpochEndProbe:
    """Measures at the end of every virtual epoch; implements the loop's `Probe`, but for `measure`."""

    def due(self, update: Update) -> bool:
        """Whether the update ends a virtual epoch."""
        return update.ends_epoch


class SubsetProbe(EpochEndProbe):
    """Validates the fixed subset.

    Args:
        plan: Where the updates lie; tells the epoch and the targets of an update.
        which: Whose losses are told.
    """

    def __init__(self, validator: Validator, plan: TrainingPlan, which: Which = Which()) -> None:
        self._validator, self._plan, self._which = validator, plan, which

    def measure(self, engine: _Engine, progress: Progress) -> Record:
        """Validate the weights as they are after the last completed update.

        Returns:
            A record of kind `validation` and scope `subset`.
        """
        described = {"kind": "validation", "scope": "subset", **_position(self._plan, progress)}
        return described | _measure(self._validator.subset, engine, self._which, progress)


class TrainingSampleProbe(SubsetProbe):
    """Measures the loss of the training sample, which the validator must have."""

    def measure(self, engine: _Engine, progress: Progress) -> Record:
        """A record of kind `training_sample` with the fields of a validation."""
        described = {"kind": "training_sample", "scope": "sample", **_position(self._plan, progress)}
        return described | _measure(self._validator.training_sample, engine, self._which, progress)


class ConsensusProbe(EpochEndProbe):
    """Tells how far the workers are apart, tensor by tensor.

    Args:
        distances: Measures the distance of the workers from their mean, name → distance.
    """

    def __init__(self, plan: TrainingPlan, distances: Callable[[], dict[str, float]]) -> None:
        self._plan, self._distances = plan, distances

    def measure(self, engine: _Engine, progress: Progress) -> Record:
        """A record of kind `consensus`: `consensus_distance` of all tensors, `consensus_distance/NAME` of each."""
        distances = self._distances()
        total = math.sqrt(math.fsum(value**2 for value in distances.values()))
        each = {f"consensus_distance/{name}": value for name, value in distances.items()}
        return {"kind": "consensus", **_position(self._plan, progress), "consensus_distance": total, **each}


class AgreementProbe(EpochEndProbe):
    """Compares the forward pass that trains with those that evaluate.

    Args:
        tolerance: Largest difference in nats per target that is not told.
    """

    def __init__(
        self, passes: ForwardPasses, plan: TrainingPlan, *, tolerance: float, message: Callable[[str], None]
    ) -> None:
        self._passes, self._plan, self._tolerance, self._message = passes, plan, tolerance, message

    def measure(self, engine: _Engine, progress: Progress) -> Record:
        """A record of kind `forward_agreement`: a loss for each pass, and the largest difference between two."""
        losses = self._passes.losses(engine.evaluation_model())
        difference = float(np.ptp(list(losses.values())))  # not a number if one of them is none
        if not difference <= self._tolerance:
            listed = ", ".join(f"{name} {loss:.4f}" for name, loss in losses.items())
            self._message(
                f"warning: after update {progress.update} the forward passes differ by {difference:.4f} nats per "
                f"target on the same tokens ({listed}), more than evaluation.forward_tolerance={self._tolerance:g}: "
                "validation losses may not be those of the model that is trained"
            )
        measured = {f"{name}_loss": loss for name, loss in losses.items()}
        return {"kind": "forward_agreement", **_position(self._plan, progress), **measured, "difference": difference}


def full_record(
    validator: Validator,
    engine: _Engine,
    plan: TrainingPlan,
    progress: Progress,
    *,
    which: Which = Which(),
) -> tuple[dict[str, Any], np.ndarray | None]:
    """Validate the whole split after the last completed update.

    Returns:
        A record of scope `full`, and the `sums` of its loss; None where that is the mean of several.
    """
    described = {"kind": "final_validation", "scope": "full", **_position(plan, progress)}
    fields, mean = _measured(validator.full, engine, which, progress)
    return described | fields, None if mean is None else mean.sums


class _Evaluate(Protocol):
    def __call__(self, model: nn.Module, *, update: int | None) -> ValidationResult: ...


def _position(plan: TrainingPlan, progress: Progress) -> dict[str, Any]:
    update = plan.update(progress.update - 1)
    return {"update": progress.update, "epoch": update.epoch, "targets": update.end_targets}


def _measure(evaluate: _Evaluate, engine: _Engine, which: Which, progress: Progress) -> dict[str, Any]:
    return _measured(evaluate, engine, which, progress)[0]


def _measured(
    evaluate: _Evaluate, engine: _Engine, which: Which, progress: Progress
) -> tuple[dict[str, Any], ValidationResult | None]:
    """The fields of a validation, and the result of the mean where it was evaluated."""
    start = time.perf_counter()
    mean = evaluate(engine.evaluation_model(), update=progress.update) if which.mean else None
    workers: dict[int, ValidationResult | None] = {}
    if which.workers:
        workers = validate_workers(
            lambda model: evaluate(model, update=progress.update),
            engine.worker_models(),
            are_independent=not which.mean,
        )
    return summary(mean, workers) | {"seconds": time.perf_counter() - start}, mean


def validate_workers(
    evaluate: Callable[[T], ValidationResult], workers: Iterable[tuple[int, T]], *, are_independent: bool
) -> dict[int, ValidationResult | None]:
    """Validate one worker after another.

    Args:
        evaluate: Validates one.
        workers: (worker, what `evaluate` takes) pairs.
        are_independent: One that has diverged does not stop the others.
    Returns:
        Worker → result; None where the loss of an independent worker is not finite.
    Raises:
        DivergedError: A loss is not finite; of independent workers, all are not.
    """
    found: dict[int, ValidationResult | None] = {}
    fault: DivergedError | None = None
    for worker, own in workers:
        try:
            found[worker] = evaluate(own)
        except DivergedError as error:
            if not are_independent:
                raise
            found[worker], fault = None, error
    if fault is not None and all(result is None for result in found.values()):
        raise fault
    return found


def summary(mean: ValidationResult | None, workers: Mapping[int, ValidationResult | None]) -> dict[str, Any]:
    """The fields of a validation: of the mean where it was evaluated, else the means over the workers with a finite
    loss; and each worker's loss, NaN where it is not finite."""
    results = [mean] if mean is not None else [result for result in workers.values() if result is not None]
    loss = math.fsum(result.loss for result in results) / len(results)
    bits = [result.bits_per_byte for result in results if result.bits_per_byte is not None]
    return {
        "loss": loss,
        "perplexity": perplexity(loss),
        "bits_per_byte": math.fsum(bits) / len(bits) if bits else None,
        "num_targets": results[0].num_targets,
        "num_blocks": results[0].num_blocks,
        **worker_fields("loss", ((i, math.nan if own is None else own.loss) for i, own in workers.items())),
    }
