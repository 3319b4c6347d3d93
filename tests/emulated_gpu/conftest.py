"""Fixtures that count launches, synchronizations and memory on the emulated GPU, without computing values."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import pytest

from tests.emulated_gpu.counting import count_updates
from tests.emulated_gpu.machine import EmulatedGpus


@pytest.fixture(scope="session")
def trained(emulated: EmulatedGpus) -> Callable[..., dict[str, Any]]:
    """`trained(num_updates, overrides)` returns the result of `count_updates`, cached for the session."""
    return cache(lambda num_updates, overrides: emulated.call(count_updates, num_updates, overrides.split()))
