"""Golden losses and gradient norms: 20 updates of a tiny Llama in float64."""

from collections.abc import Callable

import pytest

from tests.tiny_llama import llama_engine, run_plan, tiny_llama
from tests.tiny_training import accum_adamw, adamw, tiny_plan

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
def test_20_updates_have_the_committed_losses_and_norms(name: str, assert_golden: Callable[..., None]) -> None:
    actual = measure(name)
    assert len(actual["loss"]) == 20
    assert_golden(name, actual)
