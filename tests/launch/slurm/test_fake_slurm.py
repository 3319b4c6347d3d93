"""Cases that a small real cluster cannot produce on demand: oversized arrays, failing commands, delayed accounting."""

import os
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from llama_c4.config.errors import ConfigError, TrainingError
from llama_c4.launch.job_arrays import JobArray
from llama_c4.launch.manifest import begin_submission, read_manifest
from llama_c4.launch.monitor import submit_and_wait
from llama_c4.launch.paths import make_folders
from llama_c4.launch.slurm import scheduler
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.launch.slurm.requeue import requeue
from llama_c4.launch.slurm.submission import split_into_chunks
from llama_c4.runtime.machine_names import remove_machine
from llama_c4.runtime.outcome import JobState
from tests.disk_faults import CrashModel, fail_once
from tests.launch.job_arrays import make_array, states
from tests.launch.slots import rows
from tests.launch.slurm.fake_slurm import FakeSlurm
from tests.launch.slurm.submissions import record, row


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "folder").mkdir()
    return tmp_path / "folder"


# --- arrays -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_large_stage_is_split_into_chunks_within_its_parallel_limit(fake: FakeSlurm, folder: Path) -> None:
    SlurmCluster().submit(folder, [make_array("a", 10, "note", parallel=2)])
    arrays = [(s["array"], s.get("dependency")) for s in fake.scripts()]
    assert arrays == [("0-3%1", None), ("0-3%1", None), ("0-1%1", "afterany:1")]
    assert [s.indices for s in read_manifest(folder)] == [(0, 1, 2, 3), (4, 5, 6, 7), (8, 9)]
    assert all("hold" in s and "requeue" in s and s["kill-on-invalid-dep"] == "yes" for s in fake.scripts())
    assert [call for call in fake.calls("scontrol") if "release" in call] == ["release 1", "release 2", "release 3"]


@pytest.mark.slow
def test_only_the_given_settings_are_passed_to_sbatch(fake: FakeSlurm, folder: Path) -> None:
    SlurmCluster().submit(folder, [make_array("a", 2, "note")])
    optional = {"account", "partition", "qos", "constraint", "gpus-per-node", "cpus-per-task", "mem", "time", "wckey"}
    assert not optional & set(fake.scripts()[0])
    requested = {"account": "lab", "qos": "high", "constraint": "a100", "mem": "16G", "time": "1-00:00:00", "gpus": 2}
    SlurmCluster().submit(folder, [make_array("b", 2, "note", signal_seconds=300, **requested)])
    options = fake.scripts()[1]
    assert options["signal"] == "USR2@300" and options["gpus-per-node"] == "2" and options["time"] == "1-00:00:00"
    assert (options["account"], options["qos"], options["constraint"], options["mem"]) == ("lab", "high", "a100", "16G")


@pytest.mark.parametrize("num_jobs", [1, 3, 4, 5, 17, 40])
@pytest.mark.parametrize("parallel", [None, 1, 2, 3, 7, 100])
def test_arrays_cover_every_job_once_within_the_parallel_limit(num_jobs: int, parallel: int | None) -> None:
    parts = list(split_into_chunks(range(num_jobs), 4, parallel))
    assert [index for indices, _, _ in parts for index in indices] == list(range(num_jobs))
    assert all(len(indices) <= 4 for indices, _, _ in parts)
    first = [share for _, share, predecessor in parts if predecessor is None and share is not None]
    assert parallel is None or sum(first) == parallel
    for number, (_, share, predecessor) in enumerate(parts):  # an array inherits its predecessor's limit
        assert predecessor is None or (predecessor < number and share == parts[predecessor][1])


@pytest.mark.slow
def test_the_smaller_array_size_limit_applies(fake: FakeSlurm, folder: Path) -> None:
    parameters = "SchedulerParameters = bf_interval=2,max_array_tasks=3,defer\n"
    fake.set_output("scontrol", f"MaxArraySize            = 1001\n{parameters}")
    SlurmCluster().submit(folder, [make_array("a", 7, "note")])
    assert [s.get("array") for s in fake.scripts()] == ["0-2%3", "0-2%3", None]


@pytest.mark.slow
def test_the_default_array_size_applies_if_scontrol_fails(fake: FakeSlurm, folder: Path) -> None:
    fake.fails("scontrol", "Unable to contact slurm controller")
    SlurmCluster().submit(folder, [make_array("a", 10, "note")])
    assert [s["array"] for s in fake.scripts()] == ["0-9%10"]


