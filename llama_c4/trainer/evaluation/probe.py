"""Probes that evaluate the model at the end of each virtual epoch, and the final validation record."""

import math
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from llama_c4.config.errors import DivergedError
from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenSplit
from llama_c4.data.loading.indexed_sequences import read_sequences
from llama_c4.model.compiled import compile_loss
from llama_c4.model.language_model import is_black_box
from llama_c4.runtime.compilation import LossFunction
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.torch_modes import full_precision, preserve_state
from llama_c4.storage.metrics.records import EMA_LOSS, Record, build_worker_fields, perplexity
from llama_c4.trainer.engine import Engine, Probe
from llama_c4.trainer.evaluation.recovery import ValidationRecovery
from llama_c4.trainer.evaluation.validation import ValidationResult, Validator
from llama_c4.training_plan import Progress, TrainingPlan


@dataclass(frozen=True)
class ValidationScope:
    """Which models to validate in a run with several workers. Single-model runs use the defaults.

    Attributes:
        mean_model: If True, report the loss of the averaged model. Otherwise report the average of the workers' losses.
        per_worker: If True, also report each worker's loss.
    """

    mean_model: bool = True
    per_worker: bool = False


class SubsetProbe(Probe):
    """Computes the validation loss on a fixed subset of the validation split.

    Args:
        plan: Provides the epoch and the cumulative token count of each update.
        models: Which models to validate if the run has several workers.
    """

    def __init__(self, validator: Validator, plan: TrainingPlan, models: ValidationScope = ValidationScope()) -> None:
        self._validator = validator
        self._plan = plan
        self._models = models

    def measure(self, engine: Engine, progress: Progress) -> Record:
        """Validate the current weights, and return a record of kind `validation` with scope `subset`."""
        header = {"kind": "validation", "scope": "subset", **_position_fields(self._plan, progress)}
        fields, _ = _validate(self._validator.evaluate_subset, engine, self._models, progress)
        return header | fields


class TrainingSampleProbe(SubsetProbe):
    """Computes the loss on a fixed sample of the training data.

    The validator's config must set `evaluation.sampled_train_tokens`.
    """

    def measure(self, engine: Engine, progress: Progress) -> Record:
        """Return a record of kind `training_sample`, with the same fields as a validation record."""
        header = {"kind": "training_sample", "scope": "sample", **_position_fields(self._plan, progress)}
        fields, _ = _validate(self._validator.evaluate_training_sample, engine, self._models, progress)
        return header | fields


class ConsensusProbe(Probe):
    """Reports the consensus distance (the RMS distance of the workers from their mean) for each tensor.

    Args:
        distances: Computes the consensus distance of each named parameter.
    """

    def __init__(self, plan: TrainingPlan, distances: Callable[[], dict[str, float]]) -> None:
        self._plan = plan
        self._distances = distances

    def measure(self, engine: Engine, progress: Progress) -> Record:
        """Return a `consensus` record with the total `consensus_distance` and each `consensus_distance/NAME`."""
        distances = self._distances()
        total = math.sqrt(math.fsum(value**2 for value in distances.values()))
        per_tensor = {f"consensus_distance/{name}": value for name, value in distances.items()}
        return {
            "kind": "consensus",
            **_position_fields(self._plan, progress),
            "consensus_distance": total,
            **per_tensor,
        }


class ForwardConsistencyProbe(Probe):
    """Compares the losses of the training and evaluation forward passes.

    Weights can adapt to the reduced precision and compiled kernels of the training pass, so that other passes give a
    worse loss and the validation loss becomes meaningless. To detect this, the same tokens go through three passes:

        training         like a micro-step: train mode, with gradients, and compiled if the run uses torch.compile
        evaluation       like validation, in eager mode
        full_precision   like validation, in eager mode, without bfloat16 and TF32

    Args:
        tolerance: Differences above this many nats per token trigger a warning.
        log: Receives the warning.
    """

    def __init__(
        self, passes: ForwardPasses, plan: TrainingPlan, *, tolerance: float, log: Callable[[str], None]
    ) -> None:
        self._passes = passes
        self._plan = plan
        self._tolerance = tolerance
        self._log = log

    def measure(self, engine: Engine, progress: Progress) -> Record:
        """Return a `forward_agreement` record with the loss of each pass and the largest difference."""
        losses = self._passes.compute_losses(engine.evaluation_model())
        difference = float(np.ptp(list(losses.values())))  # largest minus smallest; NaN if any loss is NaN
        if not difference <= self._tolerance:
            formatted_losses = ", ".join(f"{name} {loss:.4f}" for name, loss in losses.items())
            self._log(
                f"warning: after update {progress.update} the forward passes differ by {difference:.4f} nats per "
                f"token on the same batch ({formatted_losses}), more than "
                f"evaluation.forward_tolerance={self._tolerance:g}. Validation losses may not reflect the model being "
                "trained."
            )
        loss_fields = {f"{name}_loss": loss for name, loss in losses.items()}
        return {
            "kind": "forward_agreement",
            **_position_fields(self._plan, progress),
            **loss_fields,
            "difference": difference,
        }


def run_final_validation(
    validator: Validator,
    engine: Engine,
    plan: TrainingPlan,
    progress: Progress,
    *,
    models: ValidationScope = ValidationScope(),
    recovery: ValidationRecovery | None = None,
) -> tuple[dict[str, Any], np.ndarray | None]:
    """Validate the current weights on the full split. With `recovery`, resume where an earlier attempt stopped.

    Returns:
        A record with scope `full`, and `ValidationResult.sums` (the loss sum and token count of each batch). The sums
        are None if the reported loss is an average over workers.
    """
    header = {"kind": "final_validation", "scope": "full", **_position_fields(plan, progress)}
    evaluate = partial(validator.evaluate_full_split, recovery=recovery)
    fields, mean_model_result = _validate(evaluate, engine, models, progress)
    sums = None if mean_model_result is None else mean_model_result.sums
    return header | fields, sums


