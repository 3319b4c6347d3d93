"""The submission log `manifest.jsonl`, which gets one line before and one line after each submission.

The first line (`submitting`) holds a unique job name. If the submitting process dies before it writes the second line
(`submitted`), the next command queries the scheduler for that name, so no job is submitted twice.
"""

import dataclasses
import json
import os
import secrets
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.formatting import current_timestamp
from llama_c4.launch.job_arrays import JobArray
from llama_c4.launch.paths import JOB_MANIFEST_FILE
from llama_c4.launch.settings.schema import LaunchConfig, load_resources
from llama_c4.runtime.atomic_io import append_json_line
from llama_c4.runtime.file_lookup import exists, read_bytes

SubmissionStep = Literal["submitting", "submitted", "abandoned", "deferred"]


@dataclass(frozen=True, kw_only=True)
class Submission:
    """The jobs of an array that were submitted together.

    Attributes:
        name: The unique job name.
        array: The whole array, as it was defined at submission. On SLURM, with the resources that were requested.
        indices: The submitted jobs; `indices[k]` is task k of the scheduler's array.
        source_hash: SHA-256 of llama_c4's source code at submission.
        step: Progress of the submission. An `abandoned` submission never became a job. A `deferred` one stands
            in for jobs that did not fit into the queue, until later submissions supersede it.
        slurm_cluster: The target cluster on a multi-cluster site; None means the submitting machine's cluster.
        job: The scheduler's job id, once submitted.
        cancelled: The indices of the jobs that the user cancelled.
        reopened: The indices of the jobs that ended, but whose work must be done again. They count as never submitted.
    """

    name: str
    launcher: str
    array: JobArray
    indices: tuple[int, ...]
    source_hash: str
    cwd: str
    step: SubmissionStep = "submitting"
    slurm_cluster: str | None = None
    job: str | None = None
    cancelled: frozenset[int] = frozenset()
    reopened: frozenset[int] = frozenset()

    def format_job_id(self, index: int) -> str | None:
        """Return the scheduler's id of one job. A single job is not an array, so its id has no task suffix."""
        if self.job is None or len(self.indices) == 1:
            return self.job
        return f"{self.job}_{self.indices.index(index)}"

    @property
    def resources(self) -> LaunchConfig:
        return self.array.resources

    def enter_directory(self) -> None:
        """Move a SLURM job to `cwd`, or raise ConfigError. A container or a wrapper may have started it elsewhere.

        So may `--chdir` in `srun_args`, or a `cd` in the launcher's `setup` or `python`. The error fails the jobs of
        `evaluate` and `analyse`, and a run with a relative `run.output_dir`. Other jobs only log it as a warning.
        """
        if self.launcher != "slurm":  # the other launchers choose their jobs' directory themselves
            return
        start_dir = str(Path.cwd())
        try:
            os.chdir(self.cwd)
        except OSError as error:
            raise ConfigError(
                f"the job cannot enter {self.cwd}, where it was submitted and its relative paths start "
                f"({error.strerror}). Mount that directory on the node or in the container, or submit from a shared one"
            ) from error
        # Python has put the starting directory on its path, and it may hold another version of the user's modules.
        if start_dir != self.cwd and start_dir in sys.path:
            sys.path.insert(sys.path.index(start_dir), self.cwd)

    def to_json(self) -> dict[str, Any]:
        """Convert to the keys of a `submitting` line."""
        return {
            "name": self.name,
            "cluster": self.launcher,
            "stage": self.array.name,
            "num_slots": self.array.num_jobs,
            "call": self.array.call,
            "after": list(self.array.after),
            "condition": self.array.condition,
            "resources": dataclasses.asdict(self.resources),
            "default_minutes": self.array.default_minutes,
            "slots": list(self.indices),
            "code": self.source_hash,
            "cwd": self.cwd,
            "slurm_cluster": self.slurm_cluster,
        }

    @classmethod
    def from_json(cls, line: Mapping[str, Any]) -> Submission:
        """Invert `to_json`."""
        array = JobArray(
            name=line["stage"],
            num_jobs=line["num_slots"],
            call=line["call"],
            after=tuple(line["after"]),
            condition=line["condition"],
            resources=load_resources(line["resources"]),
            default_minutes=line.get("default_minutes"),
        )
        submission = cls(
            name=line["name"],
            launcher=line["cluster"],
            array=array,
            indices=tuple(line["slots"]),
            source_hash=line["code"],
            cwd=line["cwd"],
            slurm_cluster=line.get("slurm_cluster"),
        )
        if unknown := line.keys() - {"event", "time", *submission.to_json()}:
            raise ValueError(f"unknown keys {sorted(unknown)}")
        return submission


