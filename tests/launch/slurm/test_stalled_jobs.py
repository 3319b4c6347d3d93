"""A job that makes no progress in three consecutive attempts fails with the reason, instead of requeueing forever."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from llama_c4.launch import entry
from llama_c4.launch.paths import JobPaths, JobRecord, read_record
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.runtime.outcome import JobOutcome
from llama_c4.runtime.progress_counter import count_progress
from llama_c4.runtime.stop_signals import StopRequest
from tests.launch.job_arrays import make_array
from tests.launch.slurm.fake_slurm import FakeSlurm

WARNED = "JobId=1 JobState=RUNNING Reason=None PreemptTime=None"
TIMED_OUT = "JobId=1 JobState=COMPLETING Reason=TimeLimit PreemptTime=None"
PREEMPTED = "JobId=1 JobState=RUNNING Reason=None PreemptTime=2026-01-01T00:00:00"
REQUEUED = "JobId=1 JobState=COMPLETING Reason=BeginTime PreemptTime=None"
NO_RESPONSE = ""

RunAttempt = Callable[..., JobRecord]


@pytest.fixture
def fake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSlurm:
    (tmp_path / "bin").mkdir()
    slurm = FakeSlurm(tmp_path / "bin")
    slurm.install()
    monkeypatch.setenv("PATH", f"{slurm.folder}{os.pathsep}{os.environ['PATH']}")
    return slurm


@pytest.fixture
def run_attempt(fake: FakeSlurm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunAttempt:
    """`run_attempt(details)` runs a job until it is stopped, with this line of scontrol, and returns its record."""
    array = make_array("a", 1, "is_stopped", time="5")
    SlurmCluster().submit(tmp_path, [array])
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    # The job must not take over the signals, output and threads of the test process.
    monkeypatch.setattr(entry, "_catch_stop_signals", StopRequest)
    monkeypatch.setattr(entry, "_redirect_output", lambda path: None)
    monkeypatch.setattr(entry, "limit_threads", lambda *args: None)

    def run(details: str, work: Callable[[], None] = lambda: None) -> JobRecord:
        fake.set_output("scontrol", details)
        monkeypatch.setattr(entry, "run_job_function", lambda *args: work() or JobOutcome.from_exit_code(75))
        with pytest.raises(SystemExit):
            entry.slurm_job(array.call, str(tmp_path), "a", 0)
        record = read_record(JobPaths(tmp_path, "a", 0))
        assert record is not None
        return record

    return run


@pytest.mark.slow
def test_the_third_stall_fails_the_job_and_preemptions_do_not_count(run_attempt: RunAttempt, fake: FakeSlurm) -> None:
    for details in (WARNED, PREEMPTED, TIMED_OUT, PREEMPTED, REQUEUED, NO_RESPONSE):
        assert run_attempt(details).state == "stopped"
    num_requeues = fake.calls("scontrol").count("requeue 1")
    record = run_attempt(WARNED)
    assert record.state == "failed" and "time=5" in record.reason and "timeout_min" in record.reason
    assert fake.calls("scontrol").count("requeue 1") == num_requeues


@pytest.mark.slow
def test_progress_resets_the_count(run_attempt: RunAttempt) -> None:
    states = [run_attempt(WARNED).state for _ in range(2)]
    states.append(run_attempt(WARNED, count_progress).state)
    states += [run_attempt(WARNED).state for _ in range(3)]
    assert states == ["stopped"] * 5 + ["failed"]


@pytest.mark.slow
def test_a_run_that_was_stopped_in_wandb_is_not_requeued(
    run_attempt: RunAttempt, fake: FakeSlurm, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop = StopRequest()
    monkeypatch.setattr(entry, "_catch_stop_signals", lambda: stop)
    record = run_attempt(WARNED, lambda: stop.cancel("W&B", 130))
    assert record.state == "cancelled" and "W&B" in record.reason
    assert "requeue 1" not in fake.calls("scontrol")