class _Evaluate(Protocol):
    def __call__(self, model: nn.Module, *, update: int | None) -> ValidationResult: ...


def _position_fields(plan: TrainingPlan, progress: Progress) -> dict[str, Any]:
    update = plan.update(progress.update - 1)
    return {"update": progress.update, "epoch": update.epoch, "targets": update.end_targets}


def _validate(
    evaluate: _Evaluate, engine: Engine, models: ValidationScope, progress: Progress
) -> tuple[dict[str, Any], ValidationResult | None]:
    """Return the record fields of a validation, and the averaged model's result if it was evaluated."""
    start = time.perf_counter()
    mean_result = evaluate(engine.evaluation_model(), update=progress.update) if models.mean_model else None
    workers: dict[int, ValidationResult | None] = {}
    if models.per_worker:
        workers = validate_workers(
            lambda model: evaluate(model, update=progress.update),
            engine.worker_models(),
            are_independent=not models.mean_model,
        )

    fields = summarize_validation(mean_result, workers)
    if engine.evaluates_ema:
        fields[EMA_LOSS] = fields["loss"]
    else:
        with engine.use_ema_weights() as ema_model:
            if ema_model is not None:
                fields[EMA_LOSS] = evaluate(ema_model, update=progress.update).loss
    fields["seconds"] = time.perf_counter() - start
    return fields, mean_result


def validate_workers[T](
    evaluate: Callable[[T], ValidationResult], workers: Iterable[tuple[int, T]], *, are_independent: bool
) -> dict[int, ValidationResult | None]:
    """Validate the workers sequentially.

    Args:
        evaluate: Validates one worker.
        workers: Pairs of (worker index, argument for `evaluate`).
        are_independent: If True, a diverged worker does not stop the validation of the others.

    Returns:
        The result of each worker, or None for an independent worker whose loss is not finite.

    Raises:
        DivergedError: A loss is not finite. For independent workers, raised only if no loss is finite.
    """
    results: dict[int, ValidationResult | None] = {}
    last_error: DivergedError | None = None
    for worker, model in workers:
        try:
            results[worker] = evaluate(model)
        except DivergedError as error:
            if not are_independent:
                raise
            results[worker] = None
            last_error = error
    if last_error is not None and all(result is None for result in results.values()):
        raise last_error
    return results


def summarize_validation(
    mean_model_result: ValidationResult | None, workers: Mapping[int, ValidationResult | None]
) -> dict[str, Any]:
    """Build the fields of a validation record.

    The main fields describe the averaged model if it was evaluated, else the average over the workers with a finite
    loss. Each worker's loss is added too, as NaN if it is not finite.
    """
    if mean_model_result is not None:
        results = [mean_model_result]
    else:
        results = [result for result in workers.values() if result is not None]
    loss = math.fsum(result.loss for result in results) / len(results)
    bits = [result.bits_per_byte for result in results if result.bits_per_byte is not None]
    worker_losses = [(worker, math.nan if result is None else result.loss) for worker, result in workers.items()]
    return {
        "loss": loss,
        "perplexity": perplexity(loss),
        "bits_per_byte": math.fsum(bits) / len(bits) if bits else None,
        "num_targets": results[0].num_targets,
        "num_blocks": results[0].num_sequences,
        **build_worker_fields("loss", worker_losses),
    }


class ForwardPasses:
    """Runs the three forward passes on one micro-batch of a split.

    Args:
        split: The tokenized data to read from.
        indices: Indices of the sequences to use. They are repeated if needed to fill a micro-batch.
        micro_batch_shape: (sequences, sequence length) of a full micro-batch.
    """

    def __init__(
        self, split: TokenSplit, indices: np.ndarray, *, micro_batch_shape: tuple[int, int], runtime: Runtime
    ) -> None:
        self._split = split
        self._shape = micro_batch_shape
        self._runtime = runtime
        self._indices = np.resize(indices, micro_batch_shape[0])
        self._compiled: tuple[nn.Module, LossFunction] | None = None

    @cached_property
    def _batch(self) -> Batch:
        return read_sequences(self._split, self._indices, context_length=self._shape[1], device=self._runtime.device)

    def compute_losses(self, model: nn.Module) -> dict[str, float]:
        """Return the mean loss of each pass in nats per token, leaving the model and RNG state unchanged."""
        with preserve_state(model):
            with self._runtime.autocast():
                evaluation_loss = self._mean_loss(model.loss_sum)  # type: ignore[arg-type]
                model.train(not is_black_box(model))  # dropout would dominate the difference
                with torch.enable_grad():
                    if self._compiled is None or self._compiled[0] is not model:
                        self._compiled = model, compile_loss(model, shape=self._shape, mode=self._runtime.compile_mode)
                    _, compiled_loss = self._compiled
                    training_loss = self._mean_loss(compiled_loss)
                model.eval()
            with full_precision(self._runtime.device):
                full_precision_loss = self._mean_loss(model.loss_sum)  # type: ignore[arg-type]
            return {"training": training_loss, "evaluation": evaluation_loss, "full_precision": full_precision_loss}

    def _mean_loss(self, loss_fn: LossFunction) -> float:
        total: Tensor = loss_fn(self._batch.tokens, self._batch.targets).detach()
        return float(total) / self._batch.num_targets
