"""Records round-trip through strict JSON."""

import json
import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from llama_c4.storage.metrics.records import FIELDS_BY_KIND, check_record, from_line, from_strict, to_line, to_strict

NAN, INF = math.nan, math.inf


def reject_constant(word: str) -> None:
    raise AssertionError(f"a bare {word}")


@pytest.mark.parametrize(("value", "word"), [(NAN, "nan"), (INF, "inf"), (-INF, "-inf")])
def test_non_finite_number_becomes_null_with_a_sibling_field(value: float, word: str) -> None:
    assert to_strict({"loss": value, "update": 3}) == {"loss": None, "loss_nonfinite": word, "update": 3}


VALUES = st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.text())


@pytest.mark.slow
@given(record=st.dictionaries(st.text().filter(lambda key: not key.endswith("_nonfinite")), VALUES))
def test_record_round_trips_through_strict_json(record: dict[str, Any]) -> None:
    line = to_line(record)
    assert line.count(b"\n") == 1 and line.endswith(b"\n")
    json.loads(line, parse_constant=reject_constant)
    decoded = from_line(line)
    assert repr(sorted(decoded.items())) == repr(sorted(record.items()))  # repr: nan equals nan, -0.0 differs from 0.0
    assert repr(from_strict(to_strict(record))) == repr(decoded)


@pytest.mark.parametrize("line", [b"", b"{", b'{"a": NaN}', b'{"a": Infinity}', b"[1]", b"3", b"\xff{}", b"{} {}"])
def test_invalid_line_is_rejected(line: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        from_line(line)


@pytest.mark.parametrize("kind", FIELDS_BY_KIND)
def test_record_with_a_missing_field_is_rejected(kind: str) -> None:
    record: dict[str, Any] = dict.fromkeys(FIELDS_BY_KIND[kind], 1.0) | {"kind": kind}
    check_record(record | {"more": 2})
    for field in set(record) - {"kind"}:
        with pytest.raises(ValueError, match=f"of kind '{kind}' lacks {field}"):
            check_record({key: value for key, value in record.items() if key != field})


def test_record_without_a_kind_or_with_non_scalars_is_rejected() -> None:
    with pytest.raises(ValueError, match="lacks kind"):
        check_record({"update": 1})
    with pytest.raises(ValueError, match=r"\{'spectrum': 'list'\}"):
        check_record({"kind": "curvature", "spectrum": [1.0]})
