"""What the sink and an upload send about a run, and how long the sink waits, with a simulated subprocess and clock."""

import json
import math
import os
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from llama_c4.config.stored import to_yaml
from llama_c4.run.compose import compose_config
from llama_c4.runtime.stop_signals import StopRequest
from llama_c4.storage.metrics.wandb import sink, upload
from llama_c4.storage.metrics.wandb.description import build_start_item
from llama_c4.storage.metrics.wandb.pipe import build_log_item
from llama_c4.storage.metrics.wandb.process import open_log, read_missing_records
from llama_c4.storage.metrics.wandb.run_identity import WandbRun

ONLINE = WandbRun(id="a", mode="online")
TRIAL = replace(ONLINE, sweep_id="sweep")
NEVER = math.inf


class SimulatedPipe:
    """Imports wandb, starts the W&B run and finishes it at the given seconds."""

    def __init__(self):
        self.times = (0, 0, 0)
        self.link = "https://wandb.test/a"
        self.was_stopped = False
        self.stop_request = None
        self.now = 0
        self.items = []

    def start(self, arguments):
        self.wait(0)
        return self

    def put(self, item):
        self.items.append(item)

    def wait(self, seconds):
        imported, started, finished = self.times
        self.now = min(self.now + seconds, finished)
        self.import_time = imported if self.now >= imported else NEVER
        self.has_started = self.now >= started
        self.url = self.link if self.has_started else None
        self.result = {"done": True} if self.now >= finished else None
        return self.result is not None

    finish = wait

    def poll_error(self):
        return None

    def abandon(self):
        pass


@pytest.fixture
def pipe(monkeypatch):
    pipe = SimulatedPipe()
    monkeypatch.setattr(sink, "WandbPipe", pipe.start)
    monkeypatch.setattr(upload, "WandbPipe", pipe.start)
    monkeypatch.setattr(sink, "time", SimpleNamespace(monotonic=lambda: pipe.now))
    return pipe


def open_sink(folder, state, run=ONLINE, **options):
    (folder / "status.json").write_text(json.dumps({"state": state, "run_id": "a"}))
    return sink.WandbSink(folder, run, config={}, count_records=int, message=print, notice=print, **options)


@pytest.mark.parametrize(
    ("times", "state", "can_wait", "run", "seconds"),
    [
        pytest.param((2, 3, 4), "finished", True, ONLINE, 4, id="a fast server"),
        pytest.param((2, 3, 25), "diverged", True, ONLINE, 25, id="a slow server"),
        pytest.param((2, 3, NEVER), "finished", True, ONLINE, 60, id="an outage"),
        pytest.param((2, NEVER, NEVER), "finished", True, ONLINE, 32, id="no answer"),
        pytest.param((2, 17, 18), "finished", True, ONLINE, 18, id="a slow start"),
        pytest.param((NEVER, NEVER, NEVER), "finished", True, ONLINE, 60, id="no import"),
        pytest.param((40, 43, 50), "finished", True, ONLINE, 50, id="a slow import"),
        pytest.param((20, NEVER, NEVER), "finished", True, ONLINE, 50, id="a slow import and no answer"),
        pytest.param((2, 3, 25), "interrupted", True, ONLINE, 8, id="a stop"),
        pytest.param((2, 3, 25), "finished", False, ONLINE, 8, id="a late signal or a pack"),
        pytest.param((2, 20, 25), "finished", False, TRIAL, 25, id="a trial"),
    ],
)
def test_only_a_wait_that_may_succeed_is_extended(pipe, tmp_path, capsys, times, state, can_wait, run, seconds):
    pipe.times = times
    open_sink(tmp_path, state, run, can_wait=lambda: can_wait).close(0)
    shown = capsys.readouterr().out
    assert pipe.now == seconds
    assert ("waiting" in shown) == (seconds > 8)
    assert ("warning" in shown) == (seconds < times[-1])


@pytest.mark.parametrize(
    ("status", "run", "state", "exit_code", "is_preempted"),
    [
        ("finished", ONLINE, "finished", 0, False),
        ("diverged", ONLINE, "diverged", 1, False),
        ("failed", ONLINE, "failed", 1, False),
        ("training", ONLINE, "failed", 1, False),
        ("interrupted", ONLINE, "interrupted", 75, True),
        ("interrupted", TRIAL, "interrupted", 75, False),
    ],
)
def test_a_run_and_its_upload_end_alike(pipe, tmp_path, status, run, state, exit_code, is_preempted):
    open_sink(tmp_path, status, run).close(exit_code)
    (tmp_path / "config.yaml").write_text(to_yaml(compose_config([])))
    assert upload.upload_records(tmp_path, run, []) == pipe.link
    assert pipe.items == [{"exit_code": exit_code, "state": state, "is_preempted": is_preempted}] * 2


