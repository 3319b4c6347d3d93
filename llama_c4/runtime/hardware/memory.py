"""Memory: how much a device has, and the peak of the CUDA allocator or of the process (the kernel's mark)."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import torch

from llama_c4.runtime.hardware.cgroup import control_groups

STATUS = Path("/proc/self/status")
CLEAR_REFS = Path("/proc/self/clear_refs")
MEMINFO = Path("/proc/meminfo")
LIMITS = {
    "memory.max": ("memory.current", "inactive_file"),
    "memory.limit_in_bytes": ("memory.usage_in_bytes", "total_inactive_file"),
}
"""The limit of a control group, in version 2 and 1 → file of what is used, and line of `memory.stat` for its cache."""


def total_memory_bytes(device: torch.device) -> int | None:
    """Memory of the card, or what the process may use of the host: the machine's, or the limit of its container or job.

    Returns:
        Bytes; None where the system does not say.
    """
    if device.type == "cuda":
        return torch.cuda.get_device_properties(device).total_memory
    if not STATUS.exists():
        return None
    machine = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min([machine, *(limit for _, limit in _limits())])


def free_memory_bytes() -> int | None:
    """Memory of the host that could be taken now: the machine's, or what the limits of its container or job leave.

    Returns:
        Bytes, the cache of files that can be dropped among them; None where the system does not say.
    """
    if not MEMINFO.exists():
        return None
    left = [1024 * _entry(MEMINFO, "MemAvailable:")]
    for file, limit in _limits():
        used, cache = LIMITS[file.name]
        left.append(limit - int(file.with_name(used).read_text()) + _entry(file.with_name("memory.stat"), cache))
    return min(left)


def _limits() -> Iterator[tuple[Path, int]]:
    """Limits of this process's control groups in bytes, and the files that say so."""
    for group in control_groups("memory"):
        for name in LIMITS:
            if (file := group / name).exists() and (limit := file.read_text().strip()) != "max":
                yield file, int(limit)


def _entry(table: Path, name: str) -> int:
    """The number behind a name in one of the kernel's tables."""
    return next(int(line.split()[1]) for line in table.read_text().splitlines() if line.startswith(name))


def peak_memory_bytes(device: torch.device) -> int | None:
    """Largest memory since the start or the last reset.

    Returns:
        CUDA: bytes held by tensors. CPU: resident bytes of the process (VmHWM). None where the system does not say.
    """
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device)
    if not STATUS.exists():
        return None
    return 1024 * _entry(STATUS, "VmHWM:")


def allocation_retries(device: torch.device) -> int:
    """How often the CUDA allocator found no memory, gave all that it kept back to the driver, and tried again."""
    return torch.cuda.memory_stats(device).get("num_alloc_retries", 0) if device.type == "cuda" else 0


def reset_peak_memory(device: torch.device) -> bool:
    """Let the peak start again from what is held now; False where the system does not allow it."""
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
        return True
    try:
        CLEAR_REFS.write_text("5")  # 5 resets the high-water mark, see proc_pid_clear_refs(5)
    except OSError:
        return False
    return True
