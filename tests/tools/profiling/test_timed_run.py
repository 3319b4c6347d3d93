"""Short training runs for measurements."""

from unittest.mock import Mock

import pytest

from llama_c4.config.errors import TrainingError
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.tools.profiling.protocol import MeasuredRun, TimingProtocol
from llama_c4.tools.profiling.timed_run import measure
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS
from llama_c4.training_plan import Update
from tests.micro_run import DATA, SHAPE
from tests.tools.profiling.brief_training import train_briefly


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


@pytest.mark.parametrize(("optimizer", "num_passes"), [("optim=adamw", 1), ("optim._target_=examples.sam.SAM", 2)])
def test_flop_rate_counts_the_passes_of_a_closure(
    optimizer: str, num_passes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("llama_c4.tools.profiling.timed_run.measure_matmul_flops", lambda runtime: 1e12)
    config = compose_config([*SHAPE, *DATA, optimizer, "training.batch_tokens=32", "runtime=cpu", "runtime.threads=1"])
    protocol = TimingProtocol(warmup=1, windows=2, updates=3, use_real_data=False, limit_seconds=60)
    result = measure(MeasuredRun(config), protocol, turns=Mock())
    single_pass_rate = result["targets_per_second"] * result["flops_per_target"]
    assert result["flops_per_second"] == pytest.approx(num_passes * single_pass_rate)
