"""Put some cases of a parametrized test in a slower tier. CONTRIBUTING.md says which tier a test belongs in."""

import pytest

_ParameterSet = type(pytest.param())


def mark_release(cases, *expensive):
    """Return the cases for `parametrize`, with the marker `release` on the given ones."""
    cases = list(cases)
    assert all(case in cases for case in expensive), "a case of the release tier no longer exists"
    return [pytest.param(case, marks=pytest.mark.release if case in expensive else ()) for case in cases]


def slow_after_first_case(test):
    """Mark every case `slow` except the one that takes the first value of each `parametrize` below this decorator."""
    return _mark_after_first_case(test, pytest.mark.slow)


def release_after_first_case(test):
    """Mark every case `release` except the first. Use it for variants of one check, not for different checks."""
    return _mark_after_first_case(test, pytest.mark.release)


def _mark_after_first_case(test, tier):
    assert any(mark.name == "parametrize" for mark in test.pytestmark), "the test has no cases"
    test.pytestmark = [
        _mark_later_cases(mark, tier) if mark.name == "parametrize" else mark for mark in test.pytestmark
    ]
    return test


def _mark_later_cases(parametrize, tier):
    names, (first_case, *later_cases) = parametrize.args
    has_one_name = isinstance(names, str) and "," not in names
    cases = [first_case]
    for case in later_cases:
        if not isinstance(case, _ParameterSet):
            case = pytest.param(case) if has_one_name else pytest.param(*case)
        cases.append(pytest.param(*case.values, marks=[*case.marks, tier], id=case.id))
    return pytest.mark.parametrize(names, cases, **parametrize.kwargs).mark
