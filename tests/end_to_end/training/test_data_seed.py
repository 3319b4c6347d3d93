"""`runtime.data_seed` seeds the data order separately from the initial weights."""

from pathlib import Path

import pytest
import torch

from llama_c4.config.identity import build_run_label, recipe_identity
from llama_c4.run.build import build_run_model, build_training_stream
from llama_c4.run.checks.data import open_run_cache
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from tests.micro_run import micro_overrides


@pytest.mark.slow
def test_data_order_can_have_a_separate_seed(micro_cache: Path, tmp_path: Path) -> None:
    def start(*overrides: str) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the initial weights and the first batch."""
        config = compose_config([*micro_overrides(micro_cache, tmp_path), *overrides])
        runtime = build_runtime(config.runtime)
        stream = build_training_stream(config, open_run_cache(config), build_run_plan(config), runtime)
        tokens = stream.batch(0, 4).tokens.clone()
        stream.close()
        return next(build_run_model(config, runtime).parameters()).detach(), tokens

    (weights, tokens), (other_weights, other_tokens) = start("runtime.seed=1"), start("runtime.seed=2")
    assert not torch.equal(weights, other_weights) and not torch.equal(tokens, other_tokens)
    mixed = start("runtime.seed=1", "runtime.data_seed=2")
    assert torch.equal(mixed[0], weights) and torch.equal(mixed[1], other_tokens)


def test_data_seed_changes_label_and_identity_only_if_set(micro_cache: Path, tmp_path: Path) -> None:
    overrides = [*micro_overrides(micro_cache, tmp_path), "runtime.seed=1"]
    plain, separate = compose_config(overrides), compose_config([*overrides, "runtime.data_seed=2"])
    assert "-s1-" in build_run_label(plain) and "-s1d2-" in build_run_label(separate)
    assert recipe_identity(plain) != recipe_identity(separate)