@pytest.mark.parametrize("times", [(2, NEVER, NEVER), (2, 3, NEVER)])
def test_runs_that_end_together_share_the_announced_limit(pipe, tmp_path, capsys, times):
    pipe.times = times
    sinks = [open_sink(tmp_path, "finished") for _ in range(3)]
    for wandb_sink in sinks:
        wandb_sink.send_end(0)
    for wandb_sink in sinks:
        wandb_sink.close(0)
    (limit,) = re.findall(r"up to (\d+) seconds", capsys.readouterr().out)
    assert pipe.now == sink.CLOSE_SECONDS + int(limit) and len(pipe.items) == 3


@pytest.mark.parametrize(("sweep_id", "exit_code"), [("", 130), ("sweep", 75)])
def test_the_stop_button_needs_no_update_and_stops_no_later_run(pipe, tmp_path, monkeypatch, sweep_id, exit_code):
    monkeypatch.setenv("WANDB_SWEEP_ID", sweep_id)
    with StopRequest() as outer:
        with StopRequest() as stop:
            open_sink(tmp_path, "training", stop=stop)
            assert not stop.requested
            pipe.stop_request = "new"
            assert stop.requested and stop.exit_code == exit_code
        assert outer.cancelled_by == sink.STOP_BUTTON and not outer.requested


def test_a_pack_warns_of_the_stop_button_and_keeps_logging(pipe, tmp_path, capsys):
    wandb_sink = open_sink(tmp_path, "training")
    pipe.stop_request = "new"
    wandb_sink.poll()
    wandb_sink.poll()
    wandb_sink.write({"kind": "train", "update": 1})
    assert capsys.readouterr().out.count("warning") == 1 and len(pipe.items) == 1


def test_a_resume_reads_the_step_after_its_first_record(tmp_path):
    path = tmp_path / "history"
    path.write_text("".join(json.dumps({"step": step}) + "\n" for step in (2, 4, 6, 8)))
    run = SimpleNamespace(offline=False, step=0)
    steps = []
    for record in read_missing_records(run, os.open(path, os.O_RDONLY), is_new=False):
        run.step = 7
        steps.append(record["step"])
    assert steps == [2, 8]


def test_the_link_is_shown_before_any_record_and_at_the_end(pipe, tmp_path, capsys):
    wandb_sink = open_sink(tmp_path, "finished")
    wandb_sink.poll()
    wandb_sink.poll()
    assert capsys.readouterr().out.count(pipe.link) == 1
    wandb_sink.close(0)
    assert capsys.readouterr().out.count(pipe.link) == 1


def test_an_offline_run_shows_its_upload_command(pipe, tmp_path, capsys):
    pipe.link = None
    folder = tmp_path / "my run"
    folder.mkdir()
    open_sink(folder, "finished", replace(ONLINE, mode="offline")).close(0)
    assert f"llama-c4 wandb sync --online '{folder}'" in capsys.readouterr().out


@pytest.mark.parametrize("kind", ["train", "validation"])
def test_rows_share_one_key_for_tokens(kind):
    assert build_log_item({"kind": kind, "update": 2, "targets": 256}, 1, Path())["values"]["tokens"] == 256
    assert "tokens" not in build_log_item({"kind": kind, "update": 2}, 1, Path())["values"]


@pytest.mark.parametrize("details", [False, True])
def test_the_log_the_commit_and_the_overrides_are_sent_only_on_request(tmp_path, details):
    (tmp_path / ".hydra").mkdir()
    (tmp_path / ".hydra/overrides.yaml").write_text("- optim.lr=1\n- +hydra.job.env_set.A=secret\n- launch.name=secret")
    log_file = tmp_path / "run.log"
    log_file.write_text("first attempt\n")
    slurm = {"SLURM_JOB_ID": "9", "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "0", "SLURM_JOB_NAME": "secret"}
    environment = {"git": {"commit": "c0ffee"}, "slurm": slurm, "parameters": 12}
    item = build_start_item(tmp_path, ONLINE, {"logging": {"wandb": {"details": details}}}, environment, is_new=False)

    assert item["config"]["environment"].items() >= {"slurm_job_id": "7_0", "parameters": 12}.items()
    assert [text in json.dumps(item) for text in ("optim.lr=1", "c0ffee", "secret")] == [details, details, False]
    log_file.write_text("first attempt\nsecond attempt\n")
    with open_log(**item["log"]) as log:
        assert log.read() == ("second attempt\n" if details else "")
