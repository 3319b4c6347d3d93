"""Job arrays, and the interface and registry of the launchers that run them.

A job needs only its folder, its array's name and its index, and reads everything else from the folder (see paths.py).
It can therefore be restarted at any time, and resumes by itself.
"""

import pkgutil
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

from llama_c4.config.errors import ConfigError
from llama_c4.launch.paths import JobPaths
from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.runtime.outcome import JobOutcome, JobState
from llama_c4.runtime.stop_signals import EXIT_STOPPED

TRAIN_CALL = "llama_c4.launch.entry:train_slot"
"""The function, as `module:function`, with which a job trains its run from the array's plan.json."""

MIN_DEFAULT_MINUTES = 60
"""The shortest time limit that a job gets if the user gives none, unless the site allows only less."""

Condition = Literal["ended", "succeeded"]
"""The dependency type: all jobs of the earlier arrays have ended in any state, or all have succeeded."""

SUCCESSFUL_STATES = ("succeeded", "skipped")
DONE_STATES = (*SUCCESSFUL_STATES, "diverged")
"""States that are not resubmitted. A run that diverged would diverge again."""
TERMINAL_STATES = (*DONE_STATES, "failed", "cancelled")
SKIPPED = JobOutcome("skipped")

CLUSTERS = {
    "slurm": "llama_c4.launch.slurm.cluster:SlurmCluster",
    "local": "llama_c4.launch.local:LocalCluster",
    "debug": "llama_c4.launch.debug:DebugCluster",
}
"""Launcher name → `module:class`. Each is imported on demand to keep startup fast."""


@dataclass(frozen=True, kw_only=True)
class JobArray:
    """A job array and its dependencies.

    Attributes:
        name: Unique within the folder; letters, digits, `-` and `_`.
        num_jobs: Maximum number of jobs. Jobs for which plan.json has no work end immediately as `skipped`.
        call: `module:function`. Each job calls `function(folder, name, index)`, which raises on failure.
        after: Names of the arrays that this array depends on.
        condition: The type of that dependency.
        default_minutes: The time limit on SLURM if `resources` has none, as far as the site allows it. None leaves it
            to the site.
    """

    name: str
    num_jobs: int
    call: str
    after: tuple[str, ...] = ()
    condition: Condition = "ended"
    resources: LaunchConfig
    default_minutes: int | None = None


@dataclass(frozen=True, kw_only=True)
class JobStatus:
    """The current status of a job.

    Attributes:
        state: The state according to the files and the scheduler.
        job: The scheduler's job id, such as `123_7`; None before submission.
        queue_reason: The scheduler's reason why the job waits, such as `Priority`; empty if it gives none.
        fix: The cause and the fix if the scheduler has queued the job but will never start it; otherwise empty.
    """

    array_name: str
    index: int
    state: JobState
    job: str | None = None
    attempts: int = 0
    reason: str = ""
    queue_reason: str = ""
    fix: str = ""

    @property
    def label(self) -> str:
        return f"{self.array_name} {self.index}"

    @property
    def failure(self) -> str:
        """The reason why the job has failed or is lost; empty in any other state."""
        return self.reason if self.state in ("failed", "unknown") else ""

    @property
    def outcome(self) -> JobOutcome:
        """The outcome of a job that is no longer awaited. Any state other than a success or a stop is a failure."""
        if self.state in SUCCESSFUL_STATES:
            exit_code = 0
        elif self.state == "stopped":
            exit_code = EXIT_STOPPED
        else:
            exit_code = 1
        return JobOutcome(self.state, self.reason, exit_code)

    def name_state(self, *, is_queued: bool) -> str:
        """Return the state's name in messages: `skipped` or one of `tasks.STATES`. Files keep `state`.

        Args:
            is_queued: The job will start without any action by the user.
        """
        if is_queued and self.state not in ("running", *DONE_STATES):
            return "queued"
        if self.state in ("stopped", "cancelled"):
            return "interrupted" if self.attempts else "not started"
        if self.state in ("pending", "deferred"):
            return "not started"
        return "done" if self.state == "succeeded" else self.state


StatusObserver = Callable[[Sequence[JobStatus]], None]
"""Receives the statuses of all jobs whenever they may have changed."""


class Cluster(Protocol):
    """A launcher with a job queue, on SLURM or on this machine."""

    is_local: bool
    """True if jobs run on this machine and start only while some process is in `wait`."""
    starts_processes: bool
    """True if each job gets a new process, which imports llama_c4 again."""

    def check_arrays(self, arrays: Sequence[JobArray]) -> list[str]:
        """Return one message per known reason why these arrays would be rejected or could never start."""

    def submit(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        """Submit the jobs that are not in the manifest yet. Repeated calls never queue a job twice.

        Failed and cancelled jobs are resubmitted, and so are the arrays that they blocked. Jobs that succeeded, were
        skipped or diverged are resubmitted only after `reopen_jobs`. Each array must come after its dependencies. Jobs
        that exceed the scheduler's submit limit are recorded as deferred, and `wait` submits them.

        Raises:
            TrainingError: The scheduler rejected a submission. The earlier submissions are in the manifest.
        """

    def read_statuses(self, folder: Path, arrays: Sequence[JobArray]) -> list[JobStatus]:
        """Read the status of every job from the scheduler and the files."""

    def find_active(self, folder: Path, array: JobArray) -> set[int]:
        """Return the indices of the jobs that are running, or that will start without any action by the user."""

    def cancel(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        """Cancel all jobs that have not ended."""

    def withdraw(self, folder: Path, jobs: Collection[JobPaths], outcome: JobOutcome = SKIPPED) -> None:
        """Take jobs that are of no use out of the queue, and record their outcome. Running jobs continue."""

    def detach(self, folder: Path) -> None:
        """Let the jobs continue after this process exits."""

    def wait(self, folder: Path, arrays: Sequence[JobArray], *, observer: StatusObserver | None = None) -> None:
        """Block until every job has ended or must be resubmitted. Without an observer, log the jobs' progress."""


def find_blocker(array: JobArray, statuses: Sequence[JobStatus]) -> str:
    """Return the reason why a failed dependency keeps an array from ever starting, or "" if it may still start.

    Args:
        statuses: The statuses of all jobs of all arrays.
    """
    if array.condition != "succeeded":
        return ""
    unsuccessful = set(TERMINAL_STATES).difference(SUCCESSFUL_STATES)
    for status in statuses:
        if status.array_name in array.after and status.state in unsuccessful:
            return f"{status.array_name} did not succeed: job {status.index} {status.state}"
    return ""


def is_ready(array: JobArray, statuses: Sequence[JobStatus]) -> bool:
    """Check whether an array's dependencies are satisfied."""
    accepted_states = TERMINAL_STATES if array.condition == "ended" else SUCCESSFUL_STATES
    dependencies = [status for status in statuses if status.array_name in array.after]
    return all(status.state in accepted_states for status in dependencies)


def load_cluster(name: str) -> Cluster:
    """Import and instantiate the launcher called `name`.

    Raises:
        ConfigError: The name is unknown.
    """
    if name not in CLUSTERS:
        raise ConfigError(f"{name}: unknown launcher. Choose one of {', '.join(CLUSTERS)}.")
    cluster: Cluster = pkgutil.resolve_name(CLUSTERS[name])()
    return cluster
