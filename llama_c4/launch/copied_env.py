"""Keep the values of `hydra.job.env_copy`, which may be secrets, in a job folder only while its jobs need them."""

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from llama_c4.config.errors import ConfigError, TrainingError, UserError
from llama_c4.launch.job_arrays import TERMINAL_STATES, JobStatus, load_cluster
from llama_c4.launch.manifest import Submission, find_latest_submission, list_submitted_arrays, read_manifest
from llama_c4.launch.paths import JobPaths, read_record
from llama_c4.log import get_logger
from llama_c4.runtime.atomic_io import atomic_write, explain_write_errors, read_json
from llama_c4.runtime.file_lookup import exists

logger = get_logger(__name__)

ENV_FILE = ".env_copy.json"


def write_copied_env(array_folder: Path, copied_env: Mapping[str, str | None]) -> None:
    """Store the values of `hydra.job.env_copy`, which may be secrets."""
    with explain_write_errors(array_folder / ENV_FILE), atomic_write(array_folder / ENV_FILE) as file:
        os.fchmod(file.fileno(), 0o600)
        file.write(json.dumps(copied_env).encode())


def read_copied_env(array_folder: Path) -> dict[str, str]:
    """Read the stored values. If they were deleted or belong to another user, the job's environment must have them."""
    path = array_folder / ENV_FILE
    return {name: value for name, value in _read_variables(path).items() if value is not None}


def _read_variables(path: Path) -> dict[str, str | None]:
    return read_json(path) if exists(path) and os.access(path, os.R_OK) else {}


def _read_env_files(folder: Path) -> dict[Path, dict[str, str | None]]:
    """Map each subfolder of a job folder that stores variables to those variables."""
    paths = [*folder.glob(f"stages/*/{ENV_FILE}"), *folder.glob(f"stages/*/planned/{ENV_FILE}")]
    return {path.parent: _read_variables(path) for path in paths}


def delete_copied_values(folder: Path) -> None:
    """Delete the values of `hydra.job.env_copy` if all jobs of a folder have ended. `resume` needs their names."""
    try:
        stored = {path: variables for path, variables in _read_env_files(folder).items() if any(variables.values())}
        if not stored or not (submissions := read_manifest(folder)):
            return
        statuses = load_cluster(submissions[-1].launcher).read_statuses(folder, list_submitted_arrays(submissions))
        if all(_has_ended(folder, status, submissions) for status in statuses):
            for array_folder, variables in stored.items():
                write_copied_env(array_folder, dict.fromkeys(variables))
    except (UserError, TrainingError, OSError) as error:  # it must not change a job's outcome
        logger.warning(f"{folder}: delete its files {ENV_FILE} before you share it, because this failed: {error}")


def _has_ended(folder: Path, status: JobStatus, submissions: Sequence[Submission]) -> bool:
    """Check whether a job has ended. Its process may outlive its last record, as the calling job's does."""
    if status.state in TERMINAL_STATES:
        return True
    record = read_record(JobPaths(folder, status.array_name, status.index))
    submission = find_latest_submission(submissions, status.array_name, status.index)
    if record is None or submission is None:
        return False
    return record.submission == submission.name and record.state in TERMINAL_STATES


def restore_copied_values(folder: Path) -> None:
    """Copy the deleted values from this process's environment. Raises ConfigError if a variable is not set."""
    for array_folder, variables in _read_env_files(folder).items():
        deleted = [name for name, value in variables.items() if value is None]
        if unset := [name for name in deleted if name not in os.environ]:
            raise ConfigError(
                f"hydra.job.env_copy: {folder} needs the environment variable {', '.join(unset)}, whose value was "
                "deleted when its jobs ended. Export it, and repeat this command."
            )
        if deleted:
            write_copied_env(array_folder, variables | {name: os.environ[name] for name in deleted})