@pytest.mark.slow
def test_stages_depend_on_the_jobs_of_earlier_stages(fake: FakeSlurm, folder: Path) -> None:
    arrays = [
        make_array("a", 3, "note"),
        make_array("b", 1, "note", after=("a",)),
        make_array("c", 2, "note", after=("a", "b"), condition="succeeded"),
    ]

    def submit(count: int) -> None:
        SlurmCluster().submit(folder, arrays[:count])
        submissions = read_manifest(folder)
        jobs = [(s.format_job_id(index), s.name) for s in submissions for index in s.indices]
        fake.set_output("squeue", "".join(f"{job}|PENDING|Dependency|{name}\n" for job, name in jobs))

    for count in (1, 2, 3):
        submit(count)
    assert [s.get("dependency") for s in fake.scripts()] == [None, "afterany:1", "afterok:1:2"]
    assert states(SlurmCluster(), folder, arrays) == {"a": ["pending"] * 3, "b": ["pending"], "c": ["pending"] * 2}


@pytest.mark.slow
def test_a_partly_resubmitted_array_is_awaited_by_task(fake: FakeSlurm, folder: Path) -> None:
    a, b = make_array("a", 3, "note"), make_array("b", 1, "note", after=("a",), condition="succeeded")
    SlurmCluster().submit(folder, [a])
    record(folder, "a", 0, "succeeded")
    record(folder, "a", 1, "failed")
    fake.set_output("squeue", row(folder, "1_2", "RUNNING"))
    SlurmCluster().submit(folder, [a])
    fake.set_output("squeue", row(folder, "1_2", "RUNNING") + row(folder, "2", "PENDING", number=1))
    SlurmCluster().submit(folder, [a, b])
    assert [s.get("array") for s in fake.scripts()] == ["0-2%3", None, None]
    assert fake.scripts()[2]["dependency"] == "afterok:1_2:2"


# --- commands that fail -----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_nothing_is_submitted_while_squeue_fails(fake: FakeSlurm, folder: Path) -> None:
    arrays = [make_array("a", 2, "note")]
    make_folders(folder, "a")
    begin_submission(folder, arrays[0], [0, 1], launcher="slurm", source_hash="")  # may be queued
    fake.fails("squeue", "Socket timed out")
    with pytest.raises(TrainingError, match="squeue --noheader failed: Socket timed out"):
        SlurmCluster().submit(folder, arrays)
    assert fake.scripts() == []
    SlurmCluster().submit(folder, arrays)
    SlurmCluster().submit(folder, arrays[:0])
    assert len(fake.scripts()) == 1 and [s.step for s in read_manifest(folder)] == ["abandoned", "submitted"]


@pytest.mark.slow
def test_a_rejection_quotes_sbatch_and_can_be_retried(fake: FakeSlurm, folder: Path) -> None:
    fake.fails("sbatch", "sbatch: error: invalid partition specified: nope")
    with pytest.raises(TrainingError, match="invalid partition specified: nope"):
        SlurmCluster().submit(folder, [make_array("a", 2, "note")])
    assert [s.step for s in read_manifest(folder)] == ["abandoned"]
    SlurmCluster().submit(folder, [make_array("a", 2, "note")])
    assert [s.step for s in read_manifest(folder)] == ["abandoned", "submitted"]


@pytest.mark.slow
def test_an_unreleased_array_is_cancelled_and_resubmitted(fake: FakeSlurm, folder: Path) -> None:
    arrays = [make_array("a", 2, "note", max_array_size=10)]
    fake.fails("scontrol", *["Unable to contact slurm controller"] * scheduler.MAX_ATTEMPTS)
    with pytest.raises(TrainingError, match="scontrol release failed"):
        SlurmCluster().submit(folder, arrays)
    held = "".join(row(folder, f"1_{task}", "PENDING", "JobHeldUser") for task in range(2))
    fake.set_output("squeue", held)
    SlurmCluster().submit(folder, arrays)
    assert fake.calls("scancel") == ["1"] and len(fake.scripts()) == 2
    assert [(s.step, s.job) for s in read_manifest(folder)] == [("abandoned", None), ("submitted", "2")]


