"""The generated cases cover what they claim to cover."""

import pytest

from tests.combinations.checks import CHECKS
from tests.combinations.covering import list_levels, list_main_levels, list_missing, list_pairs
from tests.combinations.features import Row, is_supported
from tests.combinations.selection import FIXED_ROWS, list_cases


def list_resumed_rows(seed: int | None) -> list[Row]:
    return [row for row, check in list_cases(seed) if check == "resume"]


def test_fixed_selection_has_every_level_and_fixed_row() -> None:
    assert list_missing(list_resumed_rows(None), list_levels() + FIXED_ROWS) == []


def test_fixed_selection_has_every_check() -> None:
    assert {check for _, check in list_cases(None)} == set(CHECKS)


@pytest.mark.slow
def test_a_seed_gives_every_level_and_supported_pair() -> None:
    pairs = [pair for pair in list_pairs(list_main_levels()) if is_supported(pair)]
    assert list_missing(list_resumed_rows(1), list_levels() + pairs) == []
