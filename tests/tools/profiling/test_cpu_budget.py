"""Shrinking benchmarks to the CPU budget."""

import pytest

from llama_c4.run.compose import compose_config
from llama_c4.tools.profiling.protocol import BenchmarkSize, fit_to_cpu_budget


@pytest.mark.parametrize(
    ("overrides", "cores", "expected"),
    [
        # At 154 MFLOP per target, 1e12 FLOP cover 6 sequences of 1024.
        (["model=20m", "training.micro_batch_size=4"], 2, BenchmarkSize(4 * 1024, 1, 1)),
        (["model=20m", "training.micro_batch_size=32"], 2, BenchmarkSize(32 * 1024, 1, 1)),
        (["model=20m", "training.micro_batch_size=4"], 128, BenchmarkSize(128 * 1024, 3, 3)),
        (["model=20m", "topology=packed4_awc"], 2, BenchmarkSize(128 * 1024, 1, 1)),
        (["model=tiny", "training.batch_tokens=256"], 2, BenchmarkSize(256, 20, 100)),
    ],
)
def test_only_slow_runs_are_shortened(overrides: list[str], cores: int, expected: BenchmarkSize) -> None:
    assert fit_to_cpu_budget(compose_config(overrides), warmup=20, updates=100, cores=cores) == expected
