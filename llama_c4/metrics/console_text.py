"""Records and progress as people read them: lines of text, and numbers that fit into them."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from llama_c4.config.formatting import MISSING, duration
from llama_c4.metrics.formatting import count
from llama_c4.metrics.records import VALIDATIONS, Record
from llama_c4.training_plan import TrainingPlan


def number(value: float | None, form: str) -> str:
    """A number in a format such as ".4f"; a dash where there is none. "nan" and "inf" are said."""
    return MISSING if value is None else format(value, form)


class TimeLeft:
    """Estimates the seconds left of a run.

    Training goes on at the elapsed rate since the first record, evaluation and saving included; the final evaluation
    takes as long for a target as the latest validation.
    """

    def __init__(self, total_targets: int, final_targets: int = 0, clock: Callable[[], float] = time.monotonic) -> None:
        """
        Args:
            total_targets: To train on.
            final_targets: Of the final evaluation; 0 where there is none.
            clock: Seconds that never go back.
        """
        self._total, self._final_targets, self._clock = total_targets, final_targets, clock
        self._first: tuple[int, float] | None = None
        self._rate: float | None = None
        self._final: float | None = None
        self._is_final = False
        self._end: float | None = None

    def add(self, record: Record) -> None:
        """Take a record in."""
        if record["kind"] == "validation":
            self._final = self._final_targets * record["seconds"] / record["num_targets"]
        elif record["kind"] == "train":
            self._add_training(record)

    def _add_training(self, record: Record) -> None:
        targets, elapsed = record["targets"], record["elapsed_seconds"]
        if self._first is None:
            self._first = targets, elapsed
            self._rate = record["targets_per_second"]
        elif elapsed > self._first[1]:
            self._rate = (targets - self._first[0]) / (elapsed - self._first[1])

    def begin_final(self) -> bool:
        """The final evaluation begins; False where that of another run in this process did before."""
        is_first, self._is_final = not self._is_final, True
        if is_first and self._final is not None:
            self._end = self._clock() + self._final
        return is_first

    def seconds_left(self, targets: int) -> float | None:
        """Seconds from this position to the end of the run; None where nothing was measured yet."""
        if self._end is not None:
            return max(0.0, self._end - self._clock())
        return (self._total - targets) / self._rate + (self._final or 0.0) if self._rate else None


def line_of(record: Record, *, plan: TrainingPlan, seconds_left: float | None = None) -> str:
    """A record in one line."""
    if record["kind"] == "train":
        return _train_line(record, plan, seconds_left)
    if record["kind"] in VALIDATIONS:
        return _validation_line(record)
    if record["kind"] == "consensus":
        return _consensus_line(record)
    if record["kind"] == "forward_agreement":
        return _agreement_line(record)
    if record["kind"] == "diverged":
        return f"worker {record['worker']} diverged in update {record['update']}, epoch {record['epoch']}"
    if record["kind"] == "dynamics_time":
        return _dynamics_line(record)
    fields = "  ".join(f"{key}={_plain(value)}" for key, value in record.items() if key != "kind")
    return f"{record['kind']}  {fields}"


def _train_line(record: Record, plan: TrainingPlan, seconds_left: float | None) -> str:
    parts = (
        f"update {record['update']}/{plan.num_updates}",
        f"epoch {record['epoch']}/{plan.num_epochs}",
        f"{count(record['targets'])}/{count(plan.total_targets)} targets",
        f"loss {number(record['loss'], '.4f')}",
        f"lr {number(record['lr'], '.2e')}",
        f"grad norm {number(record['grad_norm'], '.3g')}",
        f"{count(record['targets_per_second'])} targets/s",
        f"{duration(seconds_left)} left",
    )
    return "  ".join(parts)


def _validation_line(record: Mapping[str, Any]) -> str:
    bits = record["bits_per_byte"]
    what = {"full": "full validation", "sample": "training sample"}.get(record["scope"], "validation")
    parts = [f"loss {number(record['loss'], '.4f')}", f"perplexity {number(record['perplexity'], '.4g')}"]
    parts += [] if bits is None else [f"{bits:.4f} bits per byte"]
    parts += [f"{count(record['num_targets'])} targets in {duration(record['seconds'])}"]
    return f"{what} after update {record['update']}, epoch {record['epoch']}: {', '.join(parts)}"


def _consensus_line(record: Mapping[str, Any]) -> str:
    """Of the many tensors only the one whose workers are farthest apart."""
    head = "consensus_distance/"
    where = max((key for key in record if key.startswith(head)), key=lambda key: record[key])
    return (
        f"consensus after update {record['update']}, epoch {record['epoch']}: workers "
        f"{record['consensus_distance']:.4g} from their mean, most in {where.removeprefix(head)}: {record[where]:.4g}"
    )


def _agreement_line(record: Mapping[str, Any]) -> str:
    trained, evaluated, full = (record[f"{name}_loss"] for name in ("training", "evaluation", "full_precision"))
    return (
        f"the same tokens after update {record['update']}, epoch {record['epoch']}: loss {number(trained, '.4f')} as "
        f"trained, {number(evaluated, '.4f')} as evaluated, {number(full, '.4f')} in full precision"
    )


def _dynamics_line(record: Mapping[str, Any]) -> str:
    """The longest first."""
    head = "seconds/"
    seconds = {key.removeprefix(head): value for key, value in record.items() if key.startswith(head)}
    parts = [f"{name} {seconds[name]:.1f} s" for name in sorted(seconds, key=lambda name: -seconds[name])]
    return f"measuring the dynamics took {duration(sum(seconds.values()))}: {', '.join(parts)}"


def _plain(value: Any) -> str:
    return f"{value:.5g}" if isinstance(value, float) else str(value)
