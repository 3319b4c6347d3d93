"""An override of the budget, epoch length or warm-up displaces the alternative keys."""

from operator import attrgetter
from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import parse_config, to_yaml
from llama_c4.config.validation.exclusive_keys import EXCLUSIVE_KEYS
from llama_c4.run.compose import compose_config

BASES = [[], ["model=50m"], ["experiment=demo"], ["topology=packed4_awc"], ["trainer=full_batch"]]
BASES += [["lr_schedule=cosine_5pct"], ["training.total_updates=null", "training.epoch_updates=null"]]
VALUES = {
    key: "0.5" if key.endswith(("parameter", "fraction")) else "8192" for k in EXCLUSIVE_KEYS.values() for key in k
}


def given(config: RunConfig, quantity: str) -> dict[str, float]:
    """Return the non-null keys among a quantity's alternatives."""
    return {key: value for key in EXCLUSIVE_KEYS[quantity] if (value := attrgetter(key)(config)) is not None}


@pytest.mark.parametrize("base", BASES, ids=" ".join)
@pytest.mark.parametrize("quantity", EXCLUSIVE_KEYS)
def test_override_displaces_the_preset_alternative(base: list[str], quantity: str) -> None:
    for key in EXCLUSIVE_KEYS[quantity]:
        kept = [override for override in base if not override.startswith(f"{key}=")]
        config = compose_config([*kept, f"{key}={VALUES[key]}"])
        assert given(config, quantity) == {key: float(VALUES[key])}


def test_explicit_null_alternative_is_still_accepted() -> None:
    short = compose_config(["training.total_tokens=8192"])
    assert compose_config(["training.tokens_per_parameter=null", "training.total_tokens=8192"]) == short


@pytest.mark.slow
def test_a_tokenizer_without_revisions_displaces_the_one_of_the_preset(tmp_path: Path) -> None:
    assert compose_config(["data.tokenizer=my.json"]) == compose_config(
        ["data.tokenizer=my.json", "data.tokenizer_revision=null"]
    )
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment" / "mine.yaml").write_text("data: {tokenizer: my.json}")
    config = compose_config([f"--config-dir={tmp_path}", "experiment=mine"])
    assert config == compose_config(["data.tokenizer=my.json"])
    assert "data.tokenizer_revision=null" not in to_overrides(config)
    with pytest.raises(ConfigError) as caught:
        compose_config(["data=markov", "data.tokenizer=my.json"])
    assert len(caught.value.messages) == 1


@pytest.mark.parametrize("quantity", EXCLUSIVE_KEYS)
def test_two_overridden_alternatives_are_rejected(quantity: str) -> None:
    first, second = EXCLUSIVE_KEYS[quantity][:2]
    with pytest.raises(ConfigError, match=f"{first}=.* and {second}=.*all but one"):
        compose_config([f"{first}={VALUES[first]}", f"{second}={VALUES[second]}"])


def test_override_displaces_a_saved_alternative() -> None:
    saved = to_yaml(compose_config(["lr_schedule=wsd"]))
    config = parse_config(saved, ["training.total_tokens=8192"], source=Path("config.yaml"))
    assert given(config, "the budget") == {"training.total_tokens": 8192}


def test_generated_overrides_omit_displaced_keys() -> None:
    overrides = to_overrides(compose_config(["training.total_tokens=8192", "lr_schedule.warmup_fraction=0.5"]))
    assert overrides[-2:] == ["lr_schedule.warmup_fraction=0.5", "training.total_tokens=8192"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "overrides", "expected"),
    [
        ("training: {total_updates: 5}", [], {"training.total_updates": 5}),
        ("training: {tokens_per_parameter: 3}", [], {"training.tokens_per_parameter": 3}),
        ("training: {total_updates: 5}", ["training.total_tokens=8192"], {"training.total_tokens": 8192}),
        ("run: {name: x}", [], {"training.total_tokens": 655360}),
    ],
)
def test_file_displaces_the_alternative_of_the_file_it_extends(
    settings: str, overrides: list[str], expected: dict[str, float], tmp_path: Path
) -> None:
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment" / "mine.yaml").write_text(f"defaults: [demo, _self_]\n{settings}\n")
    config = compose_config([f"hydra.searchpath=['{tmp_path}']", "experiment=mine", *overrides])
    assert given(config, "the budget") == expected


@pytest.mark.slow
def test_two_alternatives_in_one_file_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment" / "mine.yaml").write_text("training: {total_updates: 5, total_tokens: 5120}\n")
    with pytest.raises(ConfigError, match=r"training.total_tokens=NUMBER or training.total_upd"):
        compose_config([f"hydra.searchpath=['{tmp_path}']", "experiment=mine"])
