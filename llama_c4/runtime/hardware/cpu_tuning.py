"""Process-wide setup of training on CPUs: the C heap, and the first call of MKL's vector math.

glibc returns freed blocks above 128 KiB to the kernel, and a CPU training step frees and allocates hundreds of
megabytes. Page faults on fresh memory (4 KiB each) are most of eager PyTorch's overhead on CPU, so
`runtime.allocator=retain` keeps the freed pages.
"""

import ctypes
import platform
from typing import Literal

import torch

from llama_c4.config.errors import ConfigError
from llama_c4.runtime.process_state import is_library_call

# Parameters of mallopt(3), from glibc's malloc.h.
M_TRIM_THRESHOLD = -1
M_TOP_PAD = -2
M_MMAP_MAX = -4
TOP_PAD_BYTES = 64 * 2**20


def initialize_vector_math() -> None:
    """Make MKL detect the CPU on a single thread, before a model computes `cos`, `exp`, `sqrt` and the like on several.

    While the first such call detects the CPU, MKL can give other threads a kernel whose float32 errors reach 1e-4:
    https://github.com/pytorch/pytorch/issues/188792. All functions and dtypes share the result of the detection.
    MKL 2026.2 still stores the CPU's code before it translates that code to the index of a kernel.
    """
    torch.ones(1, dtype=torch.float32, device="cpu").cos()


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
