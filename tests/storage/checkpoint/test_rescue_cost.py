"""The recovery checkpoint benchmark saves real checkpoints and measures their cost against a baseline."""

from argparse import Namespace
from pathlib import Path

import pytest

from llama_c4.storage.checkpoint.format import verify_checkpoint
from llama_c4.tools.benchmark.rescue import ASYNC, BLOCKING, NO_CHECKPOINT, compute_overhead, measure


@pytest.mark.slow
def test_every_save_mode_is_measured_and_writes_valid_checkpoints(tmp_path: Path) -> None:
    options = Namespace(model="tiny", micro_batch_size=1, context_length=16, micro_steps=1, threads=1, rounds=2)
    seconds = measure(options, tmp_path)
    assert {name: len(rounds) for name, rounds in seconds.items()} == {NO_CHECKPOINT: 2, ASYNC: 2, BLOCKING: 2}
    checkpoints = list((tmp_path / "rescue").iterdir())
    assert len(checkpoints) == 2 and all(verify_checkpoint(path) for path in checkpoints)


def test_cost_is_the_median_difference_over_rounds() -> None:
    baseline, asynchronous = [(0.0, 1.0, 1.0), (0.0, 3.0, 3.0)], [(0.1, 1.5, 2.0), (0.3, 4.5, 4.0)]
    assert compute_overhead(asynchronous, baseline) == pytest.approx([0.2, 1.0, 1.0])
