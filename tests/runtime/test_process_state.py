"""Temporary changes of the environment."""

import os

import pytest

from llama_c4.runtime.process_state import override_environment


def test_overridden_variables_are_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MASTER_PORT", "29500")
    monkeypatch.delenv("RANK", raising=False)
    with override_environment({"MASTER_PORT": "1", "RANK": "0"}):
        assert (os.environ["MASTER_PORT"], os.environ["RANK"]) == ("1", "0")
    assert os.environ["MASTER_PORT"] == "29500" and "RANK" not in os.environ
