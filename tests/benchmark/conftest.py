"""The comparisons by their commands, in this process: its forks need not import torch again."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

import pytest

from llama_c4.tuning import measure
from llama_c4.tuning.interleave import Candidate, Result, take_turns

Compare = Callable[..., tuple[list[str], dict[str, Any]]]


@pytest.fixture(autouse=True)
def _forks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Training runs too are measured in forks: the seconds in which torch is imported are no test's concern."""

    def in_forks(candidates: Mapping[str, Candidate], *, limit_seconds: float, forks: bool) -> dict[str, Result]:
        return take_turns(candidates, limit_seconds=limit_seconds)

    monkeypatch.setattr(measure, "take_turns", in_forks)


@pytest.fixture
def compare(capsys: pytest.CaptureFixture[str]) -> Compare:
    """`compare(module, words)` runs `python -m module words` and returns the lines of its table and its record."""

    def run(module: ModuleType, words: str, *more: str) -> tuple[list[str], dict[str, Any]]:
        module.main([*words.split(), *more])
        *shown, last = capsys.readouterr().out.splitlines()
        return shown, json.loads(last)

    return run
