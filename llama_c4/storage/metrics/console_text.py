"""Format metric records as console lines, and estimate the remaining time.

An update is an optimizer step, and `targets` is a count of (predicted) tokens.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from llama_c4.config.formatting import MISSING_VALUE_TEXT, format_duration
from llama_c4.storage.metrics.formatting import format_compact
from llama_c4.storage.metrics.records import VALIDATION_KINDS, Record
from llama_c4.training_plan import TrainingPlan


def format_number(value: float | None, format_spec: str) -> str:
    """Format a number with a spec such as ".4f", or return a dash for None. NaN and infinity are shown as such."""
    return MISSING_VALUE_TEXT if value is None else format(value, format_spec)


class RemainingTimeEstimator:
    """Estimates the remaining time of a run.

    The training time is extrapolated from the wall-clock throughput since the first record; that throughput includes
    evaluation and checkpointing. The time of the final evaluation is extrapolated from the latest validation's time per
    token.

    Args:
        total_targets: Number of tokens to train on.
        final_targets: Number of tokens in the final evaluation; 0 if there is none.
        clock: A monotonic clock, in seconds.
    """

    def __init__(self, total_targets: int, final_targets: int = 0, clock: Callable[[], float] = time.monotonic) -> None:
        self._total_targets, self._final_targets, self._clock = total_targets, final_targets, clock
        self._first_sample: tuple[int, float] | None = None
        self._rate: float | None = None
        self._final_seconds: float | None = None
        self._is_final = False
        self._end: float | None = None

    def add(self, record: Record) -> None:
        """Update the estimate with a record."""
        if record["kind"] == "validation":
            self._final_seconds = self._final_targets * record["seconds"] / record["num_targets"]
        elif record["kind"] == "train":
            self._add_training(record)

    def _add_training(self, record: Record) -> None:
        num_tokens, elapsed = record["targets"], record["elapsed_seconds"]
        if self._first_sample is None:
            self._first_sample = num_tokens, elapsed
            self._rate = record["targets_per_second"]
            if self._rate and "unpadded_targets" in record:  # the budget includes padding
                self._rate *= num_tokens / record["unpadded_targets"]
        elif elapsed > self._first_sample[1]:
            self._rate = (num_tokens - self._first_sample[0]) / (elapsed - self._first_sample[1])

    def begin_final(self) -> bool:
        """Start timing the final evaluation. Returns False if a run that shares this display already started it."""
        is_first, self._is_final = not self._is_final, True
        if is_first and self._final_seconds is not None:
            self._end = self._clock() + self._final_seconds
        return is_first

    def seconds_left(self, targets: int) -> float | None:
        """Estimate the seconds left after training on `targets` tokens; None before the first measurement."""
        if self._end is not None:
            return max(0.0, self._end - self._clock())
        return (self._total_targets - targets) / self._rate + (self._final_seconds or 0.0) if self._rate else None


def format_record(record: Record, *, plan: TrainingPlan, seconds_left: float | None = None) -> str:
    """Format a record as one line."""
    if record["kind"] == "train":
        return _format_train(record, plan, seconds_left)
    if record["kind"] in VALIDATION_KINDS:
        return _format_validation(record)
    if record["kind"] == "consensus":
        return _format_consensus(record)
    if record["kind"] == "forward_agreement":
        return _format_agreement(record)
    if record["kind"] == "diverged":
        return f"worker {record['worker']} diverged in update {record['update']}, epoch {record['epoch']}"
    if record["kind"] == "dynamics_time":
        return _format_dynamics_time(record)
    fields = "  ".join(f"{key}={_format_value(value)}" for key, value in record.items() if key != "kind")
    return f"{record['kind']}  {fields}"


def _format_train(record: Record, plan: TrainingPlan, seconds_left: float | None) -> str:
    parts = (
        f"update {record['update']}/{plan.num_updates}",
        f"epoch {record['epoch']}/{plan.num_epochs}",
        f"{format_compact(record['targets'])}/{format_compact(plan.total_targets)} targets",
        f"loss {format_number(record['loss'], '.4f')}",
        f"lr {format_number(record['lr'], '.2e')}",
        f"grad norm {format_number(record['grad_norm'], '.3g')}",
        f"{format_compact(record['targets_per_second'])} targets/s",
        f"{format_duration(seconds_left)} left",
    )
    return "  ".join(parts)


def _format_validation(record: Mapping[str, Any]) -> str:
    bits_per_byte = record["bits_per_byte"]
    label = {"full": "full validation", "sample": "training sample"}.get(record["scope"], "validation")
    parts = [f"loss {format_number(record['loss'], '.4f')}", f"perplexity {format_number(record['perplexity'], '.4g')}"]
    parts += [] if bits_per_byte is None else [f"{bits_per_byte:.4f} bits per byte"]
    parts += [f"{format_compact(record['num_targets'])} targets in {format_duration(record['seconds'])}"]
    return f"{label} after update {record['update']}, epoch {record['epoch']}: {', '.join(parts)}"


def _format_consensus(record: Mapping[str, Any]) -> str:
    """Format the consensus distance (of the model replicas from their mean), and name its largest tensor."""
    prefix = "consensus_distance/"
    largest_key = max((key for key in record if key.startswith(prefix)), key=lambda key: record[key])
    return (
        f"consensus after update {record['update']}, epoch {record['epoch']}: distance "
        f"{record['consensus_distance']:.4g}, largest in {largest_key.removeprefix(prefix)}: {record[largest_key]:.4g}"
    )


def _format_agreement(record: Mapping[str, Any]) -> str:
    """Format the losses of the training, evaluation and full-precision forward passes, which should agree."""
    training_loss, evaluation_loss, full_precision_loss = (
        record[f"{name}_loss"] for name in ("training", "evaluation", "full_precision")
    )
    return (
        f"forward check after update {record['update']}, epoch {record['epoch']}: loss "
        f"{format_number(training_loss, '.4f')} in training, {format_number(evaluation_loss, '.4f')} in evaluation, "
        f"{format_number(full_precision_loss, '.4f')} in full precision"
    )


def _format_dynamics_time(record: Mapping[str, Any]) -> str:
    """Format the time spent on each training-dynamics measurement, longest first."""
    prefix = "seconds/"
    seconds = {key.removeprefix(prefix): value for key, value in record.items() if key.startswith(prefix)}
    parts = [f"{name} {seconds[name]:.1f} s" for name in sorted(seconds, key=lambda name: -seconds[name])]
    return f"dynamics measurements took {format_duration(sum(seconds.values()))}: {', '.join(parts)}"


def _format_value(value: Any) -> str:
    return f"{value:.5g}" if isinstance(value, float) else str(value)
