"""What a cluster is asked to do: stages of slots, one after another, in one folder that holds all there is to know.

A slot is one job of an array. Its whole payload is (call, folder, stage, slot): everything else lies in files, so a
slot may be started again at any time and finds out by itself what is left to do.

    FOLDER/manifest.jsonl           what was submitted: a line before and a line after each submission
    FOLDER/stages/NAME/plan.json    what the slots of a stage do; may be written by an earlier stage
    FOLDER/stages/NAME/slots/007.json    how slot 7 stands, written by the slot itself
    FOLDER/stages/NAME/logs/007.log      its console, of all its starts
    FOLDER/jobs/                    submitit's own files, flat
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

from llama_c4.launch.settings.schema import LaunchConfig

TRAIN_CALL = "llama_c4.launch.entry:train_slot"
"""The `call` of a stage that trains what its plan names."""

Tell = Callable[[str], None]
"""Gets a line for people."""

Condition = Literal["ended", "succeeded"]
"""What a stage waits for in the stages before it: that all slots have ended in any way, or that all ended well."""

SlotState = Literal[
    "pending", "running", "succeeded", "failed", "diverged", "stopped", "cancelled", "skipped", "unknown"
]
"""Of a slot. `stopped` is one that was preempted and waits for its next start; `skipped` one that its stage did not
need after all; `unknown` one of which no record is found, which is never taken for a failure."""


def silent(line: str) -> None:
    """Tell nobody."""


@dataclass(frozen=True, kw_only=True)
class Stage:
    """An array of slots.

    Attributes:
        name: Of the stage within its folder; letters, digits and `-_`.
        num_slots: Most jobs that the stage can need; those beyond its plan end at once as `skipped`.
        call: `module:function`, called as function(folder, stage, slot) in the job; raises where the slot fails.
        after: Names of the stages that it waits for.
        condition: What it waits for in them.
    """

    name: str
    num_slots: int
    call: str
    after: tuple[str, ...] = ()
    condition: Condition = "ended"
    resources: LaunchConfig


@dataclass(frozen=True, kw_only=True)
class SlotStatus:
    """How a slot stands.

    Attributes:
        state: As far as files and scheduler know.
        job: The scheduler's name of it, such as `123_7`; None before it was submitted.
        starts: How often it was started.
    """

    stage: str
    slot: int
    state: SlotState
    job: str | None = None
    starts: int = 0
    reason: str = ""

    @property
    def told(self) -> str:
        """State and reason."""
        return self.state if self.reason == self.state else f"{self.state}: {self.reason or 'no reason known'}"


class Cluster(Protocol):
    """Where stages run: SLURM, or this machine."""

    is_here: bool
    """Whether jobs compute on this machine, and start only while somebody waits for them."""

    def refusals(self, stages: Sequence[Stage]) -> list[str]:
        """What of these stages would be refused or could never start, as far as can be told now; one line each."""

    def submit(self, folder: Path, stages: Sequence[Stage]) -> None:
        """Submit what the manifest does not hold yet; the same call again submits nothing twice.

        Slots that failed or were cancelled are submitted again, and so are stages that could not start for them. A slot
        that succeeded, was not needed or diverged is done. Stages stand behind those that they wait for.

        Raises:
            TrainingError: the scheduler refused; what was submitted stands in the manifest.
        """

    def statuses(self, folder: Path, stages: Sequence[Stage]) -> list[SlotStatus]:
        """How every slot stands, from the scheduler and the files."""

    def find_active(self, folder: Path, stage: Stage) -> set[int]:
        """Return the slots that are running or will start without another command."""

    def cancel(self, folder: Path, stages: Sequence[Stage]) -> None:
        """End all slots that have not ended."""

    def leave(self, folder: Path) -> None:
        """Have the jobs go on without this process."""

    def wait(self, folder: Path, stages: Sequence[Stage], *, tell: Tell = silent) -> None:
        """Return when every slot has ended, or will not move without another command; `tell` gets a line a change."""


GOOD = ("succeeded", "skipped")
DONE = (*GOOD, "diverged")
"""What the same command does not run again: a recipe that diverged does so every time."""
ENDED = (*DONE, "failed", "cancelled")


def hindrance(stage: Stage, statuses: Sequence[SlotStatus]) -> str:
    """Why a stage can never start as things stand; empty where it can or may still.

    Args:
        statuses: Of all slots of all stages.
    """
    if stage.condition != "succeeded":
        return ""
    bad = [s for s in statuses if s.stage in stage.after and s.state in ENDED and s.state not in GOOD]
    return f"{bad[0].stage} did not succeed: slot {bad[0].slot} {bad[0].state}" if bad else ""


def is_ready(stage: Stage, statuses: Sequence[SlotStatus]) -> bool:
    """Whether what a stage waits for has come."""
    before = [s for s in statuses if s.stage in stage.after]
    return all(s.state in (ENDED if stage.condition == "ended" else GOOD) for s in before)
