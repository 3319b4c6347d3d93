"""A custom class's `init_args` are ordinary settings: overridden, swept, saved and part of the recipe."""

from __future__ import annotations

from pathlib import Path

import pytest

from llama_c4.config.compose import compose_config, load_config, to_yaml
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import build_run_label, list_recipe_differences
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.sweep import plan_sweep

LION = ["optim=custom", "optim.class_path=anywhere.Lion", "optim.lr=0.001"]
BETAS = "optim.init_args.betas=[0.9,0.95]"


def test_arguments_are_saved_and_part_of_the_recipe(tmp_path: Path) -> None:
    config = compose_config([*LION, BETAS, "optim.init_args.inner.eps=1e-8"])
    (tmp_path / "config.yaml").write_text(to_yaml(config))
    assert load_config(tmp_path) == config == compose_config(to_overrides(config))
    changed = load_config(tmp_path, ["optim.init_args.inner.eps=1e-6"])
    assert list_recipe_differences(config, changed) == ["optim.init_args.inner.eps: 1e-08 → 1e-06"]
    assert build_run_label(config).startswith("20m-lion-lr0.001-wd0-s42-")


def test_arguments_are_swept() -> None:
    jobs = plan_sweep([*LION, f"{BETAS},[0.9,0.99]"])
    assert [job.config.optim.init_args for job in jobs] == [{"betas": [0.9, 0.95]}, {"betas": [0.9, 0.99]}]


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ([BETAS], "Select optim=custom"),
        ([*LION, "optim.betas=[0.9,0.95]"], "optim.init_args.betas"),
        ([*LION, "optim.init_args.eps=inf"], "expected a mapping"),
        ([*LION, "optim.class_path=Lion"], "torch.optim.Adagrad"),
        ([*LION, "topology=packed4_awc"], "topology=sync"),
    ],
)
def test_errors_are_reported_before_the_class_is_imported(overrides: list[str], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        compose_config(overrides)
    assert message in str(caught.value)
