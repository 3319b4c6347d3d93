"""The record of an unfinished sweep: its command and its planned runs, so that other commands can manage it.

    .sweep-HASH.json   the record, in the directory that the runs share or in a search's folder
    .sweep-HASH.lock   held by the sweep's process

HASH identifies the planned runs. Both files are deleted when the sweep ends, unless it was stopped or has crashed.
"""

from __future__ import annotations

import hashlib
import json
import os
import shlex
from collections.abc import Callable, Sequence
from contextlib import chdir
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from llama_c4.config.errors import CheckpointError, ConfigError, TrainingError
from llama_c4.config.formatting import escape_control_characters, quote_path
from llama_c4.config.identity import recipe_identity, run_folder
from llama_c4.config.overrides.aliases import read_override_key
from llama_c4.launch.tasks import ACCEPT_OVERRIDE, Task, measure_size
from llama_c4.log import get_logger
from llama_c4.run.sweep import Job
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.runtime.folder_lock import FolderLock, is_locked, stop_holder, try_lock

logger = get_logger(__name__)

RECORD_PATTERN = ".sweep-*.json"


@dataclass(frozen=True, kw_only=True)
class _Record:
    """The contents of the file.

    Attributes:
        path: The resolved path to which the file was written. A copy is elsewhere.
        overrides: The arguments of `llama-c4 train -m` that resume the sweep, in the directory `cwd`.
        num_runs: The expected number of runs, including the trials that a search has not proposed yet.
        runs: Run folder, relative to the file's folder → its `Task.size`.
    """

    path: str
    cwd: str
    overrides: list[str]
    num_runs: int
    runs: dict[str, tuple[int, int]] = field(default_factory=dict)


def _read_record(path: Path) -> _Record:
    try:
        return TypeAdapter(_Record).validate_python(read_json(path))
    except ValidationError as error:
        raise CheckpointError(f"{path} is not a valid sweep record. Delete it, and repeat the sweep.") from error


def name_record(jobs: Sequence[Job]) -> str:
    """Return the file name of the record of a sweep with these jobs."""
    runs = sorted((str(run_folder(job.config)), recipe_identity(job.config)) for job in jobs)
    digest = hashlib.sha256(json.dumps(runs).encode()).hexdigest()
    return RECORD_PATTERN.replace("*", digest[:8])


def replace_overrides(overrides: Sequence[str], replacements: Sequence[str]) -> list[str]:
    """Append overrides, and remove the earlier overrides of their keys."""
    keys = set(map(read_override_key, replacements))
    kept = [override for override in overrides if read_override_key(override) not in keys]
    return [*kept, *replacements]


class SweepRecorder:
    """Writes the record of the sweep that this process runs, unless another process runs the same sweep."""

    def __init__(self, jobs: Sequence[Job], overrides: Sequence[str], folder: Path | None) -> None:
        """Write nothing yet, because the sweep may still be rejected.

        Args:
            folder: The record's folder; None means the directory that the runs share.
        """
        shared = os.path.commonpath([Path(job.config.run.output_dir).absolute() for job in jobs])
        self._path = Path(folder or shared).resolve() / name_record(jobs)
        self._lock: FolderLock | None = None
        # Restarts and accepted edits apply once. Resuming must not repeat them.
        reset = []
        if any(job.config.run.on_finished == "restart" for job in jobs):
            reset.append("run.on_finished=skip")
        if any(job.config.run.code_change != "refuse" for job in jobs):
            reset.append("run.code_change=refuse")
        overrides = replace_overrides(overrides, reset)
        self._record = _Record(path=str(self._path), cwd=str(Path.cwd()), overrides=overrides, num_runs=len(jobs))

    def add(self, jobs: Sequence[Job]) -> None:
        """Record jobs that are about to be launched. The sweep does not need its record, so an error is a warning."""
        folder = self._path.parent
        runs = {os.path.relpath(run_folder(job.config).resolve(), folder): measure_size(job.config) for job in jobs}
        try:
            self._lock = self._lock or try_lock(folder, self._path.with_suffix(".lock").name)
            if self._lock is not None:
                earlier = _read_record(self._path).runs if self._path.exists() else {}
                write_json(self._path, asdict(replace(self._record, runs=earlier | runs)))
        except (CheckpointError, TrainingError) as error:
            logger.warning(f"`llama-c4 status` will not show the queued runs of this sweep: {error}")

    def close(self, *, has_ended: bool) -> None:
        """Release the record, and delete it if the sweep has nothing left to resume."""
        lock_file = self._path.with_suffix(".lock")
        if has_ended and (self._lock is not None or not is_locked(lock_file)):
            for file in filter(Path.exists, (self._path, lock_file)):
                file.unlink()
        if self._lock is not None:
            self._lock.release()


class RecordedSweep:
    """The `Schedule` of a sweep that is running or was stopped."""

    def __init__(self, path: Path, repeat: Callable[[list[str], str], int]) -> None:
        """Read a record.

        Args:
            repeat: Given the overrides and the path of the record, runs the sweep and returns the exit code.
        """
        self.folder = path.parent
        self._path = path
        self._lock = path.with_suffix(".lock")
        self._repeat = repeat
        self._record = _read_record(path)
        self._stat = path.stat()

    def read_tasks(self) -> list[Task]:
        state = "queued" if self.is_attended() else "not started"
        runs = self._record.runs
        folders = {(self.folder / run).resolve(): size for run, size in runs.items()}
        tasks = [Task(folder.name, state, folder, size, self._stat.st_mtime) for folder, size in folders.items()]

        # The trials that a search has not proposed yet are assumed to be as large as the latest run.
        sizes = list(runs.values())
        latest_size = sizes[-1] if sizes else (0, 0)
        for number in range(len(runs), self._record.num_runs):
            tasks.append(Task(f"trial {number}", state, None, latest_size))
        return tasks

    def is_attended(self) -> bool:
        return bool(is_locked(self._lock))

    def describe(self) -> str:
        return ""

    def cancel(self) -> None:
        stop_holder(self._lock)

    def resume(self, *, accept: bool, trust_code: bool) -> int:
        """Repeat the sweep's command. Overrides can name any code, so a record from elsewhere is only shown.

        Unless the sweep was detached, this waits for its runs. `llama-c4 resume` submits the next sweep only then.
        """
        cwd = Path(self._record.cwd)
        overrides = self._record.overrides
        command = escape_control_characters(f"cd {quote_path(cwd)} && llama-c4 train -m {shlex.join(overrides)}")
        if self.is_attended():
            logger.info(f"{self.folder}: the sweep is still running")
            return 0
        if trust_code:
            raise ConfigError(f"--trust-code: the sweep in {self.folder} uses your current code. Remove the option.")
        if self._record.path != str(self._path.resolve()) or self._stat.st_uid != os.getuid() or not cwd.is_dir():
            raise CheckpointError(
                f"{self._path}: the sweep was started in another folder or by another user, so its command is not "
                f"repeated. Adapt and run it yourself, or delete this file to resume only started runs:\n{command}"
            )
        logger.info(f"resuming the sweep: {command}")
        replacements = [ACCEPT_OVERRIDE] if accept else []
        with chdir(cwd):
            return self._repeat(replace_overrides(overrides, replacements), self._record.path)
