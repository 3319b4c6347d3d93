"""A minimal Hessian-vector product benchmark, without the other libraries."""

import pytest

from llama_c4.tools.benchmark import curvature
from tests.tools.benchmark.commands import Compare


@pytest.mark.slow
def test_hvps_are_timed_against_a_gradient_and_match_float64(compare: Compare) -> None:
    names = ["llama_c4", "llama_c4, graph kept"]
    args = "--model tiny --context-length 16 --micro-batch-size 1 --rounds 1 --warmup 0 --candidates"
    _, record = compare(curvature, args, *names)
    assert list(record["results"]) == ["gradient", *names]
    assert not record["results"]["gradient"]["values"]
    for name in names:
        (error,) = record["results"][name]["values"]
        assert error < 2e-6
