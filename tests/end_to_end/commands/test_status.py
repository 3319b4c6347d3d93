"""`status`, `cancel` and `resume` on runs, in-process sweeps, searches and job folders."""

import json
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from llama_c4.commands import status_progress
from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from llama_c4.launch.tasks import Task
from llama_c4.results.runs.run_summary import read_run
from llama_c4.runtime.folder_lock import FolderLock
from tests.end_to_end.runs import records
from tests.fake_runs import write_run
from tests.tiers import release_after_first_case

SWEEP = ["-m", "run.name=lr${optim.lr}", "optim.lr=0.001,0.002,0.004"]


def command(capsys, *arguments, code=0):
    assert main(list(map(str, arguments))) == code, capsys.readouterr()
    return "".join(capsys.readouterr())


def unnamed(micro):
    return [override for override in micro if not override.startswith("run.name=")]


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["basic", "debug"])
def test_a_sweep_is_watched_cancelled_and_resumed(launcher, micro, start, tmp_path, capsys, monkeypatch):
    runs = tmp_path / "runs"
    overrides = [*unnamed(micro), f"hydra/launcher={launcher}", "run.on_finished=restart"]
    sweep = start(*SWEEP, *overrides, cwd=tmp_path, pauses_at=runs / "lr0.002" / "metrics.jsonl")
    sweep.wait_until_paused()
    text = command(capsys, "status", runs)
    assert "1 done, 1 running, 1 queued; about " in text and f"{read_run(runs / 'lr0.001').final_loss:.4f}" in text
    assert "lr0.004" in text and not (runs / "lr0.004").exists()
    assert f"llama-c4 cancel {runs}" in command(capsys, "cancel", runs / "lr0.002", code=2)
    command(capsys, "resume", runs)
    assert not (runs / "lr0.004").exists()

    def cancel_instead_of_sleeping(seconds):
        patch.undo()
        assert main(["cancel", str(runs)]) == 0

    with monkeypatch.context() as patch:
        patch.setattr(status_progress.time, "sleep", cancel_instead_of_sleeping)
        text = command(capsys, "status", runs, "--watch")
    assert sweep.wait() == 75 and "\x1b" not in text
    assert text.startswith("1 done, 1 running, 1 queued") and "1 done, 1 interrupted, 1 not started" in text

    copy = shutil.copytree(runs, tmp_path / "copy")
    assert "llama-c4 train -m" in command(capsys, "resume", copy, code=2)
    assert not (copy / "lr0.004").exists() and not (runs / "lr0.004").exists()

    command(capsys, "resume", runs)
    assert command(capsys, "status", runs, "--watch").startswith("3 done; best so far")
    assert [len(read_run(run).lineage) for run in sorted(runs.glob("lr*"))] == [1, 2, 1]
    assert not list(runs.glob(".*"))
    command(capsys, "train", *micro, "optim.lr=0.002")
    assert records(runs / "micro") == records(runs / "lr0.002")


@pytest.mark.slow
@release_after_first_case
@pytest.mark.parametrize(
    "overrides",
    [
        ["hydra/launcher=packed", "optim.lr=0.001,0.002"],
        ["hydra/sweeper=optuna", "hydra.sweeper.n_trials=2", "hydra.sweeper.n_jobs=1", "optim.lr=interval(1e-3,1e-2)"],
    ],
    ids=["pack", "search"],
)
def test_packs_and_searches_resume_with_their_command(overrides, micro, start, tmp_path, capsys):
    if "optuna" in overrides[0]:
        pytest.importorskip("hydra_plugins.hydra_optuna_sweeper")
    runs = tmp_path / "runs"
    sweep = start("-m", *unnamed(micro), *overrides, cwd=tmp_path, pauses_at=runs / "*" / "metrics.jsonl")
    sweep.wait_until_paused()
    assert ("2 running" if "packed" in overrides[0] else "1 running, 1 queued") in command(capsys, "status", runs)
    command(capsys, "cancel", runs)
    assert sweep.wait() == 75
    command(capsys, "resume", runs)
    assert command(capsys, "status", runs).startswith("2 done;") and not list(runs.rglob(".sweep-*"))


@pytest.mark.slow
def test_a_sweep_whose_config_file_has_changed_resumes_with_its_settings(micro, start, tmp_path, capsys):
    runs, file = tmp_path / "runs", tmp_path / "conf" / "experiment" / "mine.yaml"
    file.parent.mkdir(parents=True)
    file.write_text("# @package _global_\noptim:\n  weight_decay: 0.2\n")
    overrides = [*SWEEP, *unnamed(micro), "--config-dir=conf", "experiment=mine"]
    sweep = start(*overrides, cwd=tmp_path, pauses_at=runs / "*" / "metrics.jsonl")
    sweep.wait_until_paused()
    command(capsys, "cancel", runs)
    file.write_text(file.read_text().replace("0.2", "0.3"))
    command(capsys, "resume", runs)
    assert [load_config(run).optim.weight_decay for run in runs.glob("lr*")] == [0.2] * 3


