import math

import pytest

from llama_c4.config import formatting


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "–"),
        (0, "0"),
        (999, "999"),
        (1000, "1k"),
        (999_949, "999.9k"),
        (999_960, "1M"),
        (408_071_168, "408.1M"),
        (20_403_520, "20.4M"),
        (3.26e9, "3.3B"),
        (2e12, "2T"),
        (0.0056, "0.0056"),
        (math.nan, "nan"),
        (math.inf, "inf"),
    ],
)
def test_count_has_a_magnitude_suffix(value: float | None, text: str) -> None:
    assert formatting.format_compact(value) == text


@pytest.mark.parametrize(
    ("value", "text"), [(0, "0"), (1250, "1.25k"), (2e6, "2M"), (0.00025, "0.00025"), (3.45, "3.45"), (999, "999")]
)
def test_a_tick_has_all_its_digits(value: float, text: str) -> None:
    assert formatting.format_tick(value) == text


@pytest.mark.parametrize(
    ("seconds", "text"), [(-5, "0 s"), (59, "59 s"), (60, "1 min"), (7199, "1 h"), (86_400, "1 d"), (9e6, "104 d")]
)
def test_age_uses_the_largest_unit(seconds: float, text: str) -> None:
    assert formatting.format_age(seconds) == text


@pytest.mark.parametrize(
    ("part", "total", "text"), [(999, 1000, "99%"), (5, 5, "100%"), (1, None, "–"), (None, 5, "–")]
)
def test_a_hundred_percent_means_done(part: float | None, total: float | None, text: str) -> None:
    assert formatting.format_percent(part, total) == text


def test_control_characters_of_a_name_do_not_reach_the_terminal() -> None:
    assert formatting.escape_control_characters("a\x1b[31mb\tc\nd é 試") == r"a\x1b[31mb\tc\nd é 試"
