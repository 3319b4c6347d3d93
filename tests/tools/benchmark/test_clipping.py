"""A minimal clipping benchmark: torch and llama_c4 take the same steps."""

import pytest

from llama_c4.tools.benchmark import clipping
from tests.tools.benchmark.commands import Compare


@pytest.mark.slow
def test_both_candidates_take_the_same_steps_and_are_recorded(compare: Compare) -> None:
    _, record = compare(clipping, "--model tiny --rounds 2 --warmup 1")
    assert (record["benchmark"], record["model"], record["rounds"]) == ("clipping", "tiny", 2)
    torchs, ours = record["results"]["torch"], record["results"]["ours"]
    assert len(ours["seconds"]) == 2 and ours["values"] == pytest.approx(torchs["values"], rel=1e-6)
