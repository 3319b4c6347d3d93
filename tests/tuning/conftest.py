"""Fixtures for tests that measure training runs."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from llama_c4.tuning import measure
from llama_c4.tuning.interleave import Candidate, Result, take_turns


@pytest.fixture(autouse=True)
def _forks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Training runs too are measured in forks: the seconds in which torch is imported are no test's concern."""

    def in_forks(candidates: Mapping[str, Candidate], *, limit_seconds: float, forks: bool) -> dict[str, Result]:
        return take_turns(candidates, limit_seconds=limit_seconds)

    monkeypatch.setattr(measure, "take_turns", in_forks)
