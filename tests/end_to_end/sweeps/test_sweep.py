"""Sweeps from the command line: jobs equal single runs, failures are isolated, and a signal stops the sweep."""

import html
import json
import re
import shlex
import shutil
import signal
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.data.cache import TokenCache
from llama_c4.run.compose import compose_config
from tests.command_line import Command, Start
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.micro_run import UNSTABLE

pytestmark = pytest.mark.slow


def with_name(overrides: list[str], name: str) -> list[str]:
    return [*(o for o in overrides if not o.startswith("run.name=")), f"run.name={name}"]


def count_skipped_runs(stdout: str) -> int:
    return len(re.findall(r"already finished.*loss \d", stdout))


def test_second_job_of_a_sweep_equals_a_single_run(micro: list[str], tmp_path: Path, train: Command) -> None:
    sweep = train("-m", *with_name(micro, "sweep-${optim.lr}"), "optim.lr=1e-3,2e-3")
    single = train(*with_name(micro, "single"), "optim.lr=2e-3")
    assert (sweep.returncode, single.returncode) == (0, 0), sweep.stderr + single.stderr
    runs = tmp_path / "runs"
    assert records(runs / "sweep-0.002") == records(runs / "single") != records(runs / "sweep-0.001")
    assert_same(final_parts(runs / "sweep-0.002"), final_parts(runs / "single"))


def test_sweep_continues_after_a_failed_job_and_skips_finished_runs(
    micro: list[str], tmp_path: Path, train: Command
) -> None:
    command = ["-m", *with_name(micro, "sweep-${optim.lr}"), "optim.lr=1e30,2e-3"]
    first, second = train(*command), train(*command)
    assert first.returncode == second.returncode == 1
    assert "1 of 2 jobs" in first.stderr and "job 0 (optim.lr=1e+30)" in first.stderr
    assert count_skipped_runs(second.stdout) == 1 and (tmp_path / "runs" / "sweep-0.002" / "result.json").is_file()


ONE_EPOCH = "training.total_tokens=560"