@pytest.mark.slow
def test_a_partial_submission_lists_the_missing_jobs_and_can_be_completed(fake: FakeSlurm, folder: Path) -> None:
    arrays = [make_array("a", 10, "note"), make_array("b", 1, "note", after=("a",))]
    fake.fails("sbatch", "", "Job violates accounting/QOS policy")
    with pytest.raises(TrainingError) as caught:
        SlurmCluster().submit(folder, arrays)
    assert "Job violates accounting/QOS policy" in str(caught.value)
    assert "a 4-9, b 0." in str(caught.value) and "llama-c4 status " in str(caught.value)
    fake.set_output("squeue", "".join(row(folder, f"1_{task}", "PENDING", "Resources") for task in range(4)))
    SlurmCluster().submit(folder, arrays)
    assert [(s.array.name, s.indices) for s in read_manifest(folder) if s.step == "submitted"] == [
        ("a", (0, 1, 2, 3)),
        ("a", (4, 5, 6, 7)),
        ("a", (8, 9)),
        ("b", (0,)),
    ]


def test_an_unconfirmed_submission_is_adopted(fake: FakeSlurm, folder: Path) -> None:
    arrays = [make_array("a", 2, "note")]
    make_folders(folder, "a")
    begin_submission(folder, arrays[0], [0, 1], launcher="slurm", source_hash="")
    fake.set_output("squeue", row(folder, "77_0", "RUNNING") + row(folder, "77_1", "PENDING", "Resources"))
    SlurmCluster().submit(folder, arrays)
    assert fake.scripts() == [] and [(s.step, s.job) for s in read_manifest(folder)] == [("submitted", "77")]
    assert states(SlurmCluster(), folder, arrays) == {"a": ["running", "pending"]}


def test_a_machine_without_slurm_is_rejected_before_anything_is_written(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(folder))
    with pytest.raises(ConfigError, match=r"sbatch, srun, squeue, scontrol: not found"):
        SlurmCluster().submit(folder, [make_array("a", 2, "note")])
    assert list(folder.iterdir()) == []


# --- the user's environment -------------------------------------------------------------------------------------------


