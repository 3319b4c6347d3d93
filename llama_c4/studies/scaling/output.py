"""Format predictions and their scores as text and as JSON."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Sequence
from typing import Any

from llama_c4.storage.metrics.formatting import escape_control_characters, format_compact
from llama_c4.studies.scaling.prediction import Prediction, Score, format_grid
from llama_c4.studies.scaling.records import ScoredRecord

CAVEAT = (
    "These intervals can reveal a broken run and estimate the gain from a larger run. They cannot rank recipes that "
    "differ by 0.01 nats."
)


def describe_target(prediction: Prediction) -> str:
    """Describe the recipe, size and budget of a prediction."""
    size = f"{format_compact(prediction.parameters)} parameters"
    if prediction.anchors:
        size += f" ({prediction.parameters / prediction.anchors[-1][0]:.1f}x the largest run)"
    parts = (prediction.recipe, size, f"{format_compact(prediction.tokens)} tokens")
    return escape_control_characters(", ".join(filter(None, parts)))


def describe_score(score: Score) -> Iterator[tuple[str, str]]:
    """Yield the (label, text) lines of a prediction."""
    prediction = score.prediction
    if prediction.interval is None:
        yield "predicted loss", escape_control_characters(f"none: {prediction.reason}")
    else:
        low, high = prediction.interval
        level = "95%" if prediction.calibrated else "uncalibrated"
        yield "predicted loss", f"{prediction.loss:.3f}, {level} prediction interval [{low:.3f}, {high:.3f}]"
    if score.observed == math.inf:
        yield "observed", "diverged" if score.is_inside is None else "diverged, a miss"
    elif score.z is not None:
        verdict = "inside" if score.is_inside else "outside, a miss"
        yield "observed", f"{score.observed:.3f}, error {score.error:+.3f}, z = {score.z:+.2f}, {verdict}"
    elif score.observed is not None:
        yield "observed", f"{score.observed:.3f}"
    if prediction.lr is not None and prediction.lr_interval is not None:
        low, high = prediction.lr_interval
        interval = f"{'95%' if prediction.lr_calibrated else 'uncalibrated'} interval [{low:.3g}, {high:.3g}]"
        yield "best lr", f"{prediction.lr:.3g}, {interval}; suggested grid {format_grid(prediction.lr)}"
    yield from (("warning", escape_control_characters(warning)) for warning in prediction.warnings)


def describe_record(record: ScoredRecord) -> str:
    """Describe when a record was made and how its predictions fared."""
    return escape_control_characters(f"{record.name}, recorded {record.time}: {summarize_scores(record.scores)}")


def summarize_scores(scores: Sequence[Score]) -> str:
    """Count the observed losses that are inside their intervals."""
    verdicts = [score.is_inside for score in scores if score.is_inside is not None]
    return f"{sum(verdicts)} of {len(verdicts)} inside the interval" if verdicts else "not scored"


def format_scores(scores: Sequence[Score]) -> str:
    """Format one block of lines per prediction."""
    return "\n\n".join(
        "\n".join([describe_target(score.prediction), *(f"  {name:17}{text}" for name, text in describe_score(score))])
        for score in scores
    )


def score_to_json(score: Score) -> dict[str, Any]:
    """Convert a prediction and its score to JSON values; the numbers of a diverged run become null."""
    numbers = {"observed": score.observed, "error": score.error, "z": score.z}
    return {
        **dataclasses.asdict(score.prediction),
        **{key: None if value == math.inf else value for key, value in numbers.items()},
        "diverged": score.observed == math.inf,
        "inside": score.is_inside,
    }


def records_to_json(records: Sequence[ScoredRecord]) -> list[dict[str, Any]]:
    """Convert scored records to JSON values."""
    return [
        {"name": record.name, "time": record.time, "predictions": list(map(score_to_json, record.scores))}
        for record in records
    ]
