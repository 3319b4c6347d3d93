"""Formatting of values, durations and paths."""

import math
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.formatting import format_duration, format_value, quote_path, to_hydra_value


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (None, "–"),
        (math.inf, "–"),
        (0.04, "0.0 s"),
        (9.94, "9.9 s"),
        (59.4, "59 s"),
        (59.7, "1 min 0 s"),
        (410.2, "6 min 50 s"),
        (3600, "1 h 0 min"),
        (180_000, "2 d 2 h"),
    ],
)
def test_duration_uses_its_two_largest_units(seconds: float | None, text: str) -> None:
    assert format_duration(seconds) == text


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "null"),
        (True, "true"),
        (0.0056, "0.0056"),
        (1e-08, "1e-08"),
        (2.0, "2.0"),  # stays a float
        ((1, None, 2.5), "[1,null,2.5]"),
        ({"top": [1]}, "{top:[1]}"),
        ("it's", "'it\\'s'"),
        (["a", "null", ""], "[a,'null','']"),
    ],
)
def test_values_are_formatted_in_override_syntax(value: Any, text: str) -> None:
    assert to_hydra_value(value) == text
    assert format_value(value) == (value if isinstance(value, str) else text)


@pytest.mark.parametrize(
    ("path", "word"),
    [("outputs/a b", "'outputs/a b'"), ("-x", "./-x"), ("=x", "./=x"), ("/tmp/=x", "/tmp/=x"), ("~x", "'./~x'")],
)
def test_paths_are_quoted_for_the_shell(path: str, word: str) -> None:
    assert quote_path(Path(path)) == word
