"""Reading and setting torchrun's environment variables."""

from __future__ import annotations

import os

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.runtime.torchrun_env import TORCHRUN_ENV_VARS, RankInfo, override_environment, read_rank_info


def set_variables(monkeypatch: pytest.MonkeyPatch, *values: str) -> None:
    for name, value in zip(TORCHRUN_ENV_VARS, (*values, "127.0.0.1", "29500"), strict=True):
        monkeypatch.setenv(name, value)


def test_rank_info_is_read_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    set_variables(monkeypatch, "5", "8", "1", "4")
    assert read_rank_info() == RankInfo(rank=5, size=8, local_rank=1, local_size=4)
    monkeypatch.delenv("RANK")
    assert read_rank_info() == RankInfo()


@pytest.mark.parametrize(
    "values", [("x", "2", "0", "2"), ("", "2", "0", "2"), ("0", "0", "0", "0"), ("2", "2", "0", "2")]
)
def test_invalid_rank_variables_are_rejected(values: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    set_variables(monkeypatch, *values)
    with pytest.raises(ConfigError, match=f"RANK={values[0]} WORLD_SIZE={values[1]} .* torchrun"):
        read_rank_info()


def test_overridden_variables_are_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MASTER_PORT", "29500")
    monkeypatch.delenv("RANK", raising=False)
    with override_environment({"MASTER_PORT": "1", "RANK": "0"}):
        assert (os.environ["MASTER_PORT"], os.environ["RANK"]) == ("1", "0")
    assert os.environ["MASTER_PORT"] == "29500" and "RANK" not in os.environ
