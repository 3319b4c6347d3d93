"""`recipe=modern` combines with the other groups and leaves the published recipe unchanged."""

import pytest

from llama_c4.config.identity import recipe_identity
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from tests.tiers import release_after_first_case


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("size", ["tiny", "20m", "50m", "90m", "250m", "500m"])
def test_both_recipes_train_on_the_same_batches(size):
    published, modern = (compose_config([f"model={size}", f"recipe={name}"]) for name in ("published", "modern"))
    assert published == compose_config([f"model={size}"])
    assert (modern.optim.name, modern.lr_schedule.name, modern.model.tie_embeddings) == ("muon", "linear", False)
    assert build_run_plan(modern).total_targets == build_run_plan(published).total_targets
    assert (modern.training, modern.data) == (published.training, published.data)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "normuon"])
def test_another_optimizer_keeps_the_rates_of_the_embedding_and_the_head(optimizer):
    config = compose_config(["recipe=modern", f"optim={optimizer}", "lr_schedule=wsd"])
    assert (config.optim.name, config.lr_schedule.name) == (optimizer, "wsd")
    assert config.optim.groups == compose_config(["recipe=modern"]).optim.groups


def test_a_saved_run_with_a_replaced_ratio_still_opens(tmp_path):
    text = to_yaml(compose_config(["recipe=modern"]))
    (tmp_path / "config.yaml").write_text(text.replace("lr_ratio: 0.15", "lr_ratio: 3.0"))
    assert load_config(tmp_path).optim.embedding.lr_ratio == 3


@pytest.mark.slow
def test_the_fast_demo_has_the_data_and_shape_of_the_demo_with_half_the_targets():
    demo, fast = compose_config(["experiment=demo"]), compose_config(["experiment=demo_fast"])
    assert (fast.data, fast.evaluation) == (demo.data, demo.evaluation)
    for key in ("vocab_size", "context_length", "num_layers", "hidden_size", "num_heads", "intermediate_size"):
        assert getattr(fast.model, key) == getattr(demo.model, key)
    assert 2 * fast.training.total_tokens == demo.training.total_tokens
    assert recipe_identity(compose_config(to_overrides(fast))) == recipe_identity(fast)
