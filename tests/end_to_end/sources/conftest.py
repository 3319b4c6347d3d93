"""Fixtures for runs that start from a source. Every test runs in an empty directory, with its runs in `outputs`."""

from pathlib import Path

import pytest

from tests.micro_run import micro_overrides


@pytest.fixture(autouse=True)
def _empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def base(micro_cache: Path) -> list[str]:
    """The micro run: four epochs of five updates. The logging window of two updates spans the end of epoch 1."""
    return [*micro_overrides(micro_cache, Path("outputs")), "logging.progress=off"]
