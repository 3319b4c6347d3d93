"""A sweep as a user starts it: jobs of one process are the runs that they are alone, and a signal stops it."""

from __future__ import annotations

import json
import shlex
import shutil
import signal
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.config.compose import compose_config
from llama_c4.data.cache import TokenCache
from tests.end_to_end.conftest import Command, Start
from tests.end_to_end.runs import assert_same, final_parts, records


def named(overrides: list[str], name: str) -> list[str]:
    return [*(o for o in overrides if not o.startswith("run.name=")), f"run.name={name}"]


@pytest.mark.slow
def test_the_second_job_of_a_sweep_is_the_run_alone(micro: list[str], tmp_path: Path, train: Command) -> None:
    swept = train("-m", *named(micro, "sweep-${optim.lr}"), "optim.lr=1e-3,2e-3")
    alone = train(*named(micro, "alone"), "optim.lr=2e-3")
    assert (swept.returncode, alone.returncode) == (0, 0), swept.stderr + alone.stderr
    runs = tmp_path / "runs"
    assert records(runs / "sweep-0.002") == records(runs / "alone") != records(runs / "sweep-0.001")
    assert_same(final_parts(runs / "sweep-0.002"), final_parts(runs / "alone"))


@pytest.mark.slow
def test_a_sweep_goes_on_past_a_failed_job_and_skips_finished_ones(
    micro: list[str], tmp_path: Path, train: Command
) -> None:
    command = ["-m", *named(micro, "sweep-${optim.lr}"), "optim.lr=1e30,2e-3"]
    first, second = train(*command), train(*command)
    assert first.returncode == second.returncode == 1
    assert "1 of 2 jobs failed" in first.stderr and "job 0 (optim.lr=1e+30)" in first.stderr
    assert "finished already" in second.stdout and (tmp_path / "runs" / "sweep-0.002" / "result.json").is_file()


WILD = ["optim.grad_clip=null", "lr_schedule=constant", "lr_schedule.warmup_steps=0", "logging.progress=off"]


