"""The record of a custom optimizer's weight decay that the user has not chosen."""

from pathlib import Path

import pytest

from llama_c4.config.stored import to_yaml
from llama_c4.run.compose import compose_config

ADAM = "optim._target_=torch.optim.AdamW"


@pytest.mark.parametrize("overrides", [["optim=soap"], ["optim=schedule_free"], [ADAM, "optim.weight_decay=0"]])
def test_a_preset_or_an_override_chooses_the_decay(overrides: list[str]) -> None:
    assert not vars(compose_config(overrides).optim)["is_decay_unset"]


@pytest.mark.slow
@pytest.mark.parametrize(("line", "is_unset"), [("", True), ("weight_decay: 0.0", False)])
def test_a_file_chooses_the_decay(tmp_path: Path, line: str, is_unset: bool) -> None:
    (tmp_path / "optim").mkdir()
    (tmp_path / "optim/mine.yaml").write_text(f"_target_: torch.optim.AdamW\n{line}")
    assert vars(compose_config([f"--config-dir={tmp_path}", "optim=mine"]).optim)["is_decay_unset"] is is_unset


def test_a_saved_config_chooses_the_decay(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(to_yaml(compose_config([ADAM, "optim.weight_decay=0"])))
    assert not vars(compose_config([f"--config-path={tmp_path}/config.yaml"]).optim)["is_decay_unset"]
