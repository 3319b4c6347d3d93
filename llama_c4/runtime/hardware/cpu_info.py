"""Identify the CPU from /proc/cpuinfo. Does not import torch, so that memory estimates can depend on the CPU."""

import platform
from functools import cache
from pathlib import Path

CPUINFO = Path("/proc/cpuinfo")


def read_cpuinfo() -> str:
    """Read Linux's description of the CPU. It is empty on other systems."""
    return CPUINFO.read_text(errors="replace") if CPUINFO.exists() else ""


def read_cpu_flags() -> set[str]:
    """Read a set that contains the vendor and the instruction sets, such as `AuthenticAMD` and `avx2`."""
    return set(read_cpuinfo().split())


def read_cpu_model() -> str:
    """Read the CPU's model name, falling back to `platform`."""
    for line in read_cpuinfo().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


@cache
def prefers_blocked_attention() -> bool:
    """Check for an AMD CPU with AVX-512 BF16, the only kind on which blocked attention was measured to be faster.

    Blocked attention needs more memory than torch's kernel.
    """
    return {"AuthenticAMD", "avx512_bf16"} <= read_cpu_flags()
