"""Fixtures that train on the null device. Tests are skipped unless it is set up."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]
DEVICE = ROOT / ".null_device"
Device = Callable[..., str]


@pytest.fixture(scope="session")
def device(tmp_path_factory: pytest.TempPathFactory) -> Device:
    """`device(*args)` runs Python with these arguments on the null device and returns its stdout."""
    libraries = DEVICE / "torch/lib"
    if not (libraries / "libcuda.so.1").exists():
        pytest.skip("needs the null device: make null-device")
    environment = {
        "PYTHONPATH": f"{DEVICE}:{ROOT}",
        "PYTHONDONTWRITEBYTECODE": "",
        "TRITON_LIBCUDA_PATH": str(libraries),
        "TORCHINDUCTOR_CACHE_DIR": str(tmp_path_factory.mktemp("compiled")),  # shared by all runs
        "TRITON_CACHE_DIR": str(tmp_path_factory.mktemp("triton")),  # instead of ~/.triton
        "OMP_NUM_THREADS": "1",
    }

    def run(*args: str, **variables: str) -> str:
        process = subprocess.run(
            [sys.executable, *args], env=os.environ | environment | variables, capture_output=True, text=True
        )
        assert process.returncode == 0, process.stderr
        return process.stdout

    return run


@pytest.fixture(scope="session")
def trained(device: Device) -> Callable[..., dict[str, Any]]:
    """`trained(updates, overrides)` returns the output of `updates.py`, cached for the session."""

    @cache
    def run(updates: int, overrides: str) -> dict[str, Any]:
        return json.loads(device(str(Path(__file__).with_name("updates.py")), str(updates), *overrides.split()))

    return run
