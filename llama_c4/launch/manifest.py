"""What was submitted: a line of `manifest.jsonl` before and one after each submission.

The line before holds a name that no other submission has. Where the line after is missing, the scheduler is asked for a
job of that name, so a submitter that died at any moment submits nothing twice.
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
from llama_c4.config.formatting import now
from llama_c4.launch.paths import MANIFEST
from llama_c4.launch.settings.schema import LaunchConfig, load_resources
from llama_c4.launch.stages import Condition, Stage
from llama_c4.runtime.atomic_io import append_json_line

SubmissionStep = Literal["submitting", "submitted", "abandoned"]


@dataclass(frozen=True, kw_only=True)
class Submission:
    """Some slots of a stage, submitted at one time.

    Attributes:
        name: Unlike all others.
        stage, num_slots, call, after, condition, resources: Of the stage, as in `Stage`.
        slots: Which of its slots; slot `slots[k]` is task k of the array.
        code: Digest of the code.
        step: How far it came; `abandoned` never became a job.
        slurm_cluster: Where a site has several, the one of them; None is the one of the submitting machine.
        job: The scheduler's number, once it is submitted.
        cancelled: Slots that somebody cancelled.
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

    def job_of(self, slot: int) -> str | None:
        """The scheduler's name of a slot's job: a lone job is no array."""
        if self.job is None or len(self.slots) == 1:
            return self.job
        return f"{self.job}_{self.slots.index(slot)}"

    @property
    def as_stage(self) -> Stage:
        """The stage as it was described at the submission."""
        return Stage(
            name=self.stage,
            num_slots=self.num_slots,
            call=self.call,
            after=self.after,
            condition=self.condition,
            resources=self.resources,
        )


def new_submission(
    folder: Path, stage: Stage, slots: Sequence[int], *, cluster: str, code: str, slurm_cluster: str | None = None
) -> Submission:
    """Describe a submission of some slots, under a name of its own."""
    word = "".join(c if c.isalnum() or c in "._-" else "-" for c in stage.resources.name or folder.resolve().name)
    return Submission(
        name=f"{word[:100]}-{stage.name}-{secrets.token_hex(4)}",
        cluster=cluster,
        stage=stage.name,
        num_slots=stage.num_slots,
        call=stage.call,
        after=stage.after,
        condition=stage.condition,
        resources=stage.resources,
        slots=tuple(slots),
        code=code,
        cwd=str(Path.cwd()),
        slurm_cluster=slurm_cluster,
    )


def note_submitting(folder: Path, submission: Submission) -> None:
    """The line before."""
    tree = {k: v for k, v in _plain(submission).items() if k not in ("step", "job", "cancelled")}
    append_json_line(folder / MANIFEST, {"event": "submitting", "time": now(), **tree})


def note(folder: Path, event: str, submission: Submission, **more: Any) -> None:
    """What became of it: `submitted` as a `job`, `abandoned` for a `reason`, `cancelled` in some `slots`."""
    append_json_line(folder / MANIFEST, {"event": event, "time": now(), "name": submission.name, **more})


def _plain(submission: Submission) -> dict[str, Any]:
    tree = dataclasses.asdict(submission)
    return tree | {"slots": list(submission.slots), "after": list(submission.after)}


def read_manifest(folder: Path) -> list[Submission]:
    """All submissions of a folder, in their order, as far as each came.

    Raises:
        CheckpointError: A line is damaged.
    """
    path = folder / MANIFEST
    if not path.exists():
        return []
    found: dict[str, Submission] = {}
    whole, _, _ = path.read_bytes().rpartition(b"\n")  # what a killed writer left behind it is no line
    for number, text in enumerate(whole.splitlines(), start=1):
        try:
            _read_line(json.loads(text), found)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise CheckpointError(f"{path}: line {number} is damaged ({error}); put it back as it was") from error
    return list(found.values())


def _read_line(line: dict[str, Any], found: dict[str, Submission]) -> None:
    event = line["event"]
    if event == "submitting":
        found[line["name"]] = Submission(
            **{k: v for k, v in line.items() if k not in ("event", "time", "resources", "slots", "after")},
            resources=load_resources(line["resources"]),
            slots=tuple(line["slots"]),
            after=tuple(line["after"]),
        )
        return
    submission = found[line["name"]]
    if event == "cancelled":
        changed = dataclasses.replace(submission, cancelled=submission.cancelled | set(line["slots"]))
    else:
        changed = dataclasses.replace(submission, step=event, job=line.get("job", submission.job))
    found[line["name"]] = changed


def num_submitted(folder: Path) -> int:
    """How many jobs a folder has been given so far; one that was submitted again counts again."""
    return sum(len(submission.slots) for submission in read_manifest(folder) if submission.step == "submitted")


def latest(submissions: Iterable[Submission], stage: str, slot: int) -> Submission | None:
    """The submission that a slot belongs to now; None where there is none."""
    own = [s for s in submissions if s.stage == stage and slot in s.slots and s.step != "abandoned"]
    return own[-1] if own else None


def stages_of(submissions: Iterable[Submission]) -> list[Stage]:
    """The stages that were submitted, in their order."""
    return list({s.stage: s.as_stage for s in submissions}.values())
