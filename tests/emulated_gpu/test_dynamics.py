"""A full-batch run records the same training dynamics on GPUs as on the CPU."""

from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from llama_c4.config.schema import RunConfig
from llama_c4.dynamics.recording import statistics
from tests.emulated_gpu.comparison import LLAMA, Gpus, assert_exit, measure_difference, train, train_on_gpus
from tests.end_to_end.training.dynamics_comparison import assert_close, read_files
from tests.end_to_end.training.recorded_dynamics import without_times

pytestmark = pytest.mark.slow

# In float64, so that eigenvalues and finite differences can be compared closely. Update 1 has every statistic.
OVERRIDES = [
    *(*LLAMA, "trainer=full_batch", "data.fixed_tokens=128"),
    *("runtime.precision=float64", "dynamics=archive", "dynamics.probe_sequences=2", "dynamics.spectrum=null"),
    *("dynamics.stored_dtype=float32", "dynamics.blocks=null", "training.total_updates=3", "training.epoch_updates=3"),
]
SHORT_SEARCHES = patch.object(statistics, "MAX_PRODUCTS", 2)


def train_with_short_searches(config: RunConfig) -> int:
    with SHORT_SEARCHES:
        return train(config)


@pytest.mark.parametrize("size", [1, 2])
def test_statistics_match_the_cpu(
    size: int, gpus: Gpus, toy: list[str], reference: Callable[..., Path], tmp_path: Path
) -> None:
    assert_exit(train_on_gpus(gpus(size), size, [*toy, *OVERRIDES], function=train_with_short_searches))
    with SHORT_SEARCHES:
        run, expected = tmp_path / "run", reference(*OVERRIDES)
    assert measure_difference(run, expected) <= 1e-12
    assert read_files(expected)
    assert_close(read_files(run), read_files(expected))
    rows = [{key: value for key, value in row.items() if key != "bytes_sent"} for row in without_times(run)]
    assert_close(rows, without_times(expected))
