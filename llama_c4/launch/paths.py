"""The layout of a job folder, and the status record that each job writes. NAME is the name of a job array.

FOLDER/manifest.jsonl                the submission log: one line before and one after each submission
FOLDER/stages/NAME/plan.json         the work of the jobs; may be written by an earlier array
FOLDER/stages/NAME/slots/007.json    the status of job 7, written by the job
FOLDER/stages/NAME/logs/007.log      its stdout and stderr, across all attempts
FOLDER/submitted/                    the user's code that the jobs import (submitted_code.py)
FOLDER/jobs/                         submitit's files, without subfolders
"""

import dataclasses
import tempfile
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.runtime.file_lookup import exists
from llama_c4.runtime.outcome import JobState

JOB_MANIFEST_FILE = "manifest.jsonl"
_ATTEMPTS_KEY = "starts"
"""The stored name of `JobRecord.attempts`."""


@dataclass(frozen=True)
class JobPaths:
    """The paths of one job's files."""

    folder: Path
    array_name: str
    index: int

    @property
    def plan(self) -> Path:
        return plan_file(self.folder, self.array_name)

    @property
    def record(self) -> Path:
        return array_folder(self.folder, self.array_name) / "slots" / f"{self.index:03d}.json"

    @property
    def lock(self) -> Path:
        return self.record.with_suffix(".lock")

    @property
    def log(self) -> Path:
        return array_folder(self.folder, self.array_name) / "logs" / f"{self.index:03d}.log"


@dataclass(frozen=True, kw_only=True)
class JobRecord:
    """The status that a job last recorded.

    Attributes:
        state: `running` during an attempt (a start or restart of the job), then the attempt's outcome.
        submission: Name of the submission that started the job. A later submission supersedes this record.
        attempts: Number of attempts, across all submissions.
        job: The scheduler's job id.
        device: Index of the device (or group of GPUs) that the local launcher assigned.
        gpus: The GPUs of that device, as in CUDA_VISIBLE_DEVICES.
        host: Host of the latest attempt.
        pid: Process id of the latest attempt.
        time: Start time of the latest attempt.
    """

    state: JobState
    submission: str
    attempts: int
    reason: str = ""
    job: str | None = None
    device: int | None = None
    gpus: str = ""
    host: str = ""
    pid: int | None = None
    time: str = ""


def array_folder(folder: Path, array_name: str) -> Path:
    return folder / "stages" / array_name


def plan_file(folder: Path, array_name: str) -> Path:
    return array_folder(folder, array_name) / "plan.json"


def jobs_folder(folder: Path) -> Path:
    """Return the default folder of submitit's files. It has no per-job subfolders, so its path needs no job id."""
    return folder / "jobs"


def locate_submitit_folder(folder: Path, resources: LaunchConfig) -> Path:
    """Return the folder of the batch scripts and the scheduler's output.

    A custom `submitit_folder` is truncated before its first component with a placeholder such as `%j`, because SLURM
    does not create folders. The file names contain the job id anyway.
    """
    if resources.submitit_folder is None:
        return jobs_folder(folder)
    fixed_parts = takewhile(lambda part: "%" not in part, Path(resources.submitit_folder).parts)
    return folder.joinpath(*fixed_parts)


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


def make_folders(folder: Path, array_name: str) -> None:
    """Create all folders that an array's jobs write to. Raises CheckpointError on failure."""
    paths = JobPaths(folder, array_name, 0)
    for path in (jobs_folder(folder), paths.record.parent, paths.log.parent):
        try:
            path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            hint = "Jobs store their files there, so it must be a writable folder."
            raise CheckpointError(f"{path}: cannot create the folder ({error.strerror}). {hint}") from error


def read_record(paths: JobPaths) -> JobRecord | None:
    """Read a job's record, or return None if the job never started.

    Raises:
        CheckpointError: The file is not a valid record.
    """
    if not exists(paths.record):
        return None
    try:
        fields = {**read_json(paths.record)}
        return JobRecord(attempts=fields.pop(_ATTEMPTS_KEY), **fields)
    except (TypeError, KeyError) as error:
        raise CheckpointError(
            f"{paths.record} is not a valid job record ({error}). Delete it to rerun the job."
        ) from error


def write_record(paths: JobPaths, record: JobRecord) -> None:
    """Write a job's record atomically."""
    fields = dataclasses.asdict(record)
    write_json(paths.record, {_ATTEMPTS_KEY if key == "attempts" else key: value for key, value in fields.items()})


def count_planned_jobs(paths: JobPaths) -> int | None:
    """Return the number of jobs that the array's plan.json has work for, or None if that file does not exist yet."""
    if not exists(paths.plan):
        return None
    plan: Any = read_json(paths.plan)
    try:
        return len(plan["runs"])
    except (KeyError, TypeError) as error:
        raise CheckpointError(
            f"{paths.plan} is not a valid stage plan (expected a list of runs). Restore it."
        ) from error
