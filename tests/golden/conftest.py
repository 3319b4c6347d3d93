"""Compare measured values with the committed ones.

`pytest tests/golden --update-golden` regenerates them. The commit message must then explain why they changed.
"""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

# A different summation order on another CPU changes results by 1e-16, which the optimizer's steps amplify.
# Without AVX2, torch also rounds differently when it draws the float32 initial weights.
ROUNDING = 1e-9 if torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512") else 1e-5
GOLDEN = Path(__file__).with_name("losses_float64.json")


@pytest.fixture
def assert_golden(request: pytest.FixtureRequest) -> Callable[..., None]:
    """Return a function that compares a run's curves with their golden values, or updates those."""

    def compare(name: str, curves: dict[str, list[float]]) -> None:
        golden = json.loads(GOLDEN.read_text()) if GOLDEN.exists() else {}
        if request.config.getoption("--update-golden"):
            GOLDEN.write_text(json.dumps(golden | {name: curves}, indent=1, sort_keys=True) + "\n")
            return
        assert curves.keys() == golden[name].keys()
        for key, values in golden[name].items():
            assert curves[key] == pytest.approx(values, rel=ROUNDING), key

    return compare
