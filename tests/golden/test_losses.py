"""Golden losses and gradient norms: 20 updates of a tiny Llama in float64.

`pytest tests/golden --update-golden` regenerates them. The commit message must then explain why they changed.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.tiny_llama import llama_engine, run_plan, tiny_llama
from tests.tiny_training import accum_adamw, adamw, tiny_plan

# Without AVX2, torch rounds differently when it draws the float32 initial weights.
ROUNDING = 1e-9 if torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512") else 1e-6
GOLDEN = Path(__file__).with_name("losses_float64.json")
PLAN = tiny_plan(total_tokens=268, epoch_tokens=40)  # 20 updates, with a shorter update at the end of each of 7 epochs
RUNS = {
    "adamw": (adamw(grad_clip=0.5), 0.0),
    "adamw_without_clipping": (adamw(grad_clip=None), 0.0),
    "adamw_ignored_targets": (adamw(), 0.3),
    "accum_adamw": (accum_adamw(window=3), 0.0),
}


def measure(name: str) -> dict[str, list[float]]:
    optim, ignored = RUNS[name]
    outcomes = run_plan(llama_engine(tiny_llama(), optim), PLAN, ignored=ignored)
    return {"loss": [float(o.loss) for o in outcomes], "grad_norm": [float(o.grad_norm) for o in outcomes]}


@pytest.mark.parametrize("name", RUNS)
def test_20_updates_have_the_committed_losses_and_norms(name: str, request: pytest.FixtureRequest) -> None:
    actual = measure(name)
    assert len(actual["loss"]) == 20
    golden: dict[str, Any] = json.loads(GOLDEN.read_text()) if GOLDEN.exists() else {}
    if request.config.getoption("--update-golden"):
        GOLDEN.write_text(json.dumps(golden | {name: actual}, indent=1, sort_keys=True) + "\n")
        return
    # 1e-9: a different summation order on another CPU changes results by 1e-16, which 20 Adam steps amplify.
    for key, values in golden[name].items():
        assert actual[key] == pytest.approx(values, rel=ROUNDING), key
