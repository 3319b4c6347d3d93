"""Golden curves of both recipes in float64, which cover composition, the loader, the schedule and the training loop."""

from collections.abc import Callable
from pathlib import Path

import pytest

import llama_c4
from tests.end_to_end.runs import records
from tests.micro_run import micro_overrides

# Two epochs of 4 full updates and a shorter one. The warm-up takes 2 updates.
OVERRIDES = ["runtime.precision=float64", "training.total_tokens=1120", "logging.log_every=1"]


@pytest.mark.parametrize("recipe", ["published", "modern"])
def test_recipe_has_the_committed_losses_and_learning_rates(
    recipe: str, micro_cache: Path, tmp_path: Path, assert_golden: Callable[..., None]
) -> None:
    config = llama_c4.compose(*micro_overrides(micro_cache, tmp_path), f"recipe={recipe}", *OVERRIDES)
    rows = records(llama_c4.train(config))
    updates = [row for row in rows if row["kind"] == "train"]
    assert len(updates) == 10
    curves = {
        "loss": [row["loss"] for row in updates],
        "lr": [row["lr"] for row in updates],
        "grad_norm": [row["grad_norm"] for row in updates],
        "validation_loss": [row["loss"] for row in rows if "validation" in row["kind"]],
    }
    assert_golden(f"recipe_{recipe}", curves)
