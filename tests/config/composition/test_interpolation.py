"""The resolver `${calc:…}` evaluates arithmetic and nothing else."""

import pytest
from omegaconf import OmegaConf

from llama_c4.config.composition.interpolation import calculate, register_resolver
from llama_c4.config.errors import ConfigError
from llama_c4.run.compose import compose_config


@pytest.mark.parametrize(
    ("expression", "expected"),
    [("8 * 320 // 3", 853), ("2 ** -2", 0.25), ("max(1, round(sqrt(10)))", 3), ("(7 % 4 - 1) / 4", 0.5)],
)
def test_arithmetic_follows_python(expression, expected):
    assert repr(calculate(expression)) == repr(expected)


@pytest.mark.parametrize(
    "expression",
    [
        "abs(1)",
        "(1).real",
        "'a' * 3",
        "True",
        "x",
        "9 ** 9 ** 9",
        "1e999",
        "1 / 0",
        "(-1) ** 0.5",
        "",
        "1+" * 300 + "1",
    ],
    ids=lambda expression: expression[:12],
)
def test_everything_else_is_rejected(expression):
    with pytest.raises(ValueError, match="cannot calculate"):
        calculate(expression)


def test_setting_is_calculated_from_other_settings():
    assert compose_config(["optim.lr='${calc:0.32 / ${model.hidden_size}}'"]).optim.lr == 0.32 / 320
    with pytest.raises(ConfigError, match=r"optim\.lr.*cannot calculate"):
        compose_config(["optim.lr=${calc:1/0}"])


@pytest.mark.filterwarnings("error")
def test_resolver_is_registered_without_a_deprecation_warning():
    OmegaConf.clear_resolver("calc")
    register_resolver()
    assert OmegaConf.create({"a": "${calc:2 * 3}"}).a == 6


def test_unset_variable_error_explains_when_variables_are_read():
    with pytest.raises(ConfigError, match=r"LLAMA_C4_UNSET is not set.*submit.*Export LLAMA_C4_UNSET"):
        compose_config(["data.cache_dir=${oc.env:LLAMA_C4_UNSET}/cache"])
