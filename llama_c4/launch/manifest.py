"""The submission log `manifest.jsonl`, which gets one line before and one line after each submission.

The first line (`submitting`) holds a unique job name. If the submitting process dies before it writes the second line
(`submitted`), the next command queries the scheduler for that name, so no job is submitted twice.

A stage is a job array, and a slot is a job's index in it.
"""

from __future__ import annotations

import dataclasses
import json
import secrets
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import current_timestamp
from llama_c4.launch.paths import JOB_MANIFEST_FILE
from llama_c4.launch.settings.schema import LaunchConfig, load_resources
from llama_c4.launch.stages import Condition, Stage
from llama_c4.runtime.atomic_io import append_json_line

SubmissionStep = Literal["submitting", "submitted", "abandoned", "deferred"]


@dataclass(frozen=True, kw_only=True)
class Submission:
    """The jobs of a stage that were submitted together.

    Attributes:
        name: The unique job name.
        cluster: The launcher's name.
        stage: The stage's name.
        num_slots: The number of jobs in the whole stage.
        call: The function that the jobs run, as `module:function`.
        after: Names of the stages that this stage depends on.
        condition: The type of that dependency.
        slots: The submitted job indices; `slots[k]` is task k of the job array.
        code: SHA-256 of llama_c4's source code at submission.
        step: Progress of the submission. An `abandoned` submission never became a job. A `deferred` one stands
            in for jobs that did not fit into the queue, until later submissions supersede it.
        slurm_cluster: The target cluster on a multi-cluster site; None means the submitting machine's cluster.
        job: The scheduler's job id, once submitted.
        cancelled: The indices of the jobs that the user cancelled.
        reopened: The indices of the jobs that ended, but whose work must be done again. They count as never submitted.
    """

    name: str
    cluster: str
    stage: str
    num_slots: int
    call: str
    after: tuple[str, ...]
    condition: Condition
    resources: LaunchConfig
    slots: tuple[int, ...]
    code: str
    cwd: str
    step: SubmissionStep = "submitting"
    slurm_cluster: str | None = None
    job: str | None = None
    cancelled: frozenset[int] = frozenset()
    reopened: frozenset[int] = frozenset()

    def format_job_id(self, slot: int) -> str | None:
        """Return the scheduler's id of one job. A single job is not an array, so its id has no task suffix."""
        if self.job is None or len(self.slots) == 1:
            return self.job
        return f"{self.job}_{self.slots.index(slot)}"

    @property
    def as_stage(self) -> Stage:
        """The stage as it was defined at submission."""
        return Stage(
            name=self.stage,
            num_slots=self.num_slots,
            call=self.call,
            after=self.after,
            condition=self.condition,
            resources=self.resources,
        )


def create_submission(
    folder: Path,
    stage: Stage,
    slots: Sequence[int],
    *,
    cluster: str,
    source_hash: str,
    slurm_cluster: str | None = None,
) -> Submission:
    """Create a uniquely named submission of some of a stage's jobs.

    Args:
        slots: The indices of the jobs to submit.
        cluster: The launcher's name.
        source_hash: SHA-256 of llama_c4's source code.
        slurm_cluster: The target cluster on a multi-cluster site.
    """
    prefix = "".join(c if c.isalnum() or c in "._-" else "-" for c in stage.resources.name or folder.resolve().name)
    return Submission(
        name=f"{prefix[:100]}-{stage.name}-{secrets.token_hex(4)}",
        cluster=cluster,
        stage=stage.name,
        num_slots=stage.num_slots,
        call=stage.call,
        after=stage.after,
        condition=stage.condition,
        resources=stage.resources,
        slots=tuple(slots),
        code=source_hash,
        cwd=str(Path.cwd()),
        slurm_cluster=slurm_cluster,
    )


def record_submitting(folder: Path, submission: Submission) -> None:
    """Append the line that precedes a submission."""
    fields = {k: v for k, v in _to_dict(submission).items() if k not in ("step", "job", "cancelled", "reopened")}
    append_json_line(folder / JOB_MANIFEST_FILE, {"event": "submitting", "time": current_timestamp(), **fields})


def record_event(folder: Path, event: str, submission: Submission, **details: Any) -> None:
    """Append an event: `submitted` (`job`), `abandoned` (`reason`), `deferred`, `cancelled` or `reopened` (`slots`)."""
    append_json_line(
        folder / JOB_MANIFEST_FILE, {"event": event, "time": current_timestamp(), "name": submission.name, **details}
    )


def _to_dict(submission: Submission) -> dict[str, Any]:
    fields = dataclasses.asdict(submission)
    return fields | {"slots": list(submission.slots), "after": list(submission.after)}


def read_manifest(folder: Path) -> list[Submission]:
    """Read a folder's submissions in order, each with all of its events applied.

    Raises:
        CheckpointError: A line is corrupt.
    """
    path = folder / JOB_MANIFEST_FILE
    if not path.exists():
        return []
    submissions: dict[str, Submission] = {}
    complete_lines, _, _ = path.read_bytes().rpartition(b"\n")  # ignore a partial line left by a killed writer
    for line_number, text in enumerate(complete_lines.splitlines(), start=1):
        try:
            _apply_event(json.loads(text), submissions)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise CheckpointError(f"{path}: line {line_number} is corrupt ({error}). Restore the file.") from error
    return list(submissions.values())


def _apply_event(line: dict[str, Any], submissions: dict[str, Submission]) -> None:
    event = line["event"]
    if event == "submitting":
        submissions[line["name"]] = Submission(
            **{k: v for k, v in line.items() if k not in ("event", "time", "resources", "slots", "after")},
            resources=load_resources(line["resources"]),
            slots=tuple(line["slots"]),
            after=tuple(line["after"]),
        )
        return
    submission = submissions[line["name"]]
    if event in ("cancelled", "reopened"):
        updated = dataclasses.replace(submission, **{event: getattr(submission, event) | set(line["slots"])})
    else:
        updated = dataclasses.replace(submission, step=event, job=line.get("job", submission.job))
    submissions[line["name"]] = updated


def count_submitted(folder: Path) -> int:
    """Count the jobs submitted so far, including resubmissions."""
    return sum(len(submission.slots) for submission in read_manifest(folder) if submission.step == "submitted")


def find_latest_submission(submissions: Iterable[Submission], stage: str, slot: int) -> Submission | None:
    """Return a job's latest submission that was not abandoned, or None if there is none or the job was reopened."""
    matches = [s for s in submissions if s.stage == stage and slot in s.slots and s.step != "abandoned"]
    return matches[-1] if matches and slot not in matches[-1].reopened else None


def list_submitted_stages(submissions: Iterable[Submission]) -> list[Stage]:
    """List the submitted stages in order."""
    return list({s.stage: s.as_stage for s in submissions}.values())
