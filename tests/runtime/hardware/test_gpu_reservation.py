"""A job that has reserved a GPU does not train on the CPU by accident."""

from pathlib import Path

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.log import log_once
from llama_c4.runtime.device_and_precision import check_training_gpu
from tests.micro_run import micro_overrides
from tests.runtime.configs import config
from tests.runtime.hardware.driver_errors import TOO_OLD, fail_cuda_init


@pytest.fixture(autouse=True)
def _cpu_build(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SLURM_GPUS_ON_NODE", "SLURM_JOB_GPUS", "SLURM_STEP_GPUS", "CUDA_VISIBLE_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(torch.version, "cuda", None)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)


@pytest.mark.parametrize(
    "assignment", ["SLURM_GPUS_ON_NODE=1", "SLURM_JOB_GPUS=0", "SLURM_STEP_GPUS=2,3", "LLAMA_C4_JOB_GPUS=1"]
)
def test_a_reserved_gpu_must_be_usable_unless_the_cpu_is_selected(
    assignment: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_training_gpu(config(device="auto"))
    monkeypatch.setenv(*assignment.split("="))
    with pytest.raises(ConfigError, match=f"{assignment}.*without CUDA.*runtime=cpu"):
        check_training_gpu(config(device="auto"))
    check_training_gpu(config(device="cpu"))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    check_training_gpu(config(device="auto"))


@pytest.mark.parametrize(
    ("visible_devices", "reason", "expected"),
    [
        ("", "No CUDA GPUs are available", "CUDA_VISIBLE_DEVICES=''"),
        ("0", TOO_OLD, "too old"),
        ("0", "Found no NVIDIA driver on your system.", "no NVIDIA driver.*hydra.launcher.exclude"),
    ],
)
def test_the_error_gives_the_cause(
    visible_devices: str, reason: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible_devices)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    fail_cuda_init(monkeypatch, reason)
    with pytest.raises(ConfigError, match=expected):
        check_training_gpu(config(device="auto"))


@pytest.mark.slow
def test_training_fails_without_a_run_folder_and_preflight_warns(
    micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "1")
    overrides = [*micro_overrides(micro_cache, tmp_path), "runtime.device=auto"]
    log_once.cache_clear()
    assert main(["preflight", *overrides]) == 0
    assert "SLURM_GPUS_ON_NODE=1" in caplog.text
    assert main(["train", *overrides]) == 2
    assert not (tmp_path / "micro").exists()
