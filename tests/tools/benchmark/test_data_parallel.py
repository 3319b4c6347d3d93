"""A minimal data-parallel benchmark: a plain DDP loop and llama_c4 train the same model."""

import math

import pytest

from llama_c4.tools.benchmark import data_parallel
from tests.tools.benchmark.commands import Compare


@pytest.mark.slow
def test_both_loops_reach_the_same_loss(compare: Compare) -> None:
    _, record = compare(data_parallel, "--context-length 8 --micro-batch-size 1 --rounds 2 --warmup 1")
    plain, ours = record["results"]["ddp"], record["results"]["ours"]
    assert ours["loss"] == pytest.approx(plain["loss"], rel=1e-4) and ours["loss"] < math.log(4096) - 0.5
    assert len(ours["seconds"]) == 2 and ours["ratio"][1] <= ours["ratio"][0] <= ours["ratio"][2]


def test_ratio_has_the_t_interval_of_the_log_ratios() -> None:
    """The log ratios 0 and 2 have mean 1 and standard error 1, and t(0.975, 1) = 12.7062."""
    estimate = data_parallel.estimate_ratio([3, 5 * math.e**2], [3, 5])
    assert list(map(math.log, estimate)) == pytest.approx([1, -11.7062, 13.7062], abs=1e-4)
