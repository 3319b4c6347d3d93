"""The settings of a Llama's optional features: validation, hints, names and the token budget."""

import re
from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import get_sections, leaves
from llama_c4.config.identity import build_run_label, recipe_identity
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.overrides.hints import FOREIGN_MODEL_KEYS
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.model.family import get_family
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config

LLAMA3 = "model.rope_scaling={type:llama3,factor:8,low_freq_factor:1,high_freq_factor:4,original_context_length:256}"
OPTIONS = ["model.num_kv_heads=1", "model.head_dim=32", "model.tie_embeddings=false", "model.qk_norm=true", LLAMA3]


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("model.num_kv_heads=2", "model.num_kv_heads=2: must divide model.num_heads=5"),
        ("model.num_kv_heads=10", "Use one of 1, 5."),
        ("model.head_dim=33", "model.head_dim=33: expected"),
        ("model.rope_scaling={type:yarn,factor:2}", "one of linear, llama3"),
        ("model.rope_scaling={type:linear,factor:0.5}", ">= 1"),
        ("model.rope_scaling={type:llama3,factor:8}", "needs model.rope_scaling.original_context_length"),
        ("model.rope_scaling={type:linear,factor:2,low_freq_factor:1}", "low_freq_factor=1.0 has no effect"),
        (LLAMA3.replace("high_freq_factor:4", "high_freq_factor:1"), "must be less than"),
        ("model.rope_scaling.factor=2", "model.rope_scaling.type"),
        ("model.rope_scaling={rope_type:linear,factor:2}", "did you mean model.rope_scaling.type?"),
        ("model.num_key_value_heads=1", "did you mean model.num_kv_heads?"),
        ("model.tie_word_embeddings=false", "did you mean model.tie_embeddings?"),
    ],
)
def test_invalid_option_is_explained(override: str, message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        compose_config(["model=20m", override])


def test_hints_name_existing_settings() -> None:
    assert {f"model.{key}" for key in FOREIGN_MODEL_KEYS} <= {*leaves(), *get_sections()}


def test_head_dim_allows_heads_that_do_not_divide_the_width() -> None:
    assert compose_config(["model=20m", "model.num_heads=6", "model.head_dim=64"]).model.num_heads == 6


@pytest.mark.slow
def test_custom_model_receives_arguments_that_are_named_like_the_options() -> None:
    overrides = ["model._target_=mine.Model", "model.head_dim=null", "model.qk_norm=true", "model.n_kv_heads=2"]
    config = compose_config(["model=20m", *overrides], runs_user_code=False)
    assert config.model.init_args == {"head_dim": None, "qk_norm": True, "n_kv_heads": 2}


@pytest.mark.slow
def test_options_change_the_identity_and_name_and_survive_saving(tmp_path: Path) -> None:
    configs = [compose_config(["model=20m", *OPTIONS[:count]]) for count in range(len(OPTIONS) + 1)]
    assert len(set(map(recipe_identity, configs))) == len(configs)
    assert build_run_label(configs[0]).startswith("20m-adamw-")
    assert build_run_label(configs[-1]).startswith("20m-kv1-hd32-untied-qknorm-adamw-")
    (tmp_path / "config.yaml").write_text(to_yaml(configs[-1]))
    assert load_config(tmp_path) == compose_config(to_overrides(configs[-1])) == configs[-1]


def describe_budget(config: RunConfig) -> list[str]:
    return list(get_family(config.model).describe_budget(config.training.tokens_per_parameter))


def test_untying_and_qk_norm_keep_the_plan_and_the_summary_reports_it() -> None:
    plain, extended = (compose_config(["model=20m", *options]) for options in ([], OPTIONS[2:4]))
    assert build_run_plan(plain).boundaries == build_run_plan(extended).boundaries
    assert not list(describe_budget(plain))
    (line,) = describe_budget(extended)
    assert "counts 20,403,520 parameters, without the untied head and the QK-norm scales" in line


def test_summary_reports_the_smaller_budget_of_gqa() -> None:
    plain, grouped = (compose_config(["model=20m", *options]) for options in ([], OPTIONS[:1]))
    saving = 1 - build_run_plan(grouped).total_targets / build_run_plan(plain).total_targets
    (line,) = describe_budget(grouped)
    assert f"model.num_kv_heads=1, training.tokens_per_parameter=20 gives {saving:.1%} fewer tokens" in line
    assert not list(describe_budget(compose_config(["model=20m", OPTIONS[0], "training.total_tokens=1e8"])))
