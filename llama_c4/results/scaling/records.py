"""Record predictions before their target runs, score them on reading, and format them. A record is never changed."""

import dataclasses
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.formatting import current_timestamp, escape_control_characters, format_compact
from llama_c4.results.runs.run_summary import RunSummary
from llama_c4.results.scaling.observations import Observation, count_parameters
from llama_c4.results.scaling.prediction import Prediction, Score, format_grid, has_size, score, select_inputs
from llama_c4.results.stats.scaling import CONSTANTS
from llama_c4.runtime.atomic_io import make_folder, read_json, write_json
from llama_c4.runtime.code_version import PACKAGE_DIR, read_git_state
from llama_c4.runtime.file_lookup import exists
from llama_c4.runtime.folder_lock import FolderLock

PREDICTIONS_FOLDER = "predictions"
CAVEAT = (
    "These intervals can reveal a broken run and estimate the gain from a larger run. They cannot rank recipes that "
    "differ by 0.01 nats."
)


@dataclass(frozen=True)
class ScoredRecord:
    """The predictions of one file, with their current scores."""

    name: str
    time: str
    scores: Sequence[Score]


def locate_records(source: Path) -> Path:
    """Return the folder of the records: `predictions` in a folder of runs, or `predictions/FILE` next to a table."""
    return source / PREDICTIONS_FOLDER if source.is_dir() else source.parent / PREDICTIONS_FOLDER / source.name


def has_started(
    predictions: Sequence[Prediction], observations: Sequence[Observation], runs: Sequence[RunSummary]
) -> bool:
    """Check whether any run, finished or not, has the size and budget of a prediction."""
    sizes = [(run.parameters, run.tokens) for run in observations]
    sizes += [(count_parameters(run.planned_parameters or 0, run.settings), run.total_targets or 0) for run in runs]
    return any(has_size(prediction, *size) for prediction in predictions for size in sizes)


def write_record(
    source: Path,
    name: str,
    predictions: Sequence[Prediction],
    observations: Sequence[Observation],
    target: Mapping[str, Any],
) -> Path:
    """Write predictions with their inputs, atomically, and return the file.

    Args:
        source: The folder of runs or the loss table.
        target: A description of the target's configuration.

    Raises:
        ConfigError: The record exists.
    """
    inputs = {}  # by id, because predictions share inputs and observations are not hashable
    for prediction in predictions:
        for run in select_inputs(observations, prediction.parameters, prediction.tokens):
            inputs[id(run)] = run

    input_records = []
    for run in inputs.values():
        losses = [loss if math.isfinite(loss) else None for loss in run.losses.values()]
        folders = [os.path.relpath(folder, source.resolve()) for folder in run.runs]
        input_records.append(
            {
                "recipe": run.label,
                "parameters": run.parameters,
                "tokens": run.tokens,
                "lr": run.lr,
                "losses": losses,
                "runs": folders,
            }
        )
    record = {
        "time": current_timestamp(),
        "git": read_git_state(PACKAGE_DIR.parent),
        "target": target,
        "constants": CONSTANTS,
        "predictions": [_prediction_to_json(prediction) for prediction in predictions],
        "inputs": input_records,
    }

    path = locate_records(source) / f"{name}.json"
    make_folder(path.parent.parent)
    make_folder(path.parent)
    with FolderLock(path.parent):
        if exists(path):
            raise ConfigError(f"--record: {path} exists, and a prediction is recorded only once. Remove --record.")
        write_json(path, record)
    return path


def read_records(source: Path, observations: Sequence[Observation]) -> list[ScoredRecord]:
    """Read and score the recorded predictions, oldest first. Files of other programs are ignored.

    Raises:
        CheckpointError: A record is corrupt.
    """
    records = []
    for path in sorted(locate_records(source).glob("[!.]*.json")):
        content = read_json(path)
        if not isinstance(content, dict) or not {"constants", "predictions", "time"} <= set(content):
            continue
        try:
            predictions = TypeAdapter(list[Prediction]).validate_python(content["predictions"])
        except ValidationError as error:
            raise CheckpointError(
                f"{path} is not a valid prediction. It was modified after it was written; restore the original."
            ) from error
        scores = [score(prediction, observations) for prediction in predictions]
        records.append(ScoredRecord(path.stem, str(content["time"]), scores))
    return sorted(records, key=lambda record: record.time)


# --- output -----------------------------------------------------------------------------------------------------------


def describe_target(prediction: Prediction) -> str:
    """Describe the recipe, size and budget of a prediction."""
    size = f"{format_compact(prediction.parameters)} parameters"
    if prediction.anchors:
        largest_size, _ = prediction.anchors[-1]
        size += f" ({prediction.parameters / largest_size:.1f}x the largest run)"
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
        level = "95%" if prediction.lr_calibrated else "uncalibrated"
        interval = f"{level} interval [{low:.3g}, {high:.3g}]"
        yield "best lr", f"{prediction.lr:.3g}, {interval}; suggested grid {format_grid(prediction.lr)}"
    for warning in prediction.warnings:
        yield "warning", escape_control_characters(warning)


def describe_record(record: ScoredRecord) -> str:
    """Describe when a record was made and how its predictions fared."""
    return escape_control_characters(f"{record.name}, recorded {record.time}: {summarize_scores(record.scores)}")


def summarize_scores(scores: Sequence[Score]) -> str:
    """Count the observed losses that are inside their intervals."""
    verdicts = [score.is_inside for score in scores if score.is_inside is not None]
    return f"{sum(verdicts)} of {len(verdicts)} inside the interval" if verdicts else "not scored"


def format_scores(scores: Sequence[Score]) -> str:
    """Format one block of lines per prediction."""
    blocks = []
    for entry in scores:
        lines = [describe_target(entry.prediction)]
        lines += [f"  {name:17}{text}" for name, text in describe_score(entry)]
        blocks.append("\n".join(lines))
    return "\n\n".join(blocks)


def _prediction_to_json(prediction: Prediction) -> dict[str, Any]:
    fields = dataclasses.asdict(prediction)
    del fields["has_edge_optimum"]
    return fields


def score_to_json(score: Score) -> dict[str, Any]:
    """Convert a prediction and its score to JSON values; the numbers of a diverged run become null."""
    numbers = {"observed": score.observed, "error": score.error, "z": score.z}
    return {
        **_prediction_to_json(score.prediction),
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
