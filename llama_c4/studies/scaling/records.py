"""Record predictions before their target runs, and score them on reading. A record is never changed."""

from __future__ import annotations

import dataclasses
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.formatting import current_timestamp
from llama_c4.runtime.atomic_io import make_folder, read_json, write_json
from llama_c4.runtime.code_version import PACKAGE_DIR, read_git_state
from llama_c4.runtime.folder_lock import FolderLock
from llama_c4.studies.results.run_summary import RunSummary
from llama_c4.studies.scaling.observations import Observation, count_parameters
from llama_c4.studies.scaling.prediction import Prediction, Score, has_size, score, select_inputs
from llama_c4.studies.stats.scaling import CONSTANTS

PREDICTIONS_FOLDER = "predictions"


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
    sizes += [(count_parameters(run.num_parameters or 0, run.settings), run.total_targets or 0) for run in runs]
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
    inputs = {id(run): run for p in predictions for run in select_inputs(observations, p.parameters, p.tokens)}
    record = {
        "time": current_timestamp(),
        "git": read_git_state(PACKAGE_DIR.parent),
        "target": target,
        "constants": CONSTANTS,
        "predictions": [dataclasses.asdict(prediction) for prediction in predictions],
        "inputs": [
            {
                "recipe": run.label,
                "parameters": run.parameters,
                "tokens": run.tokens,
                "lr": run.lr,
                "losses": [loss if math.isfinite(loss) else None for loss in run.losses.values()],
                "runs": [os.path.relpath(path, source.resolve()) for path in run.runs],
            }
            for run in inputs.values()
        ],
    }
    path = locate_records(source) / f"{name}.json"
    make_folder(path.parent.parent)
    make_folder(path.parent)
    with FolderLock(path.parent):
        if path.exists():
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
        records.append(ScoredRecord(path.stem, str(content["time"]), [score(p, observations) for p in predictions]))
    return sorted(records, key=lambda record: record.time)
