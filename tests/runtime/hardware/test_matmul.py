"""The choice of matmul kernels follows from the hardware, and leaves torch's flags as they were."""

import platform
import re
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from llama_c4.runtime.hardware import matmul

FLAGS = torch.backends.mkldnn.matmul
ZEN4 = "AuthenticAMD avx512_bf16"


@pytest.mark.skipif(platform.machine() != "x86_64" or sys.platform != "linux", reason="needs Linux x86 CPU flags")
def test_bfloat16_support_matches_the_cpu_flags() -> None:
    """Plain AVX-512 has no bfloat16 instructions, although oneDNN reports support."""
    flags = re.search(r"^flags\s*:(.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    assert flags is not None
    has_instructions = not {"avx512_bf16", "amx_bf16", "avx_ne_convert"}.isdisjoint(flags[1].split())
    assert matmul.cpu_supports_bfloat16() == has_instructions


def test_torch_without_onednn_reports_no_bfloat16_support(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.mkldnn, "is_available", lambda: False)
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"bf16": True})
    assert not matmul._detect_native_bfloat16()


@pytest.mark.parametrize(
    ("capabilities", "expected"),
    [
        ({"avx512_f": True, "avx512_bf16": True}, True),
        ({"avx512_f": True, "avx512_bf16": False}, False),
        ({"neon": True, "bf16": True}, True),
    ],
)
def test_bfloat16_needs_its_own_instructions(
    capabilities: dict[str, bool], expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.backends.mkldnn, "is_available", lambda: True)
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: capabilities)
    assert matmul._detect_native_bfloat16() == expected


@pytest.fixture
def pretend_cpu(monkeypatch):
    if not (torch.backends.mkl.is_available() and torch.backends.mkldnn.is_available()):
        pytest.skip("needs MKL and oneDNN")
    if "amx_bf16" in matmul.read_cpu_flags():
        pytest.skip("with AMX, the test matmul rejects oneDNN")

    def pretend(cpuinfo):
        monkeypatch.setattr(matmul, "read_cpu_flags", lambda: set(cpuinfo.split()))
        monkeypatch.setattr(matmul, "_CPU_MULTIPLIES_BFLOAT16", "avx512_bf16" in cpuinfo)
        for name in ("_flag_keeps_float32", "_has_generic_mkl"):  # without their caches
            monkeypatch.setattr(matmul, name, getattr(matmul, name).__wrapped__)

    return pretend


@pytest.mark.parametrize(
    ("cpuinfo", "narrow", "wide"),
    [
        (ZEN4, True, True),
        ("AuthenticAMD avx2", False, True),
        ("GenuineIntel avx512_bf16 amx_bf16", False, False),
        ("", False, False),
    ],
)
def test_onednn_replaces_only_the_generic_kernels_on_amd(pretend_cpu, cpuinfo, narrow, wide):
    pretend_cpu(cpuinfo)
    choices = [matmul.uses_onednn(torch.empty(4, 256, size), torch.empty(size, size)) for size in (128, 320)]
    assert choices == [narrow, wide]
    assert not matmul.uses_onednn(torch.empty(1, 1, 320), torch.empty(320, 320))
    assert not matmul.uses_onednn(torch.empty(4, 256, 320).double(), torch.empty(320, 320).double())


def test_flag_is_never_used_with_amx(pretend_cpu):
    pretend_cpu(f"{ZEN4} amx_bf16")
    assert not matmul.prefers_onednn()


@pytest.mark.parametrize("rounded", [0, 1])
def test_flag_is_not_used_if_it_rounds_a_factor(pretend_cpu, monkeypatch, rounded):
    @contextmanager
    def round_to_bfloat16():
        def multiply(*factors):
            return torch.mm(*(x.bfloat16().float() if i == rounded else x for i, x in enumerate(factors)))

        with monkeypatch.context() as patch:
            patch.setattr(torch.Tensor, "__matmul__", multiply)
            yield

    pretend_cpu(ZEN4)
    monkeypatch.setattr(matmul, "_permit_onednn", round_to_bfloat16)
    assert not matmul.prefers_onednn()


@pytest.mark.parametrize("before", ["none", "ieee", "tf32", "bf16"])
def test_flag_is_restored_after_an_error(pretend_cpu, request, before):
    pretend_cpu(ZEN4)
    request.addfinalizer(lambda: setattr(FLAGS, "fp32_precision", "none"))
    FLAGS.fp32_precision = before
    with pytest.raises(KeyboardInterrupt), matmul.select_matmul_library(torch.empty(256, 8)):
        assert FLAGS.fp32_precision == "bf16"
        raise KeyboardInterrupt
    assert FLAGS.fp32_precision == before