@pytest.fixture
def outside(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """An environment without SLURM variables."""
    for name in [name for name in os.environ if name.startswith(("SLURM_", "SBATCH_"))]:
        monkeypatch.delenv(name)
    return monkeypatch


@pytest.mark.slow
def test_user_filters_hide_no_job(fake: FakeSlurm, folder: Path, outside: pytest.MonkeyPatch) -> None:
    arrays = [make_array("a", 1, "note")]
    for name in ("SQUEUE_PARTITION", "SQUEUE_FEDERATION", "SACCT_LOCAL", "SCANCEL_STATE", "SCONTROL_LOCAL"):
        outside.setenv(name, "1")
    SlurmCluster().submit(folder, arrays)
    SlurmCluster().read_statuses(folder, arrays)
    fake.set_output("squeue", row(folder, "1", "REVOKED") + row(folder, "1", "RUNNING") + row(folder, "1", "REVOKED"))
    SlurmCluster().cancel(folder, arrays)
    variables = [fake.variables(name) for name in ("squeue", "sacct", "scancel", "scontrol")]
    assert variables == [{"SQUEUE_FEDERATION": "1"}] * 4 and fake.calls("scancel") == ["1"]
    assert "--all" in fake.calls("squeue")[0]


DEFAULTS = {"SBATCH_ACCOUNT": "lab", "SBATCH_PARTITION": "gpu", "SBATCH_GRES": "scratch:1", "SLURM_CONF": "/here"}
IGNORED = {"SBATCH_WAIT": "1", "SBATCH_ARRAY_INX": "0-9", "SBATCH_EXPORT": "NONE", "SLURM_NTASKS": "4"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("extra", "resources", "expected"),
    [
        ({}, {}, DEFAULTS),
        ({}, {"partition": "cpu", "gpus": 0}, {k: v for k, v in DEFAULTS.items() if k != "SBATCH_PARTITION"}),
        ({"SBATCH_GRES": "gpu:2"}, {"gpus": 1}, {k: v for k, v in DEFAULTS.items() if k != "SBATCH_GRES"}),
        ({"SLURM_JOB_ID": "5", "SBATCH_MEM_BIND_TYPE": "none"}, {}, DEFAULTS),
        ({"SLURM_JOB_ID": "5", "SLURM_CLUSTERS": "b"}, {}, {**DEFAULTS, "SBATCH_CLUSTERS": "b"}),
    ],
)
def test_sbatch_defaults_apply_to_the_check_and_the_submission(
    extra: dict[str, str],
    resources: dict[str, Any],
    expected: dict[str, str],
    fake: FakeSlurm,
    folder: Path,
    outside: pytest.MonkeyPatch,
) -> None:
    for name, value in {**DEFAULTS, **IGNORED, **extra}.items():
        outside.setenv(name, value)
    before, arrays = dict(os.environ), [make_array("a", 2, "note", **resources)]
    assert SlurmCluster().check_arrays(arrays) == []
    SlurmCluster().submit(folder, arrays)
    assert fake.variables("test-only") == fake.variables("sbatch") == expected and dict(os.environ) == before


@pytest.mark.slow
def test_jobs_are_managed_on_the_cluster_they_were_submitted_to(
    fake: FakeSlurm, folder: Path, outside: pytest.MonkeyPatch
) -> None:
    arrays = [make_array("a", 2, "note"), make_array("b", 1, "note", after=("a",))]
    outside.setenv("SLURM_CLUSTERS", "far,near")
    SlurmCluster().submit(folder, arrays[:1])
    assert fake.variables("sbatch")["SBATCH_CLUSTERS"] == "far"
    outside.setenv("SLURM_CLUSTERS", "near")
    fake.set_output("squeue", row(folder, "1_0", "RUNNING") + row(folder, "1_1", "RUNNING"))
    SlurmCluster().submit(folder, arrays)  # a dependent job goes to its dependency's cluster
    assert fake.variables("sbatch")["SBATCH_CLUSTERS"] == "far" and len(fake.scripts()) == 2
    SlurmCluster().cancel(folder, arrays[:1])
    fake.set_output("squeue", "")
    SlurmCluster().read_statuses(folder, arrays)
    calls = [call for name in ("squeue", "sacct", "scancel", "scontrol") for call in fake.calls(name)]
    assert [call for call in calls if not call.startswith("--clusters=far ")] == []
    assert "--clusters=far release 1" in calls and "--clusters=far 1" in calls


# --- job status ------ ------------------------------------------------------------------------------------------------


@pytest.fixture
def single(fake: FakeSlurm, folder: Path) -> list[JobArray]:
    """A submitted stage with one job."""
    arrays = [make_array("a", 1, "note")]
    SlurmCluster().submit(folder, arrays)
    return arrays


def state(folder: Path, arrays: list[JobArray]) -> str:
    return SlurmCluster().read_statuses(folder, arrays)[0].state


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recorded", "queued", "accounted", "expected"),
    [
        (None, None, None, "unknown"),
        (None, None, "FAILED", "failed"),
        (None, None, "CANCELLED by 0", "cancelled"),
        (None, None, "OUT_OF_MEMORY", "failed"),
        (None, None, "COMPLETED", "succeeded"),
        (None, "RUNNING", "PENDING", "running"),  # the queue takes precedence
        (None, "PENDING", "FAILED", "pending"),
        (None, None, "RUNNING", "unknown"),  # accounting lags
        ("running", None, None, "unknown"),
        ("running", None, "NODE_FAIL", "failed"),
        ("running", "FAILED", None, "failed"),
        ("running", "PENDING", None, "stopped"),
        ("stopped", "PENDING", None, "stopped"),
        ("running", "EXPEDITING", None, "stopped"),
        ("stopped", "CANCELLED", None, "cancelled"),
        ("stopped", None, "PREEMPTED", "cancelled"),
        ("stopped", "PENDING", "PREEMPTED", "stopped"),
        ("running", "PREEMPTED", None, "cancelled"),
        ("stopped", "RUNNING", None, "running"),
        ("succeeded", "COMPLETING", "RUNNING", "succeeded"),
        ("diverged", None, "FAILED", "diverged"),
        ("failed", None, None, "failed"),
    ],
)
def test_the_record_takes_precedence_over_squeue_and_squeue_over_sacct(
    fake: FakeSlurm,
    folder: Path,
    single: list[JobArray],
    recorded: JobState | None,
    queued: str | None,
    accounted: str | None,
    expected: str,
) -> None:
    if recorded is not None:
        record(folder, "a", 0, recorded)
    fake.set_output("squeue", "" if queued is None else row(folder, "1", queued))
    fake.set_output("sacct", "" if accounted is None else f"1|{accounted}\n1.batch|FAILED\n1.0|CANCELLED\n")
    assert state(folder, single) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("job", "step"), [("FAILED", "OUT_OF_MEMORY"), ("NODE_FAIL", "CANCELLED")])
