"""Default settings on GPUs with less memory or fewer features than an H200."""

import os
from pathlib import Path

import pytest
import torch

from llama_c4.run.compose import compose_config
from llama_c4.tools.benchmark.gpu_suite import build_run_overrides
from llama_c4.tools.profiling.timed_run import resolve_settings
from tests.emulated_gpu.counting import train_without_values
from tests.emulated_gpu.machine import EmulatedGpus
from tests.emulated_gpu.operators import stop_computing

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]

SHORT_RUN = """data=markov data.train_tokens=300000 data.validation_tokens=200000 data.shard_tokens=65536
training.total_updates=2 training.epoch_updates=2"""


def start(emulated: EmulatedGpus, folder: Path, model: str, **variables: str) -> dict:
    overrides = [model, *SHORT_RUN.split(), f"data.cache_dir={folder / 'cache'}", f"run.output_dir={folder / 'runs'}"]
    process = emulated.start_function(train_without_values, overrides, environment=os.environ | variables)
    return {"code": process.wait(), "output": "".join(process.output())}


@pytest.mark.release
def test_20m_trains_in_8_gb_without_bfloat16_and_without_a_compiler(emulated: EmulatedGpus, tmp_path: Path) -> None:
    # Both caches must be empty: Triton does not need a C compiler once its driver module is cached.
    no_compiler = {
        "CC": "/bin/false",
        "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "compiled"),
        "TRITON_CACHE_DIR": str(tmp_path / "triton"),
    }
    result = start(emulated, tmp_path, "model=20m", EMULATED_GPU_SM="75", EMULATED_GPU_MIB="7800", **no_compiler)
    assert result["code"] == 0, result["output"]
    assert "runtime.compile=auto" in result["output"] and "Python.h" in result["output"]
    log = next(tmp_path.glob("runs/*/run.log")).read_text()
    for choice in ("runtime.precision=auto", "float32", "training.micro_batch_size=16", "runtime.compile=false"):
        assert choice in log


def test_a_gpu_without_kernels_in_this_torch_build_is_rejected(emulated: EmulatedGpus, tmp_path: Path) -> None:
    result = start(emulated, tmp_path, "model=tiny", EMULATED_GPU_SM="70")
    assert result["code"] == 2 and "runtime.device=auto" in result["output"] and "T4" in result["output"]


def train_with_cudnn(overrides: list[str]) -> int:
    torch.backends.cudnn.enabled = True
    return train_without_values(overrides)


@pytest.mark.parametrize(
    ("settings", "exit_code", "num_warnings"),
    [
        ("runtime.compile=false", 0, 1),
        pytest.param("runtime.compile=true", 0, 1, marks=pytest.mark.release),
        pytest.param("runtime.compile=false runtime.attention=flash", 0, 0, marks=pytest.mark.release),
        pytest.param("runtime.compile=false runtime.attention=cudnn", 2, 0, marks=pytest.mark.release),
    ],
)
def test_a_failing_cudnn_is_avoided_unless_it_was_selected(
    settings: str, exit_code: int, num_warnings: int, emulated: EmulatedGpus, tmp_path: Path
) -> None:
    overrides = ["model=tiny", "model.num_layers=1", *settings.split(), *SHORT_RUN.split()]
    overrides += [f"data.cache_dir={tmp_path / 'cache'}", f"run.output_dir={tmp_path / 'runs'}"]
    environment = os.environ | {"EMULATED_BROKEN_CUDNN": "92800"}
    process = emulated.start_function(train_with_cudnn, overrides, environment=environment)
    assert process.wait() == exit_code, process.output()
    output = "".join(process.output())
    assert output.count("cuDNN's attention fails") == num_warnings and "Traceback" not in output


def resolve_without_values(overrides: list[str]) -> dict:
    stop_computing()
    return resolve_settings(compose_config(overrides))


@pytest.mark.release
def test_benchmarks_start_with_the_settings_that_training_fits_to_the_gpu(emulated: EmulatedGpus) -> None:
    small_gpu = {"EMULATED_GPU_SM": "75", "EMULATED_GPU_MIB": "7800"}
    for overrides in (["model=20m"], build_run_overrides("20m", is_trial=False)):
        defaults = emulated.call(resolve_without_values, overrides, **small_gpu)
        settings = defaults["machine_settings"]
        assert defaults["device"] == "cuda" and settings["runtime.compile"] is True
        assert settings["training.micro_batch_size"] < 128
