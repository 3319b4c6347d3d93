"""The comparisons by their commands, in this process: its forks need not import torch again."""

from __future__ import annotations

import json
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from tests.tuning.conftest import _forks

__all__ = ["_forks"]  # autouse fixture

Compare = Callable[..., tuple[list[str], dict[str, Any]]]


@pytest.fixture
def compare(capsys: pytest.CaptureFixture[str]) -> Compare:
    """`compare(module, words)` runs `python -m module words` and returns the lines of its table and its record."""

    def run(module: ModuleType, words: str, *more: str) -> tuple[list[str], dict[str, Any]]:
        module.main([*words.split(), *more])
        *shown, last = capsys.readouterr().out.splitlines()
        return shown, json.loads(last)

    return run
