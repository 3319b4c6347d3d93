"""An incompatible NVIDIA driver is reported, but never blocks a run that chose the CPU."""

import errno
import os
import re
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.runtime.device_and_precision import build_runtime, check_training_gpu
from llama_c4.runtime.hardware import nvidia_driver
from llama_c4.runtime.hardware.nvidia_driver import has_kernels_for
from tests.micro_run import micro_overrides
from tests.runtime.configs import config
from tests.runtime.hardware.driver_errors import TOO_OLD, fail_cuda_init

UNEXPECTED = "Unexpected error from cudaGetDeviceCount(). Did you run some cuda functions before …? Error "
UNKNOWN = "CUDA unknown error - this may be due to an incorrectly set up environment"
MISMATCH = UNEXPECTED + "803: system has unsupported display driver / cuda driver combination"


@pytest.fixture(autouse=True)
def _old_driver(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Simulate a machine with a GPU, driver 550 and torch for CUDA 13, which reports that the driver is too old."""
    for name in ("CUDA_VISIBLE_DEVICES", "SLURM_JOB_ID"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(nvidia_driver, "NVIDIA_DRIVER", tmp_path / "version")
    monkeypatch.setattr(nvidia_driver, "WSL_DRIVER", tmp_path / "libcuda.so.1")
    monkeypatch.setattr(nvidia_driver, "DEV_DIR", tmp_path)
    (tmp_path / "version").write_text(
        "NVRM version: NVIDIA UNIX x86_64 Kernel Module  550.54.15  Tue Mar  5 22:23:56 UTC 2024\n"
        "GCC version:  gcc version 12.2.0 (Debian 12.2.0-14)\n"
    )
    (tmp_path / "nvidia0").touch()
    fail_cuda_init(monkeypatch, TOO_OLD)


def resolve_device(choice: str) -> str:
    return build_runtime(config(device=choice)).device.type


@pytest.mark.parametrize("choice", ["auto", "cuda"])
def test_old_driver_is_rejected_with_version_and_hints(choice: str) -> None:
    with pytest.raises(ConfigError) as caught:
        resolve_device(choice)
    message = str(caught.value)
    assert message.startswith(f"runtime.device={choice}: torch {torch.__version__}, built for CUDA 13.0, ")
    assert re.search(r"driver 550\.54\.15 .*too old.*driver 580.*llama_c4 0\.23\.0", message)
    assert "set runtime.device=cpu" in message and "\n" not in message
    assert resolve_device("cpu") == "cpu"


@pytest.mark.parametrize(("capability", "is_old"), [((7, 0), True), ((12, 0), False)])
def test_only_a_gpu_before_the_t4_is_referred_to_the_last_release_for_it(
    capability: tuple[int, int], is_old: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "init", lambda: None)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: capability)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: "a GPU")
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_75", "sm_90"])
    monkeypatch.setattr("llama_c4.runtime.device_and_precision.has_fast_bfloat16", lambda device: False)
    with pytest.raises(ConfigError, match=r"runtime\.device=cpu") as caught:
        resolve_device("auto")
    assert ("llama_c4 0.23.0" in str(caught.value)) == is_old
    assert ("newer CUDA" in str(caught.value)) != is_old


def test_driver_mismatch_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    fail_cuda_init(monkeypatch, MISMATCH)
    with pytest.raises(ConfigError, match=r"driver 550.54.15 \(system has .* combination\)"):
        resolve_device("auto")


@pytest.mark.parametrize(
    "variables",
    [{"CUDA_VISIBLE_DEVICES": ""}, {"CUDA_VISIBLE_DEVICES": "-1"}, {"CUDA_VISIBLE_DEVICES": "NoDevFiles"},
     {"SLURM_JOB_ID": "7"}],
)  # fmt: skip
def test_hidden_gpus_select_the_cpu(variables: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    check_training_gpu(config(device="auto"))
    assert resolve_device("auto") == "cpu"


def test_old_driver_is_rejected_in_a_gpu_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    for devices in ("2,3", "GPU-8a"):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", devices)
        with pytest.raises(ConfigError, match="NVIDIA driver 550"):
            resolve_device("auto")


def test_auto_selects_cpu_if_no_gpu_can_be_opened(tmp_path: Path) -> None:
    (tmp_path / "nvidia0").unlink()
    (tmp_path / "nvidiactl").touch()
    (tmp_path / "nvidia1").mkdir()  # cannot be opened for writing, even by root
    check_training_gpu(config(device="auto"))
    assert resolve_device("auto") == "cpu"


@pytest.mark.parametrize(
    "reason",
    ["No CUDA GPUs are available", "Found no NVIDIA driver on your system.", "CUDA unknown error - this may be …",
     UNEXPECTED + "802: system not yet initialized"],
)  # fmt: skip
def test_other_cuda_errors_fall_back_to_cpu_outside_training(reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fail_cuda_init(monkeypatch, reason)
    assert resolve_device("auto") == "cpu"
    with pytest.raises(ConfigError, match=r"no CUDA device.*runtime.device=cpu .* GPU"):
        resolve_device("cuda")


@pytest.mark.parametrize("choice", ["auto", "cuda"])
def test_training_rejects_a_driver_that_does_not_start(choice: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fail_cuda_init(monkeypatch, UNKNOWN)
    with pytest.raises(ConfigError, match=rf"runtime.device={choice}: .*CUDA unknown error.*runtime.device=cpu"):
        check_training_gpu(config(device=choice))
    check_training_gpu(config(device="cpu"))
    monkeypatch.setattr(torch.version, "cuda", None)
    check_training_gpu(config(device=choice))


def test_device_files_are_opened_only_if_cuda_has_no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    may_open_gpu = Mock(return_value=False)
    monkeypatch.setattr("llama_c4.runtime.device_and_precision.may_open_gpu", may_open_gpu)
    for is_available in (True, False):
        monkeypatch.setattr(torch.cuda, "is_available", Mock(return_value=is_available))
        check_training_gpu(config(device="auto"))
        assert may_open_gpu.called != is_available


def test_wsl_trains_on_the_cpu_unless_it_has_an_nvidia_driver(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    fail_cuda_init(monkeypatch, UNKNOWN)
    (tmp_path / "version").unlink()
    (tmp_path / "nvidia0").rename(tmp_path / "dxg")
    check_training_gpu(config(device="auto"))
    (tmp_path / "libcuda.so.1").touch()
    with pytest.raises(ConfigError, match="CUDA unknown error"):
        check_training_gpu(config(device="auto"))


@pytest.mark.slow
def test_a_run_and_a_sweep_do_not_start_without_the_driver_but_preflight_passes(
    micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_cuda_init(monkeypatch, UNKNOWN)
    overrides = [*micro_overrides(micro_cache, tmp_path / "runs"), "runtime.device=auto"]
    assert main(["preflight", *overrides]) == 0
    assert main(["train", *overrides]) == 2
    assert main(["train", "-m", *overrides]) == 1
    assert not list(tmp_path.glob("runs/*/status.json"))


def test_binaries_cover_their_major_version_and_ptx_covers_all_later_gpus() -> None:
    built = ["sm_75", "sm_80", "sm_90a", "sm_100"]
    gpus = [(6, 1), (7, 0), (7, 5), (8, 9), (9, 0), (10, 3), (12, 0)]
    assert [gpu for gpu in gpus if not has_kernels_for(gpu, built)] == [(6, 1), (7, 0), (12, 0)]
    assert [gpu for gpu in gpus if not has_kernels_for(gpu, [*built, "compute_100"])] == [(6, 1), (7, 0)]
    assert has_kernels_for((7, 0), [])


def test_device_file_that_fails_is_a_broken_gpu_unless_access_is_denied(monkeypatch):
    def fail_to_open(*_):
        raise OSError(number, os.strerror(number))

    fail_cuda_init(monkeypatch, UNKNOWN)
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", fail_to_open)
        number = errno.EPERM
        check_training_gpu(config(device="auto"))
        number = errno.EIO
        with pytest.raises(ConfigError, match=r"runtime\.device=cpu"):
            check_training_gpu(config(device="auto"))
