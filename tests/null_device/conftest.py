"""Runs of training on the null device; skipped where it is not set up."""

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
    """`device(file or -m module, words)` runs a program on the null device and returns what it printed."""
    libraries = DEVICE / "torch/lib"
    if not (libraries / "libcuda.so.1").exists():
        pytest.skip("needs the null device: make null-device")
    environment = {
        "PYTHONPATH": f"{DEVICE}:{ROOT}",
        "PYTHONDONTWRITEBYTECODE": "",
        "TRITON_LIBCUDA_PATH": str(libraries),
        "TORCHINDUCTOR_CACHE_DIR": str(tmp_path_factory.mktemp("compiled")),  # what a run has compiled serves the next
        "TRITON_CACHE_DIR": str(tmp_path_factory.mktemp("triton")),  # instead of ~/.triton
        "OMP_NUM_THREADS": "1",
    }

    def run(*words: str, **variables: str) -> str:
        done = subprocess.run(
            [sys.executable, *words], env=os.environ | environment | variables, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


@pytest.fixture(scope="session")
def trained(device: Device) -> Callable[..., dict[str, Any]]:
    """`trained(updates, words)` trains, once for all tests, and returns what `updates.py` found."""

    @cache
    def run(updates: int, words: str) -> dict[str, Any]:
        return json.loads(device(str(Path(__file__).with_name("updates.py")), str(updates), *words.split()))

    return run
