"""MKL's choice of kernels, as MKL itself reports it, in processes of their own: it chooses once in each."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import llama_c4
from llama_c4.config.errors import ConfigError, StoppedError
from llama_c4.runtime.hardware import mkl
from llama_c4.runtime.hardware.mkl import configure_mkl
from tests.end_to_end.conftest import micro_overrides

has_avx512 = pytest.mark.skipif(
    "AVX512" not in torch.backends.cpu.get_cpu_capability() or not torch.backends.mkl.is_available(),
    reason="needs AVX-512 and MKL",
)
NAME_OF_KERNELS = "(Intel(R) AVX-512)"

PRODUCT = """
import sys, torch
from llama_c4.runtime.hardware.mkl import configure_mkl
if "late" in sys.argv:
    torch.ones(64, 64) @ torch.ones(64, 64)
print("configured:", configure_mkl(sys.argv[1], on_cpu=sys.argv[2] == "cpu"))
print("and by default:", configure_mkl("default", on_cpu=True))
a, b = torch.randn(300, 500), torch.randn(500, 200)
print("error:", float(((a @ b).double() - a.double() @ b.double()).abs().max()))
"""


def after_a_product(*arguments: str) -> str:
    """What the process printed, MKL's own description of itself included."""
    command = [sys.executable, "-c", PRODUCT, *arguments]
    verbose = os.environ | {"MKL_VERBOSE": "1"}
    return subprocess.run(command, env=verbose, capture_output=True, text=True, check=True).stdout


@has_avx512
def test_on_a_cpu_mkl_takes_its_avx512_kernels_whoever_made_the_processor() -> None:
    printed = after_a_product("avx512", "cpu")
    assert "configured: avx512" in printed and "and by default: avx512" in printed  # it stays for the whole process
    assert NAME_OF_KERNELS in printed
    assert float(printed.partition("error: ")[2].split()[0]) < 1e-4  # sums of 500 products of order 1 in float32


@has_avx512
def test_beside_a_gpu_and_by_default_mkl_is_left_to_itself() -> None:
    alone = after_a_product("default", "cpu")
    assert "configured: default" in alone
    printed = after_a_product("auto", "cuda")
    assert "configured: default" in printed
    assert (NAME_OF_KERNELS in printed) == (NAME_OF_KERNELS in alone)


@has_avx512
def test_after_the_first_product_it_is_too_late_and_a_forced_choice_says_so() -> None:
    if NAME_OF_KERNELS in after_a_product("default", "cpu"):
        pytest.skip("here MKL takes these kernels by itself")
    assert "configured: default" in after_a_product("auto", "cpu", "late")
    with pytest.raises(subprocess.CalledProcessError) as failed:
        after_a_product("avx512", "cpu", "late")
    assert "runtime.mkl=avx512, but this process has multiplied matrices already" in failed.value.stderr


@has_avx512
def test_another_mkl_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mkl, "REST", b"\x85\xc0\x78\x01\x90")
    assert configure_mkl("auto", on_cpu=True) == "default"
    with pytest.raises(ConfigError, match=r"runtime.mkl=avx512, but torch .* not known here; set runtime.mkl=auto"):
        configure_mkl("avx512", on_cpu=True)


def test_without_the_instructions_auto_takes_the_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: "AVX2")
    assert configure_mkl("auto", on_cpu=True) == "default"
    with pytest.raises(ConfigError, match=r"runtime.mkl=avx512, but torch finds no AVX-512 here \(AVX2\)"):
        configure_mkl("avx512", on_cpu=True)


@pytest.mark.slow
@pytest.mark.parametrize(("first", "expected"), [("auto", mkl.UNKNOWN), ("avx512", mkl.YES)])
def test_auto_patches_mkl_only_to_resume_a_run_that_used_the_patch(
    first: str, expected: int, micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flag = ctypes.c_int32()
    monkeypatch.setattr(mkl, "_answer", lambda: flag)
    monkeypatch.setattr(mkl, "_has_avx512", lambda: True)

    def train(*overrides: str) -> int:
        flag.value = mkl.UNKNOWN  # as in a new process
        llama_c4.train(llama_c4.compose(*micro_overrides(micro_cache, tmp_path), *overrides))
        return flag.value

    with pytest.raises(StoppedError):
        train(f"runtime.mkl={first}", "training.stop_after_minutes=1e-9")
    assert train() == expected
    assert train("run.on_finished=restart") == mkl.UNKNOWN
