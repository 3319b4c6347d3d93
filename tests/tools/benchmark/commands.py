"""Run the benchmark commands in this process, so that their forks need not import torch again."""

import json
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

Compare = Callable[..., tuple[list[str], dict[str, Any]]]


@pytest.fixture
def compare(capsys: pytest.CaptureFixture[str]) -> Compare:
    """`compare(module, args)` runs `python -m module args` and returns its table lines and its JSON record."""

    def run(module: ModuleType, args: str, *extra_args: str) -> tuple[list[str], dict[str, Any]]:
        module.main([*args.split(), *extra_args])
        *table_lines, last = capsys.readouterr().out.splitlines()
        return table_lines, json.loads(last)

    return run
