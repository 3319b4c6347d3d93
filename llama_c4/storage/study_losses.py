"""Read and write losses.json, in which a study of `llama-c4 tune` records its runs."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, fields
from functools import cache
from pathlib import Path
from typing import Any, Literal

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.runtime.file_lookup import exists
from llama_c4.storage.checkpoint.paths import LOSSES_FILE
from llama_c4.storage.study_migration import ErrorEstimator, convert_runs, read_unrecorded_interaction_error

_ROLES = ("tuning", "long", "confirm")


@dataclass(frozen=True, kw_only=True)
class RunEntry:
    """One use of a run. A run that serves several arms or roles has an entry for each.

    Attributes:
        run: The run's folder while it counts, relative to the study's.
        settings: The values of the searched settings.
        outcome: The fields of `Outcome`, once the run has ended.
        timing: The fields of `Timing`, for a finished run on a new seed.
        retry: The run is being trained again.
        tuning_error: The tuning error of its settings, in nats, for a run on a new seed that counts.
        interaction_error: The part of that error that allows for interactions.
        confidence: The level of that run's intervals.
        is_bracketed: False for such a run if the optimum of its arm may be beyond the tested values.
    """

    run: str
    stage: str
    arm: str
    role: Literal["tuning", "long", "confirm"]
    settings: Mapping[str, float]
    seed: int
    outcome: Mapping[str, Any] | None = None
    timing: Mapping[str, Any] | None = None
    retry: bool = False
    tuning_error: float | None
    interaction_error: float | None = None
    confidence: float | None
    is_bracketed: bool = True

    def __post_init__(self) -> None:
        if not all(isinstance(text, str) for text in (self.run, self.stage, self.arm)):
            raise ValueError(f"run={self.run}: expected texts as its folder, stage and arm")
        if self.role not in _ROLES:
            raise ValueError(f"role={self.role}: expected one of {', '.join(_ROLES)}")
        if self.tuning_error is None:
            return
        if not 0 <= self.tuning_error < math.inf:
            raise ValueError(f"tuning_error={self.tuning_error}: expected a finite number >= 0")
        if not 0 <= (self.interaction_error or 0) <= self.tuning_error:
            raise ValueError(f"interaction_error={self.interaction_error}: expected a number from 0 to tuning_error")
        if self.confidence is None or not 0.5 < self.confidence < 1:
            raise ValueError(f"confidence={self.confidence}: expected a number between 0.5 and 1")

    @property
    def name(self) -> str:
        """The name of the run's folder, by which a study knows the run wherever it is."""
        return self.run.rpartition("/")[2]


def read_run_entries(study: Path, estimate_error: ErrorEstimator | None = None) -> list[RunEntry]:
    """Read a study's entries.

    Args:
        estimate_error: Provides `tuning_error` if the study has stored only the losses from which it follows.
    Raises:
        CheckpointError: A file of the study is corrupt.
    """
    path = study / LOSSES_FILE
    stored = read_json(path) if exists(path) else {"runs": convert_runs(study, estimate_error)}
    known_keys = {entry_field.name for entry_field in fields(RunEntry)}
    read_earlier_error = cache(read_unrecorded_interaction_error)
    entries = []
    try:
        for entry in stored["runs"]:
            values = {key: value for key, value in entry.items() if key in known_keys}
            if entry.get("user_code"):  # up to version 0.21, this key holds some fields of the timing
                values["timing"] = entry["timing"] | entry["user_code"]
            may_interact = entry["tuning_error"] is not None and len(entry["settings"]) > 1
            if may_interact and "interaction_error" not in entry:
                values["interaction_error"] = read_earlier_error(study)
            entries.append(RunEntry(**values))
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        reason = f"{error} is missing" if isinstance(error, KeyError) else str(error)
        raise CheckpointError(f"{path} is corrupt ({reason}). Restore the original.") from error
    return entries


def write_run_entries(study: Path, entries: Iterable[RunEntry]) -> None:
    write_json(study / LOSSES_FILE, {"runs": [asdict(entry) for entry in entries]})