def begin_submission(
    folder: Path,
    array: JobArray,
    indices: Sequence[int],
    *,
    launcher: str,
    source_hash: str,
    slurm_cluster: str | None = None,
) -> Submission:
    """Create a uniquely named submission of some of an array's jobs, and append its `submitting` line."""
    base_name = array.resources.name or folder.resolve().name
    prefix = "".join(char if char.isalnum() or char in "._-" else "-" for char in base_name)
    submission = Submission(
        name=f"{prefix[:100]}-{array.name}-{secrets.token_hex(4)}",
        launcher=launcher,
        array=array,
        indices=tuple(indices),
        source_hash=source_hash,
        cwd=str(Path.cwd()),
        slurm_cluster=slurm_cluster,
    )
    record_event(folder, "submitting", submission, **submission.to_json())
    return submission


def record_event(
    folder: Path, event: str, submission: Submission, *, indices: Sequence[int] | None = None, **details: Any
) -> None:
    """Append `submitted` (with `job`), `abandoned` (`reason`), `deferred`, `cancelled` or `reopened` (`indices`)."""
    line: dict[str, Any] = {"event": event, "time": current_timestamp(), "name": submission.name, **details}
    if indices is not None:
        line["slots"] = indices
    append_json_line(folder / JOB_MANIFEST_FILE, line)


def read_manifest(folder: Path) -> list[Submission]:
    """Read a folder's submissions in order, each with all of its events applied.

    Raises:
        CheckpointError: A line is corrupt.
    """
    path = folder / JOB_MANIFEST_FILE
    if not exists(path):
        return []
    submissions: dict[str, Submission] = {}
    complete_lines, _, _ = read_bytes(path).rpartition(b"\n")  # ignore a partial line left by a killed writer
    for line_number, text in enumerate(complete_lines.splitlines(), start=1):
        try:
            _apply_event(json.loads(text), submissions)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise CheckpointError(f"{path}: line {line_number} is corrupt ({error}). Restore the file.") from error
    return list(submissions.values())


def _apply_event(line: dict[str, Any], submissions: dict[str, Submission]) -> None:
    event = line["event"]
    if event == "submitting":
        submissions[line["name"]] = Submission.from_json(line)
        return
    submission = submissions[line["name"]]
    if event == "cancelled":
        updated = dataclasses.replace(submission, cancelled=submission.cancelled | set(line["slots"]))
    elif event == "reopened":
        updated = dataclasses.replace(submission, reopened=submission.reopened | set(line["slots"]))
    else:
        updated = dataclasses.replace(submission, step=event, job=line.get("job", submission.job))
    submissions[line["name"]] = updated


def count_submitted(folder: Path) -> int:
    """Count the jobs submitted so far, including resubmissions."""
    return sum(len(submission.indices) for submission in read_manifest(folder) if submission.step == "submitted")


def find_latest_submission(submissions: Iterable[Submission], array_name: str, index: int) -> Submission | None:
    """Return a job's latest submission that was not abandoned, or None if there is none or the job was reopened."""
    latest = None
    for submission in submissions:
        if submission.array.name == array_name and index in submission.indices and submission.step != "abandoned":
            latest = submission
    if latest is None or index in latest.reopened:
        return None
    return latest


def list_submitted_arrays(submissions: Iterable[Submission]) -> list[JobArray]:
    """List the submitted arrays in order."""
    latest_by_name = {submission.array.name: submission.array for submission in submissions}
    return list(latest_by_name.values())
