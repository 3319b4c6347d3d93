"""Intel's MKL, in which torch multiplies float32 matrices on x86: the kernels that it takes on processors of others.

MKL looks at the processor's vendor first and at its instructions second. On an AMD processor with AVX-512 it takes its
general kernels, a fifth slower in products and in attention than those for AVX-512, which run there as well. No setting
changes that since MKL_DEBUG_CPU_TYPE went in 2020. But MKL asks only once whether the processor is Intel's, and keeps
the answer in a variable, `mkl_serv_intel_cpu_true.cached`. `runtime.mkl=avx512` sets it before MKL asks; MKL still
detects the instruction set itself. Writing to another library's memory is opt-in.

The variable has no name outside MKL. The function that reads it has, and begins with

    mov eax, [rip + offset]    8b 05 <offset>
    test eax, eax              85 c0
    js +1; ret                 78 01 c3

so its address is in there. Where these bytes are others, nothing is touched.
"""

from __future__ import annotations

import ctypes
import platform
import sys
from typing import Literal

import torch

from llama_c4.config.errors import ConfigError

Kernels = Literal["avx512", "default"]

ASKS_FOR_VENDOR = "mkl_serv_intel_cpu_true"
LOAD, REST = b"\x8b\x05", b"\x85\xc0\x78\x01\xc3"
OFFSET_BYTES = 4
UNKNOWN, NO, YES = -1, 0, 1


def configure_mkl(choice: Literal["auto", "avx512", "default"], *, on_cpu: bool) -> Kernels:
    """Apply `runtime.mkl` to the whole process, before its first matmul: MKL chooses its kernels only once.

    Args:
        choice: Only `avx512` patches MKL. For `auto` in a resumed run, see `restore_kernels`.
    Returns:
        `avx512` if MKL is known to use these kernels, else `default`.
    Raises:
        ConfigError: `avx512` is not available.
    """
    if choice != "avx512":
        return "avx512" if on_cpu and _takes_avx512() else "default"
    if obstacle := _take_avx512():
        raise ConfigError(f"runtime.mkl=avx512, but {obstacle}; set runtime.mkl=auto")
    return "avx512"


def restore_kernels() -> str:
    """Select the AVX-512 kernels for a run that started with them, if possible; return a message for its log."""
    if obstacle := _take_avx512():
        return f"warning: runtime.mkl=auto: the run started with avx512, but {obstacle}; the last digits may differ"
    return "runtime.mkl=auto: keeping the avx512 kernels that the run started with"


def _takes_avx512() -> bool:
    """Whether an earlier call, or MKL on Intel's processor, has chosen these kernels already."""
    is_intel = _answer() if _has_avx512() else None
    return is_intel is not None and is_intel.value == YES


def _has_avx512() -> bool:
    return "AVX512" in torch.backends.cpu.get_cpu_capability()


def _take_avx512() -> str | None:
    """What is in the way; None where the kernels are taken."""
    if not _has_avx512():
        return f"torch finds no AVX-512 here ({torch.backends.cpu.get_cpu_capability()})"
    is_intel = _answer()
    if is_intel is None:
        return f"torch {torch.__version__} has no MKL, or one that is not known here"
    if is_intel.value == NO:
        return "this process has multiplied matrices already, and MKL has chosen"
    is_intel.value = YES
    return None


def _answer() -> ctypes.c_int32 | None:
    """MKL's variable; None where there is none or its place cannot be told."""
    if sys.platform != "linux" or platform.machine() != "x86_64":
        return None
    function = getattr(ctypes.CDLL(torch._C.__file__), ASKS_FOR_VENDOR, None)
    if function is None:
        return None
    start = ctypes.cast(function, ctypes.c_void_p).value
    assert start is not None  # a function that was found
    end = start + len(LOAD) + OFFSET_BYTES  # of the instruction, from where its offset counts
    code = ctypes.string_at(start, end - start + len(REST))
    if not (code.startswith(LOAD) and code.endswith(REST)):
        return None
    offset = int.from_bytes(code[len(LOAD) : -len(REST)], "little", signed=True)
    answer = ctypes.c_int32.from_address(end + offset)
    return answer if answer.value in (UNKNOWN, NO, YES) else None