@pytest.mark.slow
def test_a_single_run_is_cancelled_and_resumed(micro, start, tmp_path, capsys):
    run = tmp_path / "runs" / "micro"
    process = start(*micro, pauses_at=run / "metrics.jsonl")
    process.wait_until_paused()
    text = command(capsys, "cancel", run)
    assert "1 interrupted" in text and process.wait() == 75
    assert "were cancelled" in text
    assert "nothing is running" in command(capsys, "cancel", run)
    command(capsys, "resume", run.parent)
    assert read_run(run).state == "finished" and "nothing to resume" in command(capsys, "resume", run)


@pytest.mark.slow
def test_a_job_folder_trains_its_deleted_run_again_only_for_its_owner(micro, tmp_path, capsys, monkeypatch):
    runs = tmp_path / "runs"
    command(capsys, "train", *SWEEP, *unnamed(micro), "hydra/launcher=debug")
    (folder,) = (runs / "sweeps").iterdir()
    shutil.rmtree(runs / "lr0.002")
    assert "2 done, 1 not started" in command(capsys, "status", folder)
    with monkeypatch.context() as patch:
        patch.setattr(os, "getuid", lambda: folder.stat().st_uid + 1)
        assert "another user" in command(capsys, "resume", runs, code=2) and not (runs / "lr0.002").exists()
    command(capsys, "resume", folder)
    assert [len(read_run(run).lineage) for run in sorted(runs.glob("lr*"))] == [1, 1, 1]


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("case", ["stale", "reused pid", "other host"])
def test_cancel_signals_no_process_that_does_not_hold_the_lock(case, tmp_path, capsys):
    run = write_run(tmp_path, "run", updates=50, state="training")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as bystander, FolderLock(run) as lock:
        host = "elsewhere" if case == "other host" else socket.gethostname()
        (run / ".lock").write_text(json.dumps({"pid": bystander.pid, "host": host}))
        if case == "stale":
            lock.release()
        text = command(capsys, "cancel", run, code=0 if case == "stale" else 2)
        assert case == "stale" or f"process {bystander.pid} on {host}" in text
    assert bystander.returncode == 0


@pytest.mark.parametrize("state", ["failed", "training"])
def test_status_names_the_node_of_a_failed_or_killed_run(state, tmp_path, capsys):
    run = write_run(tmp_path, "run", updates=5, state=state)
    assert f"[on {socket.gethostname()}]" in command(capsys, "status", run)


@pytest.mark.slow
def test_ended_runs_are_not_resumed_and_only_finished_runs_are_ranked(tmp_path, capsys):
    write_run(tmp_path, "finished", loss=lambda update: 4.0)
    result = write_run(tmp_path, "early", lr=0.1, loss=lambda update: 3.0) / "result.json"
    result.write_text(json.dumps(json.loads(result.read_text()) | {"status": "stopped_early"}))
    write_run(tmp_path, "diverged", lr=0.2, updates=50, state="diverged")
    loss = read_run(tmp_path / "finished").final_loss
    assert f"1 done, 1 stopped early, 1 diverged; best so far: {loss:.4f}" in command(capsys, "status", tmp_path)
    assert "nothing to resume" in command(capsys, "resume", tmp_path)
    assert f"run folder {result.parent}" in command(capsys, "cancel", result, code=2)


def test_a_silent_run_on_another_host_does_not_keep_the_watch_open(tmp_path, capsys):
    run = write_run(tmp_path, "run", updates=50, state="training", host="elsewhere")
    assert "1 running" in command(capsys, "status", run)
    for file in run.iterdir():
        os.utime(file, (0, 0))
    assert "1 unknown" in command(capsys, "status", run, "--watch")


@pytest.mark.parametrize("state", ["training", "failed"])
def test_a_run_whose_job_is_unknown_has_not_failed_or_stopped(state, tmp_path):
    write_run(tmp_path, "run")
    (tmp_path / "run" / "result.json").unlink()
    (tmp_path / "run" / "status.json").write_text(json.dumps({"state": state, "host": "another"}))
    task = Task("run", "unknown", tmp_path / "run")
    assert status_progress._correct_task(task, read_run(task.folder)).state == "unknown"


def test_ctrl_c_ends_only_the_watch(tmp_path, capsys, monkeypatch):
    def interrupt(seconds):
        raise KeyboardInterrupt

    with FolderLock(write_run(tmp_path, "run", updates=50, state="training")):
        monkeypatch.setattr(status_progress.time, "sleep", interrupt)
        assert "1 running" in command(capsys, "status", tmp_path, "--watch", code=130)


def test_time_left_scales_with_tokens_parameters_and_parallel_runs(tmp_path):
    run = read_run(write_run(tmp_path, "run"))
    size = (run.targets, 2 * run.num_parameters)
    tasks = [Task(str(index), state, Path(str(index)), size) for index, state in enumerate(["running", "queued"] * 2)]
    snapshot = status_progress.Progress(tmp_path, [], tasks, {run.path: run})
    assert snapshot.estimate_seconds_left() == pytest.approx(4 * 2 * run.seconds("elapsed_seconds") / 2)
    assert "; about " in snapshot.format_summary()
    unchosen = Task("next round", "queued", None, size)
    assert (
        "; up to about " in status_progress.Progress(tmp_path, [], [*tasks, unchosen], {run.path: run}).format_summary()
    )