def test_only_a_crashed_job_may_lack_host_memory(fake, folder, single, job, step):
    fake.set_output("sacct", f"1|{job}\n1.0|{step}\n")
    (status,) = SlurmCluster().read_statuses(folder, single)
    assert ("hydra.launcher.mem_gb" in status.reason) == (job == "FAILED")


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "ending"), [("node7", "mem_gb) [on node7]"), ("None assigned", "mem_gb)")])
def test_a_job_that_fails_before_its_record_names_its_node(fake, folder, single, nodes, ending):
    fake.set_output("squeue", row(folder, "1", "FAILED"))
    fake.set_output("sacct", f"1|{nodes}\n")
    (status,) = SlurmCluster().read_statuses(folder, single)
    assert status.reason.endswith(ending)
    assert "--format=JobID,NodeList" in fake.calls("sacct")[-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recorded", "accounting", "tag"),
    [
        ("stopped", "1|node7\n", " [on node7]"),  # it was requeued, and failed in `setup`
        ("running", "1|node[1,7-8]\n", " [on node[1,7-8]]"),
        ("failed", "1|node[1,7-8]\n", " [on node1]"),
        ("running", "", " [on node1]"),
        ("stopped", "", ""),
    ],
)
def test_a_failure_names_the_nodes_of_the_last_attempt(fake, folder, single, recorded, accounting, tag):
    record(folder, "a", 0, recorded, host="node1")
    fake.set_output("squeue", row(folder, "1", "FAILED"))
    fake.set_output("sacct", accounting)
    (status,) = SlurmCluster().read_statuses(folder, single)
    untagged = remove_machine(status.reason)
    assert status.reason == untagged + tag and "node" not in untagged


@pytest.mark.slow
def test_a_failing_squeue_does_not_mark_jobs_as_failed(fake: FakeSlurm, folder: Path, single: list[JobArray]) -> None:
    record(folder, "a", 0, "running")
    fake.fails("squeue", "Unable to contact slurm controller")
    fake.set_output("sacct", "1|PREEMPTED\n")  # ends one attempt; the next may be queued
    (status,) = SlurmCluster().read_statuses(folder, single)
    assert status.state == "unknown" and "squeue" in status.reason


