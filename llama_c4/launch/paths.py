"""Where a folder of stages keeps what, and the record that a slot writes about itself."""

from __future__ import annotations

import dataclasses
import tempfile
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.launch.stages import SlotState
from llama_c4.runtime.atomic_io import read_json, write_json

MANIFEST = "manifest.jsonl"


@dataclass(frozen=True)
class SlotPlace:
    """The files of one slot."""

    folder: Path
    stage: str
    slot: int

    @property
    def plan(self) -> Path:
        return self.folder / "stages" / self.stage / "plan.json"

    @property
    def record(self) -> Path:
        return self.folder / "stages" / self.stage / "slots" / f"{self.slot:03d}.json"

    @property
    def lock(self) -> Path:
        return self.record.with_suffix(".lock")

    @property
    def log(self) -> Path:
        return self.folder / "stages" / self.stage / "logs" / f"{self.slot:03d}.log"


@dataclass(frozen=True, kw_only=True)
class SlotRecord:
    """What a slot last wrote about itself.

    Attributes:
        state: `running` from its start to its end.
        submission: Name of the submission that it was started by; a later one begins anew.
        starts: How often it was started, by all submissions.
        job: The scheduler's name of it.
        device: Number of the place on this machine that it takes, on the local cluster.
        host, pid, time: Of the latest start.
    """

    state: SlotState
    submission: str
    starts: int
    reason: str = ""
    job: str | None = None
    device: int | None = None
    host: str = ""
    pid: int | None = None
    time: str = ""


def jobs_folder(folder: Path) -> Path:
    """Where submitit keeps its files: flat, so that a job finds them whatever its number."""
    return folder / "jobs"


def locate_submitit_folder(folder: Path, resources: LaunchConfig) -> Path:
    """Return the folder of the batch scripts and the scheduler's output.

    The path ends before the first component with a placeholder such as `%j`. SLURM does not create folders, and the
    file names contain the job id anyway.
    """
    if resources.submitit_folder is None:
        return jobs_folder(folder)
    return folder.joinpath(*takewhile(lambda part: "%" not in part, Path(resources.submitit_folder).parts))


def make_submitit_folder(folder: Path, resources: LaunchConfig) -> None:
    """Create a custom `submitit_folder`. Raises ConfigError if it is not writable."""
    if resources.submitit_folder is None:
        return
    path = locate_submitit_folder(folder, resources)
    try:
        path.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=path).close()
    except OSError as error:
        setting = resources.describe("submitit_folder")
        raise ConfigError(
            f"{setting}: cannot write to {path} ({error.strerror}). Set another folder or null."
        ) from error


def make_folders(folder: Path, stage: str) -> None:
    """All folders that a job of a stage writes to. Raises CheckpointError where they cannot be made."""
    place = SlotPlace(folder, stage, 0)
    for needed in (jobs_folder(folder), place.record.parent, place.log.parent):
        try:
            needed.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            way = "jobs keep their files there; make it a folder that you may write to"
            raise CheckpointError(f"{needed}: cannot be made ({error.strerror}); {way}") from error


def read_record(place: SlotPlace) -> SlotRecord | None:
    """The record of a slot; None where it never started.

    Raises:
        CheckpointError: The file is no record.
    """
    if not place.record.exists():
        return None
    tree = read_json(place.record)
    try:
        return SlotRecord(**tree)
    except TypeError as error:
        raise CheckpointError(f"{place.record}: is no record of a job ({error}); remove it to run it again") from error


def write_record(place: SlotPlace, record: SlotRecord) -> None:
    """Write the record of a slot, in one piece."""
    write_json(place.record, dataclasses.asdict(record))


def planned_slots(place: SlotPlace) -> int | None:
    """How many slots the stage needs after all; None while no plan says."""
    if not place.plan.exists():
        return None
    plan: Any = read_json(place.plan)
    try:
        return len(plan["runs"])
    except (KeyError, TypeError) as error:
        raise CheckpointError(f"{place.plan}: is no plan of a stage (no list of runs)") from error
