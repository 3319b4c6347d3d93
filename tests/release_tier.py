"""Put some cases of a parametrized test in the release tier, which `make test-release` runs."""

import pytest


def mark_release(cases, *expensive):
    """Return the cases for `parametrize`, with the marker `release` on the given ones."""
    cases = list(cases)
    assert all(case in cases for case in expensive), "a case of the release tier no longer exists"
    return [pytest.param(case, marks=pytest.mark.release if case in expensive else ()) for case in cases]
