"""A minimal Muon benchmark: all candidates take the same steps."""

import pytest

from llama_c4.tools.benchmark import muon
from tests.tools.benchmark.commands import Compare


@pytest.mark.slow
def test_all_candidates_take_the_same_steps(compare: Compare) -> None:
    _, record = compare(muon, "--model tiny --threads 1 --rounds 1 --warmup 0")
    rows = record["results"]
    assert list(rows) == ["torch", "float32", "bfloat16"]
    for row in rows.values():
        assert row["values"] == pytest.approx(rows["torch"]["values"], rel=1e-4)