@pytest.mark.slow
def test_waiting_follows_a_preempted_job_to_its_end(
    fake: FakeSlurm,
    folder: Path,
    single: list[JobArray],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    slurm_states = iter(["COMPLETING", "PENDING", "RUNNING", "COMPLETED"])

    def advance(_: float) -> None:
        fake.set_output("squeue", row(folder, "1", next(slurm_states)))

    record(folder, "a", 0, "stopped")
    fake.set_output("squeue", row(folder, "1", "RUNNING"))
    monkeypatch.setattr("llama_c4.launch.slurm.cluster.time", SimpleNamespace(sleep=advance, monotonic=time.monotonic))
    SlurmCluster().wait(folder, single)
    states = ["running", "interrupted", "running", "done"]
    assert capsys.readouterr().out.splitlines() == [f"slurm: 1 {state}" for state in states]


@pytest.mark.slow
def test_waiting_gives_up_on_a_job_that_left_the_queue_without_a_result(
    folder: Path, single: list[JobArray], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("llama_c4.launch.slurm.cluster.ACCOUNTING_TIMEOUT_SECONDS", 0.6)
    SlurmCluster().wait(folder, single)
    assert state(folder, single) == "unknown"


@pytest.mark.slow
def test_a_preempted_job_that_is_not_requeued_is_reported_and_resubmitted(
    fake: FakeSlurm, folder: Path, single: list[JobArray]
) -> None:
    record(folder, "a", 0, "running")
    fake.set_output("squeue", row(folder, "1", "PREEMPTED"))
    SlurmCluster().wait(folder, single)
    (status,) = SlurmCluster().read_statuses(folder, single)
    assert status.state == "cancelled" and status.reason.startswith("preempted")
    SlurmCluster().submit(folder, single)
    assert len(fake.scripts()) == 2


@pytest.mark.slow
def test_a_cancellation_is_remembered_without_accounting(fake: FakeSlurm, folder: Path, single: list[JobArray]) -> None:
    fake.set_output("squeue", row(folder, "1", "PENDING", "Resources"))
    SlurmCluster().cancel(folder, single)
    fake.set_output("squeue", "")
    assert fake.calls("scancel") == ["1"] and state(folder, single) == "cancelled"


# --- requeueing ---------------- --------------------------------------------------------------------------------------


def test_requeueing_is_retried_if_the_controller_is_busy(fake: FakeSlurm) -> None:
    fake.set_output("scontrol", "JobId=5 JobName=x JobState=RUNNING Reason=None\n")
    fake.fails("scontrol", "Socket timed out", "Socket timed out", "Socket timed out")
    assert requeue("5") == "" and fake.calls("scontrol")[-1] == "requeue 5"


JOB = "import sys; from llama_c4.launch.entry import slurm_job; slurm_job(sys.argv[1], sys.argv[2], 'a', 2)"


@pytest.mark.slow
def test_the_task_with_the_array_id_requeues_only_itself(
    fake: FakeSlurm, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    array = make_array("a", 3, "is_stopped")
    SlurmCluster().submit(folder, [array])
    tasks = [("7", 0, "CANCELLED"), ("8", 1, "RUNNING"), ("1", 2, "RUNNING")]
    fake.set_output("scontrol", "".join(f"JobId={n} ArrayJobId=1 ArrayTaskId={t} JobState={s}\n" for n, t, s in tasks))
    for name, value in {"JOB_ID": "1", "ARRAY_JOB_ID": "1", "ARRAY_TASK_ID": "2"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    assert subprocess.run([sys.executable, "-c", JOB, array.call, str(folder)], timeout=600).returncode == 75
    assert fake.calls("scontrol")[-2:] == ["--oneliner show job 1_2", "requeue 1_2"]


@pytest.mark.slow
def test_a_finished_job_does_nothing_when_restarted(
    fake: FakeSlurm, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    array = make_array("a", 3, "note")
    SlurmCluster().submit(folder, [array])
    monkeypatch.setenv("SLURM_JOB_ID", "5")
    for _ in range(2):
        assert subprocess.run([sys.executable, "-c", JOB, array.call, str(folder)], timeout=600).returncode == 0
    assert rows(folder, "a", 2) == ["done"]
    assert [s.attempts for s in SlurmCluster().read_statuses(folder, [array])] == [0, 0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(("preempted", "exit_code"), [("None", 1), ("2026-01-01T00:00:00", 75)])
def test_rank_zero_requeues_after_a_failure_only_if_the_job_is_being_preempted(
    preempted: str, exit_code: int, fake: FakeSlurm, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    array = make_array("a", 3, "loses_a_rank", nodes=2)
    SlurmCluster().submit(folder, [array])
    fake.set_output("scontrol", f"JobId=5 JobState=RUNNING PreemptTime={preempted}\n")
    monkeypatch.setenv("SLURM_JOB_ID", "5")
    monkeypatch.setenv("SLURM_PROCID", "0")
    assert subprocess.run([sys.executable, "-c", JOB, array.call, str(folder)], timeout=600).returncode == exit_code
    assert ("requeue 5" in fake.calls("scontrol")) == (exit_code == 75)
    # A node failure looks the same to rank 0, and SLURM then requeues the job.
    fake.set_output("squeue", f"1_2|PENDING|None|{read_manifest(folder)[0].name}\n")
    assert SlurmCluster().read_statuses(folder, [array])[2].state == "stopped"


def test_requeueing_an_already_pending_job_succeeds(fake: FakeSlurm) -> None:
    fake.fails("scontrol", "slurm_load_jobs error", "Job is pending execution for job 5")
    assert requeue("5") == ""


@pytest.mark.parametrize("slurm_state", ["COMPLETING", "CANCELLED", "PENDING", "EXPEDITING"])
def test_a_terminating_job_is_not_requeued(slurm_state: str, fake: FakeSlurm) -> None:
    tasks = [("4", 0, "RUNNING"), ("6", 12, "RUNNING"), ("5", 1, slurm_state)]
    fake.set_output("scontrol", "".join(f"JobId={n} ArrayJobId=5 ArrayTaskId={t} JobState={s}\n" for n, t, s in tasks))
    assert requeue("5_1") == "" and "requeue 5_1" not in fake.calls("scontrol")


def test_a_job_at_its_time_limit_is_requeued(fake: FakeSlurm) -> None:
    fake.set_output("scontrol", "JobId=5 JobName=x JobState=COMPLETING Reason=TimeLimit Dependency=(null)\n")
    assert requeue("5") == "" and fake.calls("scontrol")[-1] == "requeue 5"


@pytest.mark.parametrize(("ended", "calls"), [("10:00:00", 1), ("10:00:01", 1), ("10:00:09", 0)])
def test_a_preempted_job_is_requeued_unless_cancelled_in_the_grace_period(
    ended: str, calls: int, fake: FakeSlurm
) -> None:
    day = "2026-12-23T"
    times = f"EndTime={day}{ended} Deadline=N/A PreemptEligibleTime={day}09:00:00 PreemptTime={day}10:00:00"
    fake.set_output("scontrol", f"JobId=5 JobName=x JobState=COMPLETING Reason=None {times} SuspendTime=None\n")
    assert requeue("5") == "" and fake.calls("scontrol").count("requeue 5") == calls


@pytest.mark.slow
def test_a_failed_requeue_is_reported_with_a_hint(fake: FakeSlurm) -> None:
    fake.fails("scontrol", *["Requested operation is presently disabled"] * 20)
    message = requeue("5")
    assert "presently disabled" in message and "resume" in message


def test_a_job_without_scontrol_and_batch_script_explains_why_it_is_not_requeued(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(folder))
    assert "use_srun=true" in requeue("5")


# --- messages ----------- ---------------------------------------------------------------------------------------------


def test_a_job_that_failed_during_startup_points_to_the_slurm_log(fake: FakeSlurm, folder: Path) -> None:
    arrays = [make_array("a", 2, "note")]
    SlurmCluster().submit(folder, arrays)
    fake.set_output("squeue", row(folder, "1_0", "FAILED") + row(folder, "1_1", "FAILED"))
    slurm_log = folder / "jobs" / "1_1_0_log.err"
    slurm_log.write_text("python: command not found")
    first, second = SlurmCluster().read_statuses(folder, arrays)
    assert "; see" not in first.reason and second.reason.endswith(f"; see {slurm_log}")


@pytest.mark.slow
def test_queued_jobs_keep_their_settings_and_a_detached_command_reports_final_states(
    fake: FakeSlurm, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def again(partition: str) -> tuple[list[str], str]:
        arrays = [make_array("a", 2, "note", partition=partition, detach=True)]
        statuses = submit_and_wait(folder, arrays, launcher="slurm")
        return [status.state for status in statuses], capsys.readouterr().out

    assert "2 of 2 jobs submitted" in again("low")[1]
    fake.set_output("squeue", row(folder, "1_0", "PENDING") + row(folder, "1_1", "PENDING"))
    assert "partition=" not in again("low")[1]
    output = again("main")[1]
    assert "partition=low" in output and "llama-c4 cancel" in output
    for index in range(2):
        record(folder, "a", index, "succeeded")
    statuses, output = again("main")
    assert statuses == ["succeeded"] * 2 and "partition=" not in output


# --- a failing disk ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["stat", "open"])
def test_unreadable_manifest_does_not_submit_the_jobs_again(fake, folder, monkeypatch, operation):
    arrays = [make_array("a", 2, "note")]
    SlurmCluster().submit(folder, arrays)
    fail_once(monkeypatch, operation, "manifest.jsonl")
    with pytest.raises(OSError, match=r"manifest\.jsonl"):
        SlurmCluster().submit(folder, arrays)
    assert len(fake.scripts()) == 1


@pytest.mark.slow
def test_queued_jobs_keep_their_arguments_in_a_crash(fake, folder, monkeypatch):
    disk = CrashModel(folder, monkeypatch)
    SlurmCluster().submit(folder, [make_array("a", 2, "note")])
    files = list(folder.rglob("*_submitted.pkl"))
    image = disk.take_image()
    assert len(files) == 2
    assert [image[str(file)] for file in files] == [file.read_bytes() for file in files]