def test_counts_of_one_are_singular(micro: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    length = ["training.total_tokens=128", "training.epoch_tokens=128", "lr_schedule.warmup_steps=0"]
    assert train_main(["-m", *micro, *length]) == 0
    stdout = capsys.readouterr().out
    for noun in ("job", "update", "evaluation interval", "thread"):
        assert set(re.findall(rf" 1 ({noun}s?)\b", stdout)) == {noun}


@pytest.mark.usefixtures("blank_figures")
def test_diverged_job_is_ranked_last_and_the_other_jobs_finish(
    micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    runs, page = tmp_path / "runs", tmp_path / "report.html"
    command = ["-m", *with_name(micro, "sweep-${optim.lr}"), *UNSTABLE, ONE_EPOCH, "optim.lr=2e-3,1e30,1e-3"]
    assert train_main(command) == 1
    stdout, stderr = capsys.readouterr()
    assert "1 of 3 jobs" in stderr and "job 1 (optim.lr=1e+30): " in stderr and "finite" in stderr
    assert "Traceback" not in stdout + stderr

    statuses = {folder.name: json.loads((folder / "status.json").read_text()) for folder in runs.iterdir()}
    assert {name: status["state"] for name, status in statuses.items()} == {
        "sweep-0.002": "finished",
        "sweep-1e+30": "diverged",
        "sweep-0.001": "finished",
    }
    message = statuses["sweep-1e+30"]["message"]
    assert "finite" in message and not (runs / "sweep-1e+30" / "result.json").exists()

    assert main(["runs", str(runs)]) == 0
    header, *lines = (line.split("\t") for line in capsys.readouterr().out.splitlines())
    rows = [dict(zip(header, line, strict=True)) for line in lines]
    assert rows[2]["run"] == "sweep-1e+30"
    assert [row["state"] for row in rows] == ["finished", "finished", "diverged"]
    assert float(rows[0]["final loss"]) <= float(rows[1]["final loss"]) and rows[2]["final loss"] == ""

    assert main(["report", str(runs), "--out", str(page)]) == 0
    text = html.unescape(page.read_text())
    assert "sweep-1e+30 diverged" in text and message in text
    assert f"Best of 3: {rows[0]['run']}" in text

    assert train_main(command) == 1  # the finished runs are skipped, and the diverged run diverges again
    stdout, stderr = capsys.readouterr()
    assert count_skipped_runs(stdout) == 2 and "1 of 3 jobs" in stderr


def test_unexpected_error_writes_a_traceback_to_the_run_log(
    micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> bool:
        raise RuntimeError("injected failure")

    monkeypatch.setattr("llama_c4.run.replica.train", fail)
    assert train_main(["-m", *with_name(micro, "'sweep-${optim.lr}'"), "optim.lr=1e-3,2e-3"]) == 1
    for name in ("sweep-0.001", "sweep-0.002"):
        log = (tmp_path / "runs" / name / "run.log").read_text()
        assert "Traceback (most recent call last)" in log and "RuntimeError: injected failure" in log


def parse_suggested_commands(text: str) -> list[list[str]]:
    """Return the arguments of every `llama-c4` command in a message."""
    return [shlex.split(part)[1:] for part in text.split("`") if part.startswith("llama-c4 ")]


def test_missing_caches_are_reported_before_the_first_job_with_one_command_each(
    micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    caches = f"data.cache_dir={tmp_path}/cache-${{model.vocab_size}}"
    overrides = [*with_name(micro, "null"), caches, "model.vocab_size=64,80", "training.total_tokens=1120,2240,560"]
    suggestions = []
    for launcher in ("basic", "packed", "local", "debug"):
        assert train_main(["-m", f"hydra/launcher={launcher}", *overrides]) == 2, launcher
        stdout, stderr = capsys.readouterr()
        assert "job 0" not in stdout and not list(tmp_path.iterdir()), launcher
        first, second = parse_suggested_commands(stderr)
        assert {"prepare", "training.total_tokens=2240", "model.vocab_size=64"} <= set(first), launcher
        assert {"prepare", "training.total_tokens=2240", "model.vocab_size=80"} <= set(second), launcher
        suggestions += [command for command in (first, second) if command not in suggestions]
    for command in suggestions:
        assert main(command) == 0
    assert {path.name for path in tmp_path.iterdir()} == {"cache-64", "cache-80"}
    assert main(["preflight", "-m", *overrides]) == 0


@pytest.mark.parametrize(
    "overrides",
    [
        "sweep=demo_lr",
        "sweep=demo_packed",
        "sweep=full_batch",
        "sweep=full_batch_budget runtime.seed=42 optim.lr=0.005",  # 8 of its 72 jobs: every batch size and length
    ],
)
def test_prepare_command_for_a_sweep_file_describes_a_single_run(
    overrides: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert train_main(["-m", *overrides.split()]) == 2
    ((name, *args),) = parse_suggested_commands(capsys.readouterr().err)
    assert name == "prepare" and compose_config(args).data.name == "sample" and not list(tmp_path.iterdir())


def test_cache_is_opened_once_and_finished_runs_do_not_need_it(
    micro: list[str],
    micro_cache: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    shutil.copytree(micro_cache, tmp_path / "cache")
    opened: list[Path] = []
    open_cache = TokenCache.open
    monkeypatch.setattr(TokenCache, "open", lambda path, **kwargs: opened.append(path) or open_cache(path, **kwargs))
    args = ["-m", *with_name(micro, "sweep-${optim.lr}"), ONE_EPOCH, f"data.cache_dir={tmp_path / 'cache'}"]
    assert train_main([*args, "optim.lr=1e-3,2e-3"]) == 0 and opened == [tmp_path / "cache"]
    shutil.rmtree(tmp_path / "cache")
    capsys.readouterr()
    for launcher in ("basic", "packed", "debug"):
        assert train_main([*args, f"hydra/launcher={launcher}", "optim.lr=1e-3,2e-3"]) == 0
        assert count_skipped_runs(capsys.readouterr().out) == 2
    assert train_main([*args, "optim.lr=1e-3,2e-3,3e-3"]) == 2
    ((_, *preparation),) = parse_suggested_commands(capsys.readouterr().err)
    assert f"data.cache_dir={tmp_path / 'cache'}" in preparation and not (tmp_path / "runs" / "sweep-0.003").exists()


@pytest.mark.parametrize(("signum", "code"), [(signal.SIGTERM, 75), (signal.SIGINT, 130)])
def test_signal_stops_the_sweep_and_the_same_command_resumes_it(
    signum: int, code: int, micro: list[str], tmp_path: Path, start: Start, train: Command
) -> None:
    args = ["-m", *with_name(micro, "sweep-${optim.lr}"), "optim.lr=1e-3,2e-3"]
    process = start(*args, pauses_at=tmp_path / "runs" / "sweep-0.001" / "best.json")
    process.wait_until_paused()
    process.send_signal(signum)
    assert process.wait() == code and not (tmp_path / "runs" / "sweep-0.002").exists()
    assert train(*args).returncode == 0 and (tmp_path / "runs" / "sweep-0.002" / "result.json").is_file()


def test_paths_are_relative_to_the_working_directory_in_runs_and_sweeps(
    micro: list[str], tmp_path: Path, train: Command
) -> None:
    overrides = [o for o in with_name(micro, "r") if not o.startswith("run.output_dir=")]
    overrides += ["run.output_dir=relative", ONE_EPOCH]
    assert train(*overrides, cwd=tmp_path).returncode == 0
    assert train("-m", *with_name(overrides, "a,b"), cwd=tmp_path).returncode == 0
    assert {p.name for p in tmp_path.iterdir()} == {"relative"}
    assert {p.name for p in (tmp_path / "relative").iterdir()} == {"r", "a", "b"}
