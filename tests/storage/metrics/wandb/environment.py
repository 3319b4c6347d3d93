"""Set W&B's environment variables."""

import pytest


def set_variables(monkeypatch: pytest.MonkeyPatch, **values: object) -> None:
    for name, value in values.items():
        monkeypatch.setenv(f"WANDB_{name.upper()}", str(value))
