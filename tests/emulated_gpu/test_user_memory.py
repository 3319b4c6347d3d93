"""The GPU memory of custom models and auxiliary losses is measured, and their default batch sizes fit."""

import os
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn

from llama_c4.config.schema import RunConfig
from llama_c4.run.checks.memory_probe import measure_memory
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.runtime.hardware.memory import release_gpu_memory
from tests.emulated_gpu.comparison import LLAMA, Gpus, assert_exit, measure_difference, train, train_on_gpus
from tests.emulated_gpu.counting import train_without_values
from tests.emulated_gpu.machine import EmulatedGpus
from tests.emulated_gpu.operators import stop_computing
from tests.tiers import release_after_first_case
from tests.tools.profiling.brief_training import train_briefly

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]

EXAMPLES = {
    "z_loss": "model.num_layers=1 +aux_losses.z._target_=examples.z_loss.ZLoss",
    "squared_relu": "model.num_layers=1 model._target_=examples.squared_relu.SquaredReLU",
    "my_model": "model._target_=examples.my_model.Transformer model.num_layers=1 model.width=320",
    "gpt2": "model._target_=examples.gpt2.GPT2 model.n_layer=1",
}
"""The examples of models and losses, with one layer."""


def predict_and_train(overrides: list[str]) -> tuple[int, int]:
    """Return the predicted and the actual peak of eager updates with two micro-batches of 128 sequences."""
    stop_computing()
    run = ["model=20m", "data=markov", "runtime=gpu", "runtime.compile=false", "training.batch_tokens=262144"]
    config = compose_config([*run, *overrides])
    runtime = build_runtime(config.runtime)
    with patch("llama_c4.run.checks.memory_probe.MAX_PROBE_FRACTION", 0.025):  # 3.5 GiB, so that it must extrapolate
        predicted_bytes = measure_memory(config, runtime).estimate_training(config, 128)
    release_gpu_memory()
    runtime.reset_peak_memory()
    train_briefly(config, runtime, 2, lambda update: None)
    return predicted_bytes, torch.cuda.max_memory_allocated()


@release_after_first_case
@pytest.mark.parametrize("example", ["z_loss", "squared_relu"])
def test_small_passes_predict_the_peak_of_a_full_micro_batch(example: str, emulated: EmulatedGpus) -> None:
    predicted_bytes, peak_bytes = emulated.call(predict_and_train, EXAMPLES[example].split())
    print(f"predicted {predicted_bytes / 2**30:.2f} GiB, allocated {peak_bytes / 2**30:.2f} GiB")
    assert predicted_bytes == pytest.approx(peak_bytes, rel=0.05)


def train_without_comparisons(overrides: list[str]) -> int:
    """Skip the checks that compare a custom model's results, which are arbitrary without values."""
    with (
        patch("llama_c4.run.checks.model.check_shortcuts", lambda config, runtime: runtime),
        patch("llama_c4.run.checks.model._ModelCheck._differ", return_value=False),
    ):
        return train_without_values(overrides)


@pytest.mark.parametrize(
    ("example", "compiles"),
    [("z_loss", "false"), *(pytest.param(example, "auto", marks=pytest.mark.release) for example in EXAMPLES)],
)
def test_an_example_trains_in_24_gb_with_the_default_batch_sizes(
    example: str, compiles: str, emulated: EmulatedGpus, tmp_path: Path
) -> None:
    # Updates of 128, 128 and 127 sequences. The validation split also ends with a short batch, of 127 sequences.
    overrides = ["training.total_tokens=392192", "training.epoch_tokens=392192", "data.validation_tokens=261000"]
    overrides += ["model=20m", "data=markov", "data.train_tokens=400000", "data.shard_tokens=65536"]
    overrides += [f"data.cache_dir={tmp_path / 'cache'}", f"run.output_dir={tmp_path / 'runs'}"]
    overrides += [*EXAMPLES[example].split(), f"runtime.compile={compiles}"]
    environment = os.environ | {"EMULATED_GPU_MIB": "22888"}  # 24e9 bytes
    process = emulated.start_function(train_without_comparisons, overrides, environment=environment)
    assert process.wait() == 0, "".join(process.output())
    log = next(tmp_path.glob("runs/*/run.log")).read_text()
    print(log)
    assert "measuring it" not in log
    if example == "squared_relu":  # it keeps the chunked loss, and with it the baseline's size
        assert "micro-batches of 128" in log


class Drifting(nn.Module):
    """A loss whose value depends on the random numbers and on all earlier calls."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("num_calls", torch.zeros(()))

    def forward(self, logits: Tensor) -> Tensor:
        self.num_calls += 1
        return self.num_calls.clone() * (torch.rand_like(logits) * logits.square()).mean()


def train_without_probe(config: RunConfig) -> int:
    with patch("llama_c4.run.startup.should_measure_memory", return_value=False):
        return train(config)


@pytest.mark.release
def test_measuring_changes_no_result(gpus: Gpus, toy: list[str], tmp_path: Path) -> None:
    overrides = [*toy, *LLAMA, f"+aux_losses.drift._target_={__name__}.Drifting"]
    assert_exit(train_on_gpus(gpus(1), 1, overrides))
    assert_exit(train_on_gpus(gpus(1), 1, [*overrides, "run.name=unmeasured"], function=train_without_probe))
    assert measure_difference(tmp_path / "run", tmp_path / "unmeasured") == 0


def compare_pairs(logits: Tensor) -> Tensor:
    return (logits[0] - logits[1]).square().mean()


def test_a_loss_that_fails_on_one_sequence_trains_with_a_warning(gpus: Gpus, toy: list[str], tmp_path: Path) -> None:
    assert_exit(train_on_gpus(gpus(1), 1, [*toy, *LLAMA, f"+aux_losses.pairs._target_={__name__}.compare_pairs"]))
    assert "IndexError" in (tmp_path / "run/run.log").read_text()
