"""What a small real cluster does not do on demand: arrays too large, commands that fail, accounts that come late."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from llama_c4.config.errors import ConfigError, TrainingError
from llama_c4.launch.manifest import new_submission, note_submitting, read_manifest
from llama_c4.launch.monitor import follow
from llama_c4.launch.paths import SlotPlace, SlotRecord, make_folders, write_record
from llama_c4.launch.slurm import scheduler
from llama_c4.launch.slurm.cluster import SlurmCluster, chunks
from llama_c4.launch.slurm.requeue import requeue
from llama_c4.launch.stages import SlotState, Stage
from tests.launch.slots import rows
from tests.launch.slurm.fake_slurm import FakeSlurm
from tests.launch.stages import stage_of, states


@pytest.fixture
def fake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSlurm:
    """Commands of a SLURM that is not there."""
    (tmp_path / "bin").mkdir()
    slurm = FakeSlurm(tmp_path / "bin")
    slurm.install()
    slurm.says("scontrol", "MaxArraySize            = 4\n")
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(scheduler, "PAUSE_SECONDS", 0)
    return slurm


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "folder").mkdir()
    return tmp_path / "folder"


def record(folder: Path, stage: str, slot: int, state: SlotState) -> None:
    """Let a slot have said so in the submission that it belongs to."""
    name = next(s.name for s in reversed(read_manifest(folder)) if slot in s.slots and s.stage == stage)
    write_record(SlotPlace(folder, stage, slot), SlotRecord(state=state, submission=name, starts=1, job="1"))


def row(folder: Path, job: str, state: str, reason: str = "None", *, number: int = 0) -> str:
    return f"{job}|{state}|{reason}|{read_manifest(folder)[number].name}\n"


# --- arrays -----------------------------------------------------------------------------------------------------------


def test_a_stage_larger_than_an_array_is_dealt_out_and_keeps_its_cap(fake: FakeSlurm, folder: Path) -> None:
    SlurmCluster().submit(folder, [stage_of("a", 10, "note", parallel=2)])
    found = [(s["array"], s.get("dependency")) for s in fake.scripts()]
    assert found == [("0-3%1", None), ("0-3%1", None), ("0-1%1", "afterany:1")]
    assert [s.slots for s in read_manifest(folder)] == [(0, 1, 2, 3), (4, 5, 6, 7), (8, 9)]
    assert all("hold" in s and "requeue" in s and s["kill-on-invalid-dep"] == "yes" for s in fake.scripts())
    assert [call for call in fake.calls("scontrol") if "release" in call] == ["release 1", "release 2", "release 3"]


def test_nothing_is_asked_for_that_was_not_typed(fake: FakeSlurm, folder: Path) -> None:
    SlurmCluster().submit(folder, [stage_of("a", 2, "note")])
    asked = {"account", "partition", "qos", "constraint", "gpus-per-node", "cpus-per-task", "mem", "time", "wckey"}
    assert not asked & set(fake.scripts()[0])
    wanted = {"account": "lab", "qos": "high", "constraint": "a100", "mem": "16G", "time": "1-00:00:00", "gpus": 2}
    SlurmCluster().submit(folder, [stage_of("b", 2, "note", signal_seconds=300, **wanted)])
    options = fake.scripts()[1]
    assert options["signal"] == "USR2@300" and options["gpus-per-node"] == "2" and options["time"] == "1-00:00:00"
    assert (options["account"], options["qos"], options["constraint"], options["mem"]) == ("lab", "high", "a100", "16G")


@pytest.mark.parametrize("num_slots", [1, 3, 4, 5, 17, 40])
@pytest.mark.parametrize("parallel", [None, 1, 2, 3, 7, 100])
def test_chunks_hold_every_slot_once_and_never_more_than_the_cap_at_a_time(
    num_slots: int, parallel: int | None
) -> None:
    parts = list(chunks(range(num_slots), 4, parallel))
    assert [slot for slots, _, _ in parts for slot in slots] == list(range(num_slots))
    assert all(len(slots) <= 4 for slots, _, _ in parts)
    first = [share for _, share, behind in parts if behind is None and share is not None]
    assert parallel is None or sum(first) == parallel
    for number, (_, share, behind) in enumerate(parts):  # what waits takes no more than what it waits for
        assert behind is None or (behind < number and share == parts[behind][1])


def test_the_smaller_limit_of_an_array_counts(fake: FakeSlurm, folder: Path) -> None:
    parameters = "SchedulerParameters = bf_interval=2,max_array_tasks=3,defer\n"
    fake.says("scontrol", f"MaxArraySize            = 1001\n{parameters}")
    SlurmCluster().submit(folder, [stage_of("a", 7, "note")])
    assert [s.get("array") for s in fake.scripts()] == ["0-2%3", "0-2%3", None]


def test_a_controller_that_does_not_tell_its_array_size_has_the_usual_one(fake: FakeSlurm, folder: Path) -> None:
    fake.fails("scontrol", "Unable to contact slurm controller")
    SlurmCluster().submit(folder, [stage_of("a", 10, "note")])
    assert [s["array"] for s in fake.scripts()] == ["0-9%10"]


def test_stages_wait_for_the_jobs_of_the_stages_before_them(fake: FakeSlurm, folder: Path) -> None:
    stages = [
        stage_of("a", 3, "note"),
        stage_of("b", 1, "note", after=("a",)),
        stage_of("c", 2, "note", after=("a", "b"), condition="succeeded"),
    ]

    def submit(upto: int) -> None:
        SlurmCluster().submit(folder, stages[:upto])
        known = read_manifest(folder)
        jobs = [(s.job_of(slot), s.name) for s in known for slot in s.slots]
        fake.says("squeue", "".join(f"{job}|PENDING|Dependency|{name}\n" for job, name in jobs))

    for upto in (1, 2, 3):
        submit(upto)
    assert [s.get("dependency") for s in fake.scripts()] == [None, "afterany:1", "afterok:1:2"]
    assert states(SlurmCluster(), folder, stages) == {"a": ["pending"] * 3, "b": ["pending"], "c": ["pending"] * 2}


def test_only_tasks_that_count_are_waited_for_where_a_part_of_an_array_was_submitted_again(
    fake: FakeSlurm, folder: Path
) -> None:
    a, b = stage_of("a", 3, "note"), stage_of("b", 1, "note", after=("a",), condition="succeeded")
    SlurmCluster().submit(folder, [a])
    record(folder, "a", 0, "succeeded")
    record(folder, "a", 1, "failed")
    fake.says("squeue", row(folder, "1_2", "RUNNING"))
    SlurmCluster().submit(folder, [a])
    fake.says("squeue", row(folder, "1_2", "RUNNING") + row(folder, "2", "PENDING", number=1))
    SlurmCluster().submit(folder, [a, b])
    assert [s.get("array") for s in fake.scripts()] == ["0-2%3", None, None]
    assert fake.scripts()[2]["dependency"] == "afterok:1_2:2"


# --- commands that fail -----------------------------------------------------------------------------------------------


def test_nothing_is_submitted_while_the_queue_does_not_answer(fake: FakeSlurm, folder: Path) -> None:
    stages = [stage_of("a", 2, "note")]
    make_folders(folder, "a")
    note_submitting(folder, new_submission(folder, stages[0], [0, 1], cluster="slurm", code=""))  # it may be there
    fake.fails("squeue", "Socket timed out")
    with pytest.raises(TrainingError, match="squeue --noheader failed: Socket timed out"):
        SlurmCluster().submit(folder, stages)
    assert fake.scripts() == []
    SlurmCluster().submit(folder, stages)
    SlurmCluster().submit(folder, stages[:0])
    assert len(fake.scripts()) == 1 and [s.step for s in read_manifest(folder)] == ["abandoned", "submitted"]


def test_a_refusal_is_told_in_sbatchs_words_and_the_same_command_submits(fake: FakeSlurm, folder: Path) -> None:
    fake.fails("sbatch", "sbatch: error: invalid partition specified: nope")
    with pytest.raises(TrainingError, match="invalid partition specified: nope"):
        SlurmCluster().submit(folder, [stage_of("a", 2, "note")])
    assert [s.step for s in read_manifest(folder)] == ["abandoned"]
    SlurmCluster().submit(folder, [stage_of("a", 2, "note")])
    assert [s.step for s in read_manifest(folder)] == ["abandoned", "submitted"]


def test_an_array_that_could_not_be_released_is_cancelled_and_submitted_anew(fake: FakeSlurm, folder: Path) -> None:
    stages = [stage_of("a", 2, "note", max_array_size=10)]
    fake.fails("scontrol", *["Unable to contact slurm controller"] * scheduler.ATTEMPTS)
    with pytest.raises(TrainingError, match="scontrol release failed"):
        SlurmCluster().submit(folder, stages)
    held = "".join(row(folder, f"1_{task}", "PENDING", "JobHeldUser") for task in range(2))
    fake.says("squeue", held)
    SlurmCluster().submit(folder, stages)
    assert fake.calls("scancel") == ["1"] and len(fake.scripts()) == 2
    assert [(s.step, s.job) for s in read_manifest(folder)] == [("abandoned", None), ("submitted", "2")]


def test_where_an_array_is_refused_the_missing_jobs_are_named_and_submitted_by_the_same_command(
    fake: FakeSlurm, folder: Path
) -> None:
    stages = [stage_of("a", 10, "note"), stage_of("b", 1, "note", after=("a",))]
    fake.fails("sbatch", "", "Job violates accounting/QOS policy")
    with pytest.raises(TrainingError) as caught:
        SlurmCluster().submit(folder, stages)
    assert "Job violates accounting/QOS policy" in str(caught.value)
    assert "not submitted: a 4-9, b 0. The others go on (llama-c4 jobs " in str(caught.value)
    fake.says("squeue", "".join(row(folder, f"1_{task}", "PENDING", "Resources") for task in range(4)))
    SlurmCluster().submit(folder, stages)
    assert [(s.stage, s.slots) for s in read_manifest(folder) if s.step == "submitted"] == [
        ("a", (0, 1, 2, 3)),
        ("a", (4, 5, 6, 7)),
        ("a", (8, 9)),
        ("b", (0,)),
    ]


def test_a_submission_whose_second_line_is_missing_is_taken_over(fake: FakeSlurm, folder: Path) -> None:
    stages = [stage_of("a", 2, "note")]
    make_folders(folder, "a")
    note_submitting(folder, new_submission(folder, stages[0], [0, 1], cluster="slurm", code=""))
    fake.says("squeue", row(folder, "77_0", "RUNNING") + row(folder, "77_1", "PENDING", "Resources"))
    SlurmCluster().submit(folder, stages)
    assert fake.scripts() == [] and [(s.step, s.job) for s in read_manifest(folder)] == [("submitted", "77")]
    assert states(SlurmCluster(), folder, stages) == {"a": ["running", "pending"]}


def test_a_machine_without_slurm_is_refused_before_anything_is_written(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(folder))
    with pytest.raises(ConfigError, match=r"sbatch, srun, squeue, scontrol: no such commands here"):
        SlurmCluster().submit(folder, [stage_of("a", 2, "note")])
    assert list(folder.iterdir()) == []


# --- the user's environment -------------------------------------------------------------------------------------------


@pytest.fixture
def outside(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """The environment of somebody who has set nothing."""
    for name in [name for name in os.environ if name.startswith(("SLURM_", "SBATCH_"))]:
        monkeypatch.delenv(name)
    return monkeypatch


def test_filters_of_the_user_hide_no_job(fake: FakeSlurm, folder: Path, outside: pytest.MonkeyPatch) -> None:
    stages = [stage_of("a", 1, "note")]
    for name in ("SQUEUE_PARTITION", "SQUEUE_FEDERATION", "SACCT_LOCAL", "SCANCEL_STATE", "SCONTROL_LOCAL"):
        outside.setenv(name, "1")
    SlurmCluster().submit(folder, stages)
    SlurmCluster().statuses(folder, stages)
    fake.says("squeue", row(folder, "1", "REVOKED") + row(folder, "1", "RUNNING") + row(folder, "1", "REVOKED"))
    SlurmCluster().cancel(folder, stages)
    found = [fake.variables(name) for name in ("squeue", "sacct", "scancel", "scontrol")]
    assert found == [{"SQUEUE_FEDERATION": "1"}] * 4 and fake.calls("scancel") == ["1"]
    assert "--all" in fake.calls("squeue")[0]


DEFAULTS = {"SBATCH_ACCOUNT": "lab", "SBATCH_PARTITION": "gpu", "SBATCH_GRES": "scratch:1", "SLURM_CONF": "/here"}
OF_OTHERS = {"SBATCH_WAIT": "1", "SBATCH_ARRAY_INX": "0-9", "SBATCH_EXPORT": "NONE", "SLURM_NTASKS": "4"}


@pytest.mark.parametrize(
    ("more", "resources", "expected"),
    [
        ({}, {}, DEFAULTS),
        ({}, {"partition": "cpu", "gpus": 0}, {k: v for k, v in DEFAULTS.items() if k != "SBATCH_PARTITION"}),
        ({"SBATCH_GRES": "gpu:2"}, {"gpus": 1}, {k: v for k, v in DEFAULTS.items() if k != "SBATCH_GRES"}),
        ({"SLURM_JOB_ID": "5", "SBATCH_MEM_BIND_TYPE": "none"}, {}, DEFAULTS),
        ({"SLURM_JOB_ID": "5", "SLURM_CLUSTERS": "b"}, {}, {**DEFAULTS, "SBATCH_CLUSTERS": "b"}),
    ],
)
def test_the_check_and_the_submission_have_the_defaults_of_the_user_for_what_is_not_typed(
    more: dict[str, str],
    resources: dict[str, Any],
    expected: dict[str, str],
    fake: FakeSlurm,
    folder: Path,
    outside: pytest.MonkeyPatch,
) -> None:
    for name, value in {**DEFAULTS, **OF_OTHERS, **more}.items():
        outside.setenv(name, value)
    before, stages = dict(os.environ), [stage_of("a", 2, "note", **resources)]
    assert SlurmCluster().refusals(stages) == []
    SlurmCluster().submit(folder, stages)
    assert fake.variables("test-only") == fake.variables("sbatch") == expected and dict(os.environ) == before


def test_jobs_stay_in_the_hands_of_the_cluster_that_they_were_submitted_to(
    fake: FakeSlurm, folder: Path, outside: pytest.MonkeyPatch
) -> None:
    stages = [stage_of("a", 2, "note"), stage_of("b", 1, "note", after=("a",))]
    outside.setenv("SLURM_CLUSTERS", "far,near")
    SlurmCluster().submit(folder, stages[:1])
    assert fake.variables("sbatch")["SBATCH_CLUSTERS"] == "far"
    outside.setenv("SLURM_CLUSTERS", "near")
    fake.says("squeue", row(folder, "1_0", "RUNNING") + row(folder, "1_1", "RUNNING"))
    SlurmCluster().submit(folder, stages)  # what waits for a job is where that is
    assert fake.variables("sbatch")["SBATCH_CLUSTERS"] == "far" and len(fake.scripts()) == 2
    SlurmCluster().cancel(folder, stages[:1])
    fake.says("squeue", "")
    SlurmCluster().statuses(folder, stages)
    calls = [call for name in ("squeue", "sacct", "scancel", "scontrol") for call in fake.calls(name)]
    assert [call for call in calls if not call.startswith("--clusters=far ")] == []
    assert "--clusters=far release 1" in calls and "--clusters=far 1" in calls


# --- how a slot stands ------------------------------------------------------------------------------------------------


@pytest.fixture
def one(fake: FakeSlurm, folder: Path) -> list[Stage]:
    """A stage of one job, submitted."""
    stages = [stage_of("a", 1, "note")]
    SlurmCluster().submit(folder, stages)
    return stages


def state(folder: Path, stages: list[Stage]) -> str:
    return SlurmCluster().statuses(folder, stages)[0].state


@pytest.mark.parametrize(
    ("own", "queued", "accounted", "expected"),
    [
        (None, None, None, "unknown"),
        (None, None, "FAILED", "failed"),
        (None, None, "CANCELLED by 0", "cancelled"),
        (None, None, "OUT_OF_MEMORY", "failed"),
        (None, None, "COMPLETED", "succeeded"),
        (None, "RUNNING", "PENDING", "running"),  # the queue knows better
        (None, "PENDING", "FAILED", "pending"),
        (None, None, "RUNNING", "unknown"),  # the accounts are late
        ("running", None, None, "unknown"),
        ("running", None, "NODE_FAIL", "failed"),
        ("running", "FAILED", None, "failed"),
        ("running", "PENDING", None, "stopped"),
        ("stopped", "PENDING", None, "stopped"),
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
def test_the_slots_word_then_the_queue_then_the_accounts(
    fake: FakeSlurm,
    folder: Path,
    one: list[Stage],
    own: SlotState | None,
    queued: str | None,
    accounted: str | None,
    expected: str,
) -> None:
    if own is not None:
        record(folder, "a", 0, own)
    fake.says("squeue", "" if queued is None else row(folder, "1", queued))
    fake.says("sacct", "" if accounted is None else f"1|{accounted}\n1.batch|FAILED\n1.0|CANCELLED\n")
    assert state(folder, one) == expected


def test_a_queue_that_does_not_answer_makes_nothing_a_failure(fake: FakeSlurm, folder: Path, one: list[Stage]) -> None:
    record(folder, "a", 0, "running")
    fake.fails("squeue", "Unable to contact slurm controller")
    fake.says("sacct", "1|PREEMPTED\n")  # the end of one start; the next one may be in the queue
    (status,) = SlurmCluster().statuses(folder, one)
    assert (status.state, status.reason) == ("unknown", "squeue does not answer")


def test_a_preempted_job_is_waited_for_until_it_has_ended(
    fake: FakeSlurm, folder: Path, one: list[Stage], monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []
    course = iter(["COMPLETING", "PENDING", "RUNNING", "COMPLETED"])

    def look_again(_: float) -> None:
        fake.says("squeue", row(folder, "1", next(course)))

    record(folder, "a", 0, "stopped")
    fake.says("squeue", row(folder, "1", "RUNNING"))
    monkeypatch.setattr(
        "llama_c4.launch.slurm.cluster.time", SimpleNamespace(sleep=look_again, monotonic=time.monotonic)
    )
    SlurmCluster().wait(folder, one, tell=told.append)
    assert told == ["1 running", "1 stopped", "1 running", "1 succeeded"]


def test_what_leaves_the_queue_without_a_word_is_given_up_after_a_while(folder: Path, one: list[Stage]) -> None:
    SlurmCluster(patience_seconds=0.6).wait(folder, one)
    assert state(folder, one) == "unknown"


def test_a_preempted_job_that_does_not_come_back_is_told_and_submitted_again(
    fake: FakeSlurm, folder: Path, one: list[Stage]
) -> None:
    record(folder, "a", 0, "running")
    fake.says("squeue", row(folder, "1", "PREEMPTED"))
    SlurmCluster().wait(folder, one)
    (status,) = SlurmCluster().statuses(folder, one)
    assert status.state == "cancelled" and status.reason.startswith("preempted, and SLURM starts it no more")
    SlurmCluster().submit(folder, one)
    assert len(fake.scripts()) == 2


def test_what_somebody_cancelled_is_known_to_be_without_accounts(
    fake: FakeSlurm, folder: Path, one: list[Stage]
) -> None:
    fake.says("squeue", row(folder, "1", "PENDING", "Resources"))
    SlurmCluster().cancel(folder, one)
    fake.says("squeue", "")
    assert fake.calls("scancel") == ["1"] and state(folder, one) == "cancelled"


# --- a job that puts itself back --------------------------------------------------------------------------------------


def test_requeueing_is_tried_again_where_the_controller_is_busy(fake: FakeSlurm) -> None:
    fake.says("scontrol", "JobId=5 JobName=x JobState=RUNNING Reason=None\n")
    fake.fails("scontrol", "Socket timed out", "Socket timed out", "Socket timed out")
    assert requeue("5", pause_seconds=0) == "" and fake.calls("scontrol")[-1] == "requeue 5"


JOB = "import sys; from llama_c4.launch.entry import slurm_job; slurm_job(sys.argv[1], sys.argv[2], 'a', 2)"


def test_the_task_that_has_the_number_of_its_array_puts_itself_back_and_no_other(
    fake: FakeSlurm, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = stage_of("a", 3, "is_stopped")
    SlurmCluster().submit(folder, [stage])
    tasks = [("7", 0, "CANCELLED"), ("8", 1, "RUNNING"), ("1", 2, "RUNNING")]
    fake.says("scontrol", "".join(f"JobId={n} ArrayJobId=1 ArrayTaskId={t} JobState={s}\n" for n, t, s in tasks))
    for name, value in {"JOB_ID": "1", "ARRAY_JOB_ID": "1", "ARRAY_TASK_ID": "2"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    assert subprocess.run([sys.executable, "-c", JOB, stage.call, str(folder)], timeout=600).returncode == 75
    assert fake.calls("scontrol")[-2:] == ["--oneliner show job 1_2", "requeue 1_2"]


def test_a_job_that_ended_well_does_nothing_when_it_is_started_again(
    fake: FakeSlurm, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = stage_of("a", 3, "note")
    SlurmCluster().submit(folder, [stage])
    monkeypatch.setenv("SLURM_JOB_ID", "5")
    for _ in range(2):
        assert subprocess.run([sys.executable, "-c", JOB, stage.call, str(folder)], timeout=600).returncode == 0
    assert rows(folder, "a", 2) == ["done"]
    assert [s.starts for s in SlurmCluster().statuses(folder, [stage])] == [0, 0, 1]


def test_a_job_that_is_in_the_queue_already_is_a_success(fake: FakeSlurm) -> None:
    fake.fails("scontrol", "slurm_load_jobs error", "Job is pending execution for job 5")
    assert requeue("5", pause_seconds=0) == ""


@pytest.mark.parametrize("word", ["COMPLETING", "CANCELLED", "PENDING"])
def test_a_job_that_is_being_ended_is_left_alone(word: str, fake: FakeSlurm) -> None:
    tasks = [("4", 0, "RUNNING"), ("6", 12, "RUNNING"), ("5", 1, word)]
    fake.says("scontrol", "".join(f"JobId={n} ArrayJobId=5 ArrayTaskId={t} JobState={s}\n" for n, t, s in tasks))
    assert requeue("5_1", pause_seconds=0) == "" and "requeue 5_1" not in fake.calls("scontrol")


def test_a_job_that_its_time_limit_ends_is_put_back(fake: FakeSlurm) -> None:
    fake.says("scontrol", "JobId=5 JobName=x JobState=COMPLETING Reason=TimeLimit Dependency=(null)\n")
    assert requeue("5", pause_seconds=0) == "" and fake.calls("scontrol")[-1] == "requeue 5"


@pytest.mark.parametrize(("ended", "calls"), [("10:00:00", 1), ("10:00:01", 1), ("10:00:09", 0)])
def test_a_job_that_a_preemption_ends_is_put_back_and_not_one_cancelled_in_its_grace(
    ended: str, calls: int, fake: FakeSlurm
) -> None:
    day = "2026-12-23T"
    times = f"EndTime={day}{ended} Deadline=N/A PreemptEligibleTime={day}09:00:00 PreemptTime={day}10:00:00"
    fake.says("scontrol", f"JobId=5 JobName=x JobState=COMPLETING Reason=None {times} SuspendTime=None\n")
    assert requeue("5", pause_seconds=0) == "" and fake.calls("scontrol").count("requeue 5") == calls


def test_a_controller_that_refuses_is_told_with_the_way_on(fake: FakeSlurm) -> None:
    fake.fails("scontrol", *["Requested operation is presently disabled"] * 20)
    assert "presently disabled; the same command goes on" in requeue("5", pause_seconds=0)


# --- what a command tells ---------------------------------------------------------------------------------------------


def test_a_job_that_failed_before_our_program_began_names_what_slurm_kept_of_it(fake: FakeSlurm, folder: Path) -> None:
    stages = [stage_of("a", 2, "note")]
    SlurmCluster().submit(folder, stages)
    fake.says("squeue", row(folder, "1_0", "FAILED") + row(folder, "1_1", "FAILED"))
    console = folder / "jobs" / "1_1_0_log.err"
    console.write_text("python: command not found")
    first, second = SlurmCluster().statuses(folder, stages)
    assert "; see" not in first.reason and second.reason.endswith(f"; see {console}")


def test_jobs_that_wait_keep_their_settings_and_a_command_that_leaves_them_tells_once_all_have_ended(
    fake: FakeSlurm, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def again(partition: str) -> tuple[list[str], str]:
        stages = [stage_of("a", 2, "note", partition=partition, detach=True)]
        found = follow(folder, stages, on="slurm", cluster=SlurmCluster())
        return [status.state for status in found], capsys.readouterr().out

    assert "2 of 2 jobs submitted" in again("low")[1]
    fake.says("squeue", row(folder, "1_0", "PENDING") + row(folder, "1_1", "PENDING"))
    assert "jobs that have not ended" not in again("low")[1]
    assert "jobs that have not ended keep partition=low; `llama-c4 jobs" in again("main")[1]
    for slot in range(2):
        record(folder, "a", slot, "succeeded")
    found, told = again("main")
    assert found == ["succeeded"] * 2 and "jobs that have not ended" not in told
