"""MKL's kernel selection, as reported by MKL_VERBOSE. Uses subprocesses, because MKL chooses once per process."""

import ctypes
import re
import subprocess
from functools import cache
from pathlib import Path

import pytest
import torch

import llama_c4
from llama_c4.config.errors import ConfigError, StoppedError
from llama_c4.runtime.hardware import cpu_tuning
from llama_c4.runtime.hardware.cpu_tuning import configure_mkl
from tests.micro_run import micro_overrides
from tests.runtime.hardware.forks import Arguments, run_in_forks

has_avx512 = pytest.mark.skipif(
    "AVX512" not in torch.backends.cpu.get_cpu_capability() or not torch.backends.mkl.is_available(),
    reason="needs AVX-512 and MKL",
)
AVX512_BANNER = "(Intel(R) AVX-512)"

MATMUL_SCRIPT = """
import sys, torch
from llama_c4.runtime.hardware.cpu_tuning import configure_mkl
if "late" in sys.argv:
    torch.ones(64, 64) @ torch.ones(64, 64)
print("configured:", configure_mkl(sys.argv[1], on_cpu=sys.argv[2] == "cpu"))
print("and by default:", configure_mkl("default", on_cpu=True))
a, b = torch.randn(300, 500), torch.randn(500, 200)
print("error:", float(((a @ b).double() - a.double() @ b.double()).abs().max()))
"""


@cache
def run_matmul_scripts() -> dict[Arguments, subprocess.CompletedProcess[str]]:
    cases = [
        ("avx512", "cpu"),
        ("default", "cpu"),
        ("auto", "cuda"),
        ("auto", "cpu", "late"),
        ("avx512", "cpu", "late"),
    ]
    return run_in_forks(MATMUL_SCRIPT, cases, {"MKL_VERBOSE": "1"})


def run_matmul(*arguments: str) -> str:
    """Run a matmul in a subprocess and return its output, including MKL's verbose banner."""
    done = run_matmul_scripts()[arguments]
    done.check_returncode()
    return done.stdout


@pytest.mark.slow
@has_avx512
def test_avx512_setting_selects_avx512_kernels_on_any_vendor() -> None:
    printed = run_matmul("avx512", "cpu")
    assert "configured: avx512" in printed and "and by default: avx512" in printed  # persists for the process
    assert AVX512_BANNER in printed
    assert float(printed.partition("error: ")[2].split()[0]) < 1e-4  # sums of 500 products of order 1 in float32


@pytest.mark.slow
@has_avx512
def test_default_and_auto_on_gpu_leave_mkl_unchanged() -> None:
    baseline = run_matmul("default", "cpu")
    assert "configured: default" in baseline
    printed = run_matmul("auto", "cuda")
    assert "configured: default" in printed
    assert (AVX512_BANNER in printed) == (AVX512_BANNER in baseline)


@pytest.mark.slow
@has_avx512
def test_avx512_is_rejected_after_the_first_matmul() -> None:
    if AVX512_BANNER in run_matmul("default", "cpu"):
        pytest.skip("MKL already uses these kernels on this CPU")
    assert "configured: default" in run_matmul("auto", "cpu", "late")
    with pytest.raises(subprocess.CalledProcessError) as failed:
        run_matmul("avx512", "cpu", "late")
    assert re.search(r"runtime\.mkl=avx512.*MKL already", failed.value.stderr)


@has_avx512
def test_unknown_mkl_version_is_not_patched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cpu_tuning, "TRAILING_CODE", b"\x85\xc0\x78\x01\x90")
    assert configure_mkl("auto", on_cpu=True) == "default"
    with pytest.raises(ConfigError, match=r"runtime.mkl=avx512, .*MKL version.*runtime.mkl=auto"):
        configure_mkl("avx512", on_cpu=True)


def test_without_avx512_auto_falls_back_and_avx512_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: "AVX2")
    assert configure_mkl("auto", on_cpu=True) == "default"
    with pytest.raises(ConfigError, match=r"runtime.mkl=avx512, .* no AVX-512 .*\(AVX2\)"):
        configure_mkl("avx512", on_cpu=True)


@pytest.mark.slow
@pytest.mark.parametrize(("first", "expected"), [("auto", cpu_tuning.UNKNOWN), ("avx512", cpu_tuning.YES)])
def test_auto_patches_mkl_only_to_resume_a_run_that_used_the_patch(
    first: str, expected: int, micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flag = ctypes.c_int32()
    monkeypatch.setattr(cpu_tuning, "_find_vendor_flag", lambda: flag)
    monkeypatch.setattr(cpu_tuning, "_has_avx512", lambda: True)

    def train(*overrides: str) -> int:
        flag.value = cpu_tuning.UNKNOWN  # as in a new process
        llama_c4.train(llama_c4.compose(*micro_overrides(micro_cache, tmp_path), *overrides))
        return flag.value

    with pytest.raises(StoppedError):
        train(f"runtime.mkl={first}", "training.stop_after_minutes=1e-9")
    assert train() == expected
    assert train("run.on_finished=restart") == cpu_tuning.UNKNOWN
