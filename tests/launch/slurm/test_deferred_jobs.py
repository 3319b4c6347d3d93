"""The guarantees of the submission protocol under a submit limit, on a simulated queue that tests step through."""

import random
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

import pytest

from llama_c4.launch.job_order import JobRef
from llama_c4.launch.manifest import Submission
from llama_c4.launch.paths import JobPaths, jobs_folder, make_folders
from llama_c4.launch.slurm import cluster, scheduler
from llama_c4.launch.slurm.cluster import MAX_TOP_UP_ERRORS, SlurmCluster
from llama_c4.launch.slurm.job_states import TOP_UP_LOCK
from llama_c4.launch.slurm.scheduler import QueueEntry, SchedulerError
from llama_c4.runtime.atomic_io import write_json
from llama_c4.runtime.folder_lock import FolderLock
from tests.launch.job_arrays import kinds, make_array, run, states
from tests.tiers import mark_release

REJECTION = "QOSMaxSubmitJobPerUserLimit; Job violates accounting/QOS policy"
Key = tuple[str, int]


@dataclass
class Task:
    key: Key
    array: str
    job: str
    name: str
    throttle: int | None
    dependency: str | None
    state: str = "PENDING"


@dataclass
class Queue:
    """A scheduler with a submit limit, dependencies and array throttles. Each poll of `wait` advances it one step.

    Attributes:
        outcomes: Job → its final state if not COMPLETED; an empty state drops the job from squeue.
        errors: The errors of the next sbatch calls.
        on_start: Called with each job before it starts.
    """

    limit: int = 3
    tasks: list[Task] = field(default_factory=list)
    outcomes: dict[Key, str] = field(default_factory=dict)
    errors: list[str] = field(default_factory=list)
    on_start: Callable[[Key], None] = lambda key: None
    rng: random.Random = field(default_factory=lambda: random.Random(0))

    def select(self, *states: str) -> list[Task]:
        return [task for task in self.tasks if task.state in states]

    def test_only(self, options: Sequence[str], environ: Mapping[str, str]) -> str:
        return self._check(int(options[-1].rpartition("-")[2]) + 1)

    def _check(self, count: int) -> str:
        return REJECTION * (len(self.select("PENDING", "RUNNING")) + count > self.limit)

    def sbatch(self, folder: Path, submission: Submission, *, parallel: int | None, dependency: str | None) -> str:
        if error := self.errors.pop(0) if self.errors else self._check(len(submission.indices)):
            raise SchedulerError(error, reason=error)
        array_id = str(len(self.tasks) + 1)
        for position, index in enumerate(submission.indices):
            job = f"{array_id}_{position}" if len(submission.indices) > 1 else array_id
            self.tasks.append(
                Task((submission.array.name, index), array_id, job, submission.name, parallel, dependency)
            )
        return array_id

    def squeue(self, names: Collection[str], cluster: str | None = None) -> list[QueueEntry]:
        return [QueueEntry(t.job, t.state, "None", t.name) for t in self.tasks if t.name in names and t.state]

    def step(self, _: float) -> None:
        for task in self.select("RUNNING"):
            if self.rng.random() < 0.5:
                task.state = self.outcomes.get(task.key, "COMPLETED")
        for task in self.select("PENDING"):
            conditions = [text.split(":") for text in (task.dependency or "").split(",")]
            awaited = [(kind, t.state) for kind, *ids in conditions for t in self.tasks if {t.job, t.array} & {*ids}]
            num_running = sum(other.array == task.array for other in self.select("RUNNING"))
            if any(state in ("PENDING", "RUNNING") for _, state in awaited) or num_running == task.throttle:
                continue
            if any(kind == "afterok" and state != "COMPLETED" for kind, state in awaited):
                task.state = "CANCELLED"
            else:
                self.on_start(task.key)
                task.state = "RUNNING"


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch) -> Queue:
    queue = Queue()
    monkeypatch.setattr(scheduler, "check_commands", list)
    monkeypatch.setattr(cluster, "compute_source_sha256", str)
    monkeypatch.setattr(cluster, "time", SimpleNamespace(sleep=queue.step, monotonic=time.monotonic))
    monkeypatch.setattr("llama_c4.launch.slurm.submission.submit_held", queue.sbatch)
    monkeypatch.setattr(scheduler, "check_submission", queue.test_only)
    monkeypatch.setattr(scheduler, "query_queue", queue.squeue)
    monkeypatch.setattr(scheduler, "_run_command", lambda *args, **options: "")
    return queue


def write_order(folder: Path, predecessors: Sequence[JobRef | None]) -> None:
    make_folders(folder, "a")
    runs = [{} if job is None else {"after": job.to_json(folder)} for job in predecessors]
    write_json(JobPaths(folder, "a", 0).plan, {"runs": runs})


