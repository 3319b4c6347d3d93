"""The level of the `llama_c4` logger controls console output, but not the files in the run folder."""

import io
import json
import logging
import subprocess
import sys
from types import SimpleNamespace

import pytest

from llama_c4.storage.metrics.console import build_display, label_warnings, open_log, shorten_displays
from llama_c4.storage.metrics.pack_console import PackDisplay
from llama_c4.storage.metrics.sinks import FINAL_EVALUATION_PHASE
from tests.storage.metrics.runs import PLAN, train, validation


def exercise(display):
    display.advance(1, 1024)
    display.write(train())
    display.write(validation(78, 3.5))
    display.phase(FINAL_EVALUATION_PHASE)
    display.message("a status message")
    display.message("warning: careful")
    display.close(0)


@pytest.mark.parametrize("mode", ["auto", "bar", "plain"])
def test_warning_level_shows_only_warnings(mode, caplog, capsys):
    with caplog.at_level(logging.WARNING, logger="llama_c4"):
        exercise(build_display(mode, stream=sys.stdout, plan=PLAN))
    assert capsys.readouterr() == ("", "warning: careful\n")


def test_progress_off_shows_only_warnings(capsys):
    exercise(build_display("off", stream=sys.stdout, plan=PLAN))
    assert capsys.readouterr() == ("", "warning: careful\n")


def test_progress_off_does_not_repeat_a_warning_for_each_run_of_a_study(capsys):
    with shorten_displays():
        for label in ("first", "second"):
            with label_warnings(label, group="arm"):
                build_display("off", stream=sys.stdout, plan=PLAN).message("warning: careful")
    assert capsys.readouterr() == ("", "[first] warning: careful\n")


def test_warning_level_shows_the_warnings_of_runs_in_a_pack(caplog, capsys):
    with caplog.at_level(logging.WARNING, logger="llama_c4"):
        exercise(PackDisplay(build_display("plain", stream=sys.stdout, plan=PLAN), ["lr=0.1"]).lane("lr=0.1"))
    assert capsys.readouterr() == ("", "[lr=0.1] warning: careful\n")


def test_error_level_disables_the_display_but_not_the_log_file(caplog, tmp_path):
    with caplog.at_level(logging.ERROR, logger="llama_c4"):
        assert build_display("plain", stream=io.StringIO(), plan=PLAN) is None
        exercise(open_log(tmp_path / "run.log", plan=PLAN))
    assert len((tmp_path / "run.log").read_text(encoding="utf-8").splitlines()) == 5


@pytest.mark.parametrize(("mode", "is_shown"), [("bar", True), ("plain", True), ("off", False)])
def test_a_notice_is_one_line_on_standard_error(mode, is_shown, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    text = "a long command " * 20
    display = PackDisplay(build_display(mode, stream=sys.stdout, plan=PLAN), ["a"]).lane("a")
    display.notice(text)
    display.close(0)
    out, err = capsys.readouterr()
    assert "command" not in out and err == (f"{text}\n" if is_shown else "")


def test_a_notice_needs_no_flush_and_stays_out_of_a_short_display(monkeypatch):
    written = []
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", SimpleNamespace(write=written.append))
        build_display("auto", stream=io.StringIO(), plan=PLAN).notice("link")
        with shorten_displays():
            build_display("auto", stream=io.StringIO(), plan=PLAN).notice("hidden")
    assert written == ["link\n"]


SCRIPT = """
import logging, sys
import llama_c4
logging.getLogger("llama_c4").setLevel(logging.WARNING)
config = llama_c4.compose(*sys.argv[1:])
llama_c4.prepare(config)
llama_c4.train(config)
"""


@pytest.mark.slow
def test_script_at_warning_level_prepares_and_trains_silently(tmp_path, warm_python):
    (tmp_path / "texts").mkdir()
    for number in range(40):
        (tmp_path / f"texts/{number}.txt").write_text(" ".join(str(number * word * 7919 % 9973) for word in range(60)))
    overrides = [
        *("model=tiny", "model.vocab_size=270", "model.context_length=16", "runtime.device=cpu"),
        *("data=files", "data.files=texts", "data.prepare_processes=1", "runtime.compile=false"),
        *("training.total_tokens=2048", "training.epoch_tokens=1024", "training.batch_tokens=256"),
        *("logging.progress=plain", "logging.log_every=1"),
    ]
    result = subprocess.run([warm_python, "-c", SCRIPT, *overrides], cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert result.stdout == ""
    assert all(line.startswith("warning: ") for line in result.stderr.splitlines())
    (metrics,) = tmp_path.rglob("metrics.jsonl")
    records = [json.loads(line) for line in metrics.read_text().splitlines()]
    assert [record["update"] for record in records if record["kind"] == "train"] == list(range(1, 9))
    log = metrics.with_name("run.log").read_text(encoding="utf-8")
    assert all(f"update {update}/8" in log for update in range(1, 9))
