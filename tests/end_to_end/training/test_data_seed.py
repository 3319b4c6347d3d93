"""Weights and data order have one seed, or one each."""

from pathlib import Path

import torch

from llama_c4.config.compose import compose_config
from llama_c4.config.identity import recipe_identity, run_label
from llama_c4.run.build import model_of, stream_of
from llama_c4.run.data_checks import cache_of
from llama_c4.run.estimate import plan_of
from llama_c4.runtime.device_and_precision import build_runtime
from tests.end_to_end.conftest import micro_overrides


def test_the_data_order_can_have_a_seed_of_its_own(micro_cache: Path, tmp_path: Path) -> None:
    def start(*words: str) -> tuple[torch.Tensor, torch.Tensor]:
        """Initial weights and first batch."""
        config = compose_config([*micro_overrides(micro_cache, tmp_path), *words])
        runtime = build_runtime(config.runtime)
        stream = stream_of(config, cache_of(config), plan_of(config), runtime)
        tokens = stream.batch(0, 4).tokens.clone()
        stream.close()
        return next(model_of(config, runtime).parameters()).detach(), tokens

    (weights, tokens), (other_weights, other_tokens) = start("runtime.seed=1"), start("runtime.seed=2")
    assert not torch.equal(weights, other_weights) and not torch.equal(tokens, other_tokens)
    mixed = start("runtime.seed=1", "runtime.data_seed=2")
    assert torch.equal(mixed[0], weights) and torch.equal(mixed[1], other_tokens)


def test_runs_without_it_keep_their_names(micro_cache: Path, tmp_path: Path) -> None:
    words = [*micro_overrides(micro_cache, tmp_path), "runtime.seed=1"]
    plain, apart = compose_config(words), compose_config([*words, "runtime.data_seed=2"])
    assert "-s1-" in run_label(plain) and "-s1d2-" in run_label(apart)
    assert recipe_identity(plain) != recipe_identity(apart)