def test_what_there_is_one_of_is_told_in_the_singular(micro: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    length = ["training.total_tokens=128", "training.epoch_tokens=128", "lr_schedule.warmup_steps=0"]
    assert train_main(["-m", *micro, *length]) == 0
    said = capsys.readouterr().out
    assert "sweep of 1 job;" in said and " in 1 update and 1 epoch, on cpu in float32 with 1 thread\n" in said


def test_a_job_that_diverges_is_shown_as_diverged_and_last_and_the_others_complete(
    micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    runs, page = tmp_path / "runs", tmp_path / "report.html"
    command = ["-m", *named(micro, "sweep-${optim.lr}"), *WILD, "optim.lr=2e-3,1e30,1e-3"]
    assert train_main(command) == 1
    told = capsys.readouterr()
    assert "1 of 3 jobs failed" in told.err and "job 1 (optim.lr=1e+30): " in told.err and "not finite" in told.err
    assert "Traceback" not in told.out + told.err

    states = {place.name: json.loads((place / "status.json").read_text()) for place in runs.iterdir()}
    assert {name: status["state"] for name, status in states.items()} == {
        "sweep-0.002": "finished",
        "sweep-1e+30": "diverged",
        "sweep-0.001": "finished",
    }
    assert "not finite" in states["sweep-1e+30"]["message"] and not (runs / "sweep-1e+30" / "result.json").exists()

    assert main(["runs", str(runs)]) == 0
    head, *lines = (line.split("\t") for line in capsys.readouterr().out.splitlines())
    shown = [dict(zip(head, line, strict=True)) for line in lines]
    assert [row["run"] for row in shown][2] == "sweep-1e+30"
    assert [row["state"] for row in shown] == ["finished", "finished", "diverged"]
    assert float(shown[0]["final loss"]) <= float(shown[1]["final loss"]) and shown[2]["final loss"] == ""

    assert main(["report", str(runs), "--out", str(page)]) == 0
    text = page.read_text()
    assert "sweep-1e+30 diverged, ranked last: " in text and states["sweep-1e+30"]["message"].split("; ")[0] in text
    assert f"Best of 3: {shown[0]['run']}" in text

    assert train_main(command) == 1  # the finished ones are skipped, the diverged one diverges again
    told = capsys.readouterr()
    assert told.out.count("finished already (") == 2 and "1 of 3 jobs failed" in told.err


def test_the_log_of_a_job_that_fails_in_an_unforeseen_way_holds_the_traceback(
    micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object, **__: object) -> bool:
        raise RuntimeError("a wire came loose")

    monkeypatch.setattr("llama_c4.run.lifecycle.train", broken)
    assert train_main(["-m", *named(micro, "'sweep-${optim.lr}'"), "optim.lr=1e-3,2e-3"]) == 1
    for name in ("sweep-0.001", "sweep-0.002"):
        log = (tmp_path / "runs" / name / "run.log").read_text()
        assert "Traceback (most recent call last)" in log and "RuntimeError: a wire came loose" in log


def commands_in(text: str) -> list[list[str]]:
    """The words behind `llama-c4` of every command that a message tells."""
    return [shlex.split(part)[1:] for part in text.split("`") if part.startswith("llama-c4 ")]


@pytest.mark.parametrize("launcher", ["basic", "packed", "local", "debug"])
def test_missing_tokens_are_told_once_before_the_first_job_with_a_command_that_prepares_them_all(
    launcher: str, micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    caches = f"data.cache_dir={tmp_path}/cache-${{model.vocab_size}}"
    words = [*named(micro, "null"), caches, "model.vocab_size=64,80", "training.total_tokens=1120,2240,560"]
    assert train_main(["-m", f"hydra/launcher={launcher}", *words]) == 2
    told = capsys.readouterr()
    assert "job 0" not in told.out and not list(tmp_path.iterdir())
    first, second = commands_in(told.err)
    assert {"training.total_tokens=2240", "model.vocab_size=64"} <= set(first)
    assert {"training.total_tokens=2240", "model.vocab_size=80"} <= set(second)
    assert main(first) == main(second) == 0
    assert {place.name for place in tmp_path.iterdir()} == {"cache-64", "cache-80"}
    assert main(["preflight", "-m", *words]) == 0


@pytest.mark.parametrize("sweep", ["demo_lr", "demo_packed", "full_batch", "full_batch_budget"])
def test_the_command_for_the_tokens_of_a_sweep_in_a_file_is_one_run(
    sweep: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert train_main(["-m", f"sweep={sweep}"]) == 2
    ((name, *words),) = commands_in(capsys.readouterr().err)
    assert name == "prepare" and compose_config(words).data.name == "sample" and not list(tmp_path.iterdir())


def test_jobs_share_the_tokens_that_were_looked_for_and_finished_ones_need_none(
    micro: list[str],
    micro_cache: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    shutil.copytree(micro_cache, tmp_path / "cache")
    opened: list[Path] = []
    open_cache = TokenCache.open
    monkeypatch.setattr(TokenCache, "open", lambda path, **how: opened.append(path) or open_cache(path, **how))
    words = ["-m", *named(micro, "sweep-${optim.lr}"), f"data.cache_dir={tmp_path / 'cache'}"]
    assert train_main([*words, "optim.lr=1e-3,2e-3"]) == 0 and opened == [tmp_path / "cache"]
    shutil.rmtree(tmp_path / "cache")
    capsys.readouterr()
    for launcher in ("basic", "packed", "debug"):
        assert train_main([*words, f"hydra/launcher={launcher}", "optim.lr=1e-3,2e-3"]) == 0
        assert capsys.readouterr().out.count("finished already (loss") == 2
    assert train_main([*words, "optim.lr=1e-3,2e-3,3e-3"]) == 2
    ((_, *preparation),) = commands_in(capsys.readouterr().err)
    assert f"data.cache_dir={tmp_path / 'cache'}" in preparation and not (tmp_path / "runs" / "sweep-0.003").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("signum", "code"), [(signal.SIGTERM, 75), (signal.SIGINT, 130)])
def test_a_signal_stops_the_sweep_and_the_same_command_finishes_it(
    signum: int, code: int, micro: list[str], tmp_path: Path, start: Start, train: Command
) -> None:
    words = ["-m", *named(micro, "sweep-${optim.lr}"), "optim.lr=1e-3,2e-3", "training.micro_batch_size=1"]
    process = start(*words, pauses_at=tmp_path / "runs" / "sweep-0.001" / "best.json")
    process.until_paused()
    process.send_signal(signum)
    assert process.wait() == code and not (tmp_path / "runs" / "sweep-0.002").exists()
    assert train(*words).returncode == 0 and (tmp_path / "runs" / "sweep-0.002" / "result.json").is_file()


@pytest.mark.slow
def test_relative_paths_mean_the_working_directory_alone_and_in_a_sweep(
    micro: list[str], tmp_path: Path, train: Command
) -> None:
    relative = [o for o in named(micro, "r") if not o.startswith("run.output_dir=")] + ["run.output_dir=here"]
    assert train(*relative, cwd=tmp_path).returncode == 0
    assert train("-m", *named(relative, "a,b"), cwd=tmp_path).returncode == 0
    assert {p.name for p in tmp_path.iterdir()} == {"here"}
    assert {p.name for p in (tmp_path / "here").iterdir()} == {"r", "a", "b"}
