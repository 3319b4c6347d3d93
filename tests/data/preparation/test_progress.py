"""Preparation progress: a bar on a terminal, lines otherwise, and only warnings when silenced."""

import logging
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from llama_c4.data.preparation import progress
from llama_c4.data.preparation.progress import PreparationDisplay
from tests.terminal import record_terminal


class Clock:
    """A monotonic clock that the test advances."""

    now = 100.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(progress, "time", clock)
    return clock


def lines(text: str) -> list[str]:
    return [line for line in text.splitlines() if line]


def test_progress_line_is_printed_every_ten_seconds(clock: Clock, capsys: pytest.CaptureFixture[str]) -> None:
    with PreparationDisplay(enabled=True) as display:
        display.start("train")
        display.update(documents=5, tokens=1_000, fraction=0.1)  # tokens from an earlier attempt
        clock.now += 9
        display.update(documents=10, tokens=3_000, fraction=0.3)
        clock.now += 1
        display.update(documents=20, tokens=6_000, fraction=0.6)
    assert lines(capsys.readouterr().err) == ["train: 20 documents  6,000 tokens  500 tokens/s  8.0 s left"]


def test_unknown_total_omits_the_remaining_time(clock: Clock, capsys: pytest.CaptureFixture[str]) -> None:
    with PreparationDisplay(enabled=True) as display:
        display.start("train")
        clock.now += 4000
        display.update(documents=1, tokens=10, fraction=None)
    assert lines(capsys.readouterr().err) == ["train: 1 documents  10 tokens  0 tokens/s"]


def test_disabled_display_prints_nothing(clock: Clock, capsys: pytest.CaptureFixture[str]) -> None:
    with PreparationDisplay(enabled=False) as display:
        display.note("a note")
        display.start("train")
        clock.now += 20
        display.update(documents=1, tokens=10, fraction=0.5)
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(("level", "expected"), [(logging.WARNING, "warning: careful\n"), (logging.ERROR, "")])
@pytest.mark.parametrize("is_terminal", ["0", "1"])
def test_log_level_silences_progress(
    clock: Clock,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    level: int,
    expected: str,
    is_terminal: str,
) -> None:
    monkeypatch.setenv("TTY_COMPATIBLE", is_terminal)
    with caplog.at_level(level, logger="llama_c4"), PreparationDisplay(enabled=True) as display:
        display.note("a note")
        display.start("train")
        clock.now += 20
        display.update(documents=1, tokens=10, fraction=0.5)
        display.warn("careful")
    assert capsys.readouterr() == ("", expected)


CODE = """
import time
from llama_c4.data.preparation.progress import PreparationDisplay
with PreparationDisplay(enabled=True) as display:
    display.start("train")
    for step in range(1, 6):
        time.sleep(0.25)
        display.update(documents=step, tokens=1000 * step, fraction=step / 5)
"""


@pytest.mark.slow
def test_on_a_terminal_a_bar_is_drawn(tmp_path: Path) -> None:
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "100"}
    with record_terminal() as terminal:
        subprocess.run([sys.executable, "-c", CODE], stderr=terminal.descriptor, env=environment, check=True)
    text = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", terminal.text)
    assert re.search(r"train +━+.* documents +\d,000 tokens .* tokens/s", text)


def test_a_forced_bar_needs_no_file_descriptor(monkeypatch):
    written = []
    monkeypatch.setattr(sys, "stderr", SimpleNamespace(write=written.append, flush=lambda: None))
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    with PreparationDisplay(enabled=True) as display:
        display.start("train")
        display.update(documents=5, tokens=1_000, fraction=0.1)
    assert "train" in "".join(written)