@pytest.mark.slow
@pytest.mark.parametrize("seed", mark_release(range(12), *range(4, 12)))
def test_jobs_are_queued_once_and_start_in_order_within_the_parallel_limit(
    seed: int, queue: Queue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = queue.rng = random.Random(seed)
    queue.limit, queue.outcomes, parallel = rng.randint(1, 7), {("a", 8): "FAILED"}, rng.choice([None, 1, 2, 3])
    if seed % 3 == 0:  # the queue fills between the test and the submission
        monkeypatch.setattr(scheduler, "check_submission", lambda options, environ: "")
    resources = {"parallel": parallel, "max_array_size": rng.choice([None, 2, 4])}
    arrays = [
        make_array("a", 9, "note", **resources),
        make_array("select", 1, "note", after=("a",)),
        make_array("b", 4, "note", after=("select",), condition="succeeded", **resources),
    ]
    trunks = {index: rng.randrange(index + 1, 9) for index in range(8) if rng.random() < 0.4}
    write_order(tmp_path, [JobRef(tmp_path, trunks[index]) if index in trunks else None for index in range(9)])
    keys = [(array.name, index) for array in arrays for index in range(array.num_jobs)]

    def check_start(key: Key) -> None:
        ended = {task.key for task in queue.select("COMPLETED", "FAILED")}
        assert ended >= set(keys[: keys.index((key[0], 0))])
        assert key[0] != "a" or key[1] not in trunks or ("a", trunks[key[1]]) in ended
        assert len(queue.select("RUNNING")) < (parallel or 99)

    queue.on_start = check_start
    SlurmCluster().submit(tmp_path, arrays)  # a detached command, which the user then repeats
    expected = {"a": [*["succeeded"] * 8, "failed"], "select": ["succeeded"], "b": ["succeeded"] * 4}
    assert run(SlurmCluster(), tmp_path, arrays) == expected
    assert sorted(task.key for task in queue.tasks) == sorted(keys)


@pytest.mark.slow
@pytest.mark.parametrize(("outcome", "expected"), [("FAILED", "cancelled"), ("", "deferred")])
def test_a_deferred_stage_does_not_start_after_a_failed_or_lost_dependency(
    outcome: str, expected: str, queue: Queue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrays = [make_array("a", 1, "note"), make_array("b", 2, "note", after=("a",), condition="succeeded")]
    queue.limit, queue.outcomes = 1, {("a", 0): outcome}
    monkeypatch.setattr("llama_c4.launch.slurm.cluster.ACCOUNTING_TIMEOUT_SECONDS", 0)
    assert run(SlurmCluster(), tmp_path, arrays)["b"] == [expected] * 2
    assert len(queue.tasks) == 1
    queue.outcomes = {}
    assert kinds(run(SlurmCluster(), tmp_path, arrays)) == {"succeeded"} and len(queue.tasks) == 4


def test_cancelled_deferred_jobs_are_submitted_only_by_a_new_command(queue: Queue, tmp_path: Path) -> None:
    arrays, queue.limit = [make_array("a", 2, "note")], 0
    SlurmCluster().submit(tmp_path, arrays)
    SlurmCluster().cancel(tmp_path, arrays)
    queue.limit = 1
    SlurmCluster().wait(tmp_path, arrays)
    assert states(SlurmCluster(), tmp_path, arrays) == {"a": ["cancelled"] * 2} and not queue.tasks
    assert run(SlurmCluster(), tmp_path, arrays) == {"a": ["succeeded"] * 2}


def test_other_sweeps_rely_on_deferred_jobs_only_while_a_command_waits(queue: Queue, tmp_path: Path) -> None:
    short, long, array = tmp_path / "short", tmp_path / "long", make_array("a", 3, "note")
    queue.limit = 1
    SlurmCluster().submit(short, [array])
    write_order(long, [JobRef(short, 1), JobRef(long, 0), JobRef(short, 0)])
    queue.limit = 9
    with FolderLock(jobs_folder(short), TOP_UP_LOCK):
        assert SlurmCluster().find_active(short, array) == {0, 1, 2}
        assert "waiting command" in SlurmCluster().read_statuses(short, [array])[1].reason
        SlurmCluster().submit(long, [array])
    assert states(SlurmCluster(), long, [array]) == {"a": ["deferred", "deferred", "pending"]}
    assert queue.tasks[-1].dependency == "afterany:1"
    assert SlurmCluster().find_active(short, array) == {0}
    assert "repeat the command" in SlurmCluster().read_statuses(short, [array])[1].reason
    SlurmCluster().wait(long, [array])
    assert states(SlurmCluster(), long, [array]) == {"a": ["succeeded"] * 3}


@pytest.mark.slow
def test_a_top_up_outlasts_brief_errors_and_reports_lasting_errors(queue: Queue, tmp_path: Path) -> None:
    arrays = [make_array("a", 4, "note")]
    SlurmCluster().submit(tmp_path, arrays)
    queue.errors = ["Socket timed out"] * (2 * MAX_TOP_UP_ERRORS - 1)
    with pytest.raises(SchedulerError, match="Socket timed out"):
        SlurmCluster().wait(tmp_path, arrays)
    SlurmCluster().wait(tmp_path, arrays)
    assert states(SlurmCluster(), tmp_path, arrays) == {"a": ["succeeded"] * 4} and len(queue.tasks) == 4
