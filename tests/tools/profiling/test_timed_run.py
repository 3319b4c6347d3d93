"""Short training runs for measurements."""

from __future__ import annotations

import pytest

from llama_c4.config.errors import TrainingError
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.tools.profiling.timed_run import train_briefly
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS
from llama_c4.training_plan import Update
from tests.micro_run import DATA, SHAPE


@pytest.mark.slow
@pytest.mark.parametrize("accumulator", ACCUMULATORS)
def test_full_batch_trains_with_every_accumulator(accumulator: str) -> None:
    overrides = ["trainer=full_batch", f"trainer.accumulator={accumulator}", "data.fixed_tokens=512"]
    config = compose_config([*SHAPE, *DATA, *overrides, "runtime=cpu", "runtime.threads=1"])
    done: list[Update] = []
    train_briefly(config, build_runtime(config.runtime), 2, done.append)
    assert [update.number for update in done] == [1, 2]


def test_auxiliary_losses_are_part_of_the_measured_update() -> None:
    unusable_loss = "+aux_losses.a._target_=tests.end_to_end.extensions.plugins.detached"
    config = compose_config([*SHAPE, *DATA, unusable_loss, "runtime=cpu", "runtime.threads=1"])
    with pytest.raises(TrainingError, match=r"aux_losses\.a"):
        train_briefly(config, build_runtime(config.runtime), 1, lambda update: None)
