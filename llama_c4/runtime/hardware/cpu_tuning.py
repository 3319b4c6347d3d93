"""Process-wide settings that speed up training on CPUs: MKL's kernels and the C heap.

Intel MKL, torch's float32 matmul library on x86, checks the CPU vendor before the instruction set. On AMD CPUs with
AVX-512 it picks generic kernels, which are about 20% slower in matmuls and attention than its AVX-512 kernels, although
those also run on these CPUs. No setting has controlled this since MKL_DEBUG_CPU_TYPE was removed in 2020. However, MKL
checks the vendor only once and caches the result in `mkl_serv_intel_cpu_true.cached`. `runtime.mkl=avx512` sets this
flag before the check; MKL still detects the instruction set itself. Writing to another library's memory is opt-in.

glibc returns freed blocks above 128 KiB to the kernel, and a CPU training step frees and allocates hundreds of
megabytes. Page faults on fresh memory (4 KiB each) are most of eager PyTorch's overhead on CPU, so
`runtime.allocator=retain` keeps the freed pages.
"""

import ctypes
import platform
import sys
from typing import Literal

import torch

from llama_c4.config.errors import ConfigError
from llama_c4.runtime.process_state import is_library_call

Kernels = Literal["avx512", "default"]

VENDOR_CHECK_FUNCTION = "mkl_serv_intel_cpu_true"
LOAD_OPCODE = b"\x8b\x05"
TRAILING_CODE = b"\x85\xc0\x78\x01\xc3"
OFFSET_BYTES = 4
UNKNOWN, NO, YES = -1, 0, 1  # values of MKL's cached "is this an Intel CPU" flag

# Parameters of mallopt(3), from glibc's malloc.h.
M_TRIM_THRESHOLD = -1
M_TOP_PAD = -2
M_MMAP_MAX = -4
TOP_PAD_BYTES = 64 * 2**20


def configure_mkl(choice: Literal["auto", "avx512", "default"], *, on_cpu: bool) -> Kernels:
    """Apply `runtime.mkl` to the whole process, before its first model or matmul: MKL chooses its kernels only once.

    Args:
        choice: Only `avx512` patches MKL. For `auto` in a resumed run, see `restore_kernels`.
        on_cpu: Whether the run computes on the CPU.

    Returns:
        `avx512` if MKL is known to use its AVX-512 kernels, else `default`.

    Raises:
        ConfigError: `avx512` is not available.
    """
    if choice != "avx512":
        return "avx512" if on_cpu and uses_avx512_kernels() else "default"
    if error := _enable_avx512():
        raise ConfigError(f"runtime.mkl=avx512, but {error}; set runtime.mkl=auto")
    return "avx512"


def initialize_vector_math() -> None:
    """Make MKL detect the CPU on a single thread, before a model computes `cos`, `exp`, `sqrt` and the like on several.

    While the first such call detects the CPU, MKL 2024.2 can give other threads a kernel whose float32 errors reach
    1e-4: https://github.com/pytorch/pytorch/issues/188792. All functions and dtypes share the result of the detection.
    It also fixes the matmul kernels, so it must follow `configure_mkl`.
    """
    if torch.get_default_device().type != "meta":  # the checks of a config build such models before `configure_mkl`
        torch.ones(1, dtype=torch.float32, device="cpu").cos()


def uses_avx512_kernels() -> bool:
    """Check whether `configure_mkl`, or MKL itself on an Intel CPU, has selected the AVX-512 kernels."""
    is_intel = _find_vendor_flag() if _has_avx512() else None
    return is_intel is not None and is_intel.value == YES


def restore_kernels() -> str:
    """Select the AVX-512 kernels for a run that started with them, if possible; return a message for its log."""
    if error := _enable_avx512():
        return (
            f"warning: runtime.mkl=auto: the run started with avx512, but {error}; "
            "results may differ in the last digits"
        )
    return "runtime.mkl=auto: keeping the avx512 kernels that the run started with"


def _has_avx512() -> bool:
    return "AVX512" in torch.backends.cpu.get_cpu_capability()


def _enable_avx512() -> str | None:
    """Select the AVX-512 kernels. Return None on success, otherwise the reason for the failure."""
    if not _has_avx512():
        return f"torch detects no AVX-512 on this CPU ({torch.backends.cpu.get_cpu_capability()})"
    is_intel = _find_vendor_flag()
    if is_intel is None:
        return f"torch {torch.__version__} has no MKL or an unsupported MKL version"
    if is_intel.value == NO:
        return "MKL already chose its kernels for an earlier matmul in this process"
    is_intel.value = YES
    return None


def _find_vendor_flag() -> ctypes.c_int32 | None:
    """Return MKL's cached vendor flag, or None if MKL is absent or the flag cannot be located.

    The flag is not an exported symbol, but the function that reads it is. Its first instructions give the address:

        mov eax, [rip + offset]    8b 05 <offset>
        test eax, eax              85 c0
        js +1; ret                 78 01 c3
    """
    if sys.platform != "linux" or platform.machine() != "x86_64":
        return None
    function = getattr(ctypes.CDLL(torch._C.__file__), VENDOR_CHECK_FUNCTION, None)
    if function is None:
        return None

    start = ctypes.cast(function, ctypes.c_void_p).value
    assert start is not None  # a resolved symbol has an address
    end = start + len(LOAD_OPCODE) + OFFSET_BYTES  # the offset is relative to the end of the instruction
    code = ctypes.string_at(start, end - start + len(TRAILING_CODE))
    if not (code.startswith(LOAD_OPCODE) and code.endswith(TRAILING_CODE)):
        return None
    offset = int.from_bytes(code[len(LOAD_OPCODE) : -len(TRAILING_CODE)], "little", signed=True)
    flag = ctypes.c_int32.from_address(end + offset)
    return flag if flag.value in (UNKNOWN, NO, YES) else None


def configure_allocator(choice: Literal["auto", "retain", "default"], *, on_cpu: bool) -> Literal["retain", "default"]:
    """Configure the C heap for the whole process. Call this before torch makes large allocations.

    `retain` disables mmap for large blocks, never trims the heap, and grows it in steps of 64 MiB. This is
    irreversible, so a later `default` leaves the heap unchanged.

    Args:
        choice: `auto` means `retain` on CPU if the C library supports it, except in calls of the Python API.
        on_cpu: Whether the run computes on the CPU.

    Returns:
        The applied setting.
    Raises:
        ConfigError: `retain` was requested, but the C library does not support it.
    """
    if choice == "default" or (choice == "auto" and (not on_cpu or is_library_call())):
        return "default"
    if _retain_pages():
        return "retain"
    if choice == "auto":
        return "default"
    raise ConfigError(
        "runtime.allocator=retain needs glibc's mallopt, which this system's C library "
        f"({platform.libc_ver()[0] or platform.system()}) does not provide; set runtime.allocator=auto"
    )


def _retain_pages() -> bool:
    """Ask glibc to keep freed pages. Return False if the C library is not glibc or `mallopt` fails."""
    if platform.libc_ver()[0] != "glibc":
        return False
    mallopt = ctypes.CDLL(None).mallopt
    settings = ((M_MMAP_MAX, 0), (M_TRIM_THRESHOLD, -1), (M_TOP_PAD, TOP_PAD_BYTES))
    return all(mallopt(parameter, value) == 1 for parameter, value in settings)
