"""The warning about a custom optimizer's weight decay that the user has not chosen."""

from __future__ import annotations

from pathlib import Path

import pytest

import llama_c4
from llama_c4.config.stored import to_yaml
from llama_c4.log import log_once
from llama_c4.run.compose import compose_config
from tests.end_to_end.extensions.lab import open_lab

ADAM = "optim._target_=torch.optim.AdamW"
WARNING = "optim.weight_decay is not set"


@pytest.mark.parametrize("overrides", [["optim=soap"], ["optim=schedule_free"], [ADAM, "optim.weight_decay=0"]])
def test_a_preset_or_an_override_chooses_the_decay(overrides: list[str]) -> None:
    assert not vars(compose_config(overrides).optim)["is_decay_unset"]


@pytest.mark.slow
@pytest.mark.parametrize(("line", "is_unset"), [("", True), ("weight_decay: 0.0", False)])
def test_a_file_chooses_the_decay(tmp_path: Path, line: str, is_unset: bool) -> None:
    (tmp_path / "optim").mkdir()
    (tmp_path / "optim/mine.yaml").write_text(f"_target_: torch.optim.AdamW\n{line}")
    assert vars(compose_config([f"--config-dir={tmp_path}", "optim=mine"]).optim)["is_decay_unset"] is is_unset


@pytest.mark.slow
def test_a_sweep_and_the_api_warn_once(
    tmp_path: Path, micro_cache: Path, request: pytest.FixtureRequest, capsys: pytest.CaptureFixture[str]
) -> None:
    with open_lab(tmp_path, micro_cache, request) as lab:
        log_once.cache_clear()
        lab.train("-m", ADAM, "optim.lr=0.01,0.02")
        (warning,) = [line for line in lab.output.splitlines() if WARNING in line]
        assert all(text in warning for text in ("has 0.1", "default is 0.01", "optim.weight_decay=0 "))
        log_once.cache_clear()
        lab.train("-m", ADAM, "optim.lr=0.01,0.02", "optim.weight_decay=0")
        assert WARNING not in lab.output and len(list(Path("outputs").glob("*/result.json"))) == 2  # the same runs
        llama_c4.train(llama_c4.compose(*lab.base, ADAM))
        assert "".join(capsys.readouterr()).count(WARNING) == 1


def test_a_saved_config_chooses_the_decay(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(to_yaml(compose_config([ADAM, "optim.weight_decay=0"])))
    assert not vars(compose_config([f"--config-path={tmp_path}/config.yaml"]).optim)["is_decay_unset"]
