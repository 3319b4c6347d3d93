"""Query total, free and peak memory, from the CUDA allocator on GPU and from the kernel on CPU, and release it."""

import ctypes
import gc
import os
from collections.abc import Iterator
from pathlib import Path

import torch

from llama_c4.runtime.hardware.cgroup import find_cgroups

PROC_STATUS_FILE = Path("/proc/self/status")
CLEAR_REFS = Path("/proc/self/clear_refs")
MEMINFO = Path("/proc/meminfo")
CGROUP_FILES = {
    "memory.max": ("memory.current", "inactive_file"),
    "memory.limit_in_bytes": ("memory.usage_in_bytes", "total_inactive_file"),
}
"""cgroup limit file (v2, v1) → usage file, and the `memory.stat` key of the reclaimable page cache."""
COLLECTION_THRESHOLD_BYTES = 16 * 2**20
"""The growth of the resident memory that justifies a garbage collection, which takes longer than a toy run."""

_resident_bytes_after_collection: int | None = None


def read_total_memory(device: torch.device) -> int | None:
    """Return the GPU's memory, or the host's memory capped by cgroup limits, in bytes; None if unknown."""
    if device.type == "cuda":
        return torch.cuda.get_device_properties(device).total_memory
    limits = [limit for _, limit in _read_cgroup_limits()]
    num_pages = os.sysconf("SC_PHYS_PAGES") if "SC_PHYS_PAGES" in os.sysconf_names else -1  # Linux and macOS have it
    if num_pages > 0:
        limits.append(num_pages * os.sysconf("SC_PAGE_SIZE"))
    return min(limits, default=None)


def read_free_memory() -> int | None:
    """Return the available host memory in bytes, or None if unknown.

    The result respects cgroup limits and counts reclaimable page cache as available.
    """
    if not MEMINFO.exists():
        return None
    available = [1024 * _read_entry(MEMINFO, "MemAvailable:")]
    for file, limit in _read_cgroup_limits():
        usage_file, cache_key = CGROUP_FILES[file.name]
        used_bytes = int(file.with_name(usage_file).read_text())
        reclaimable_bytes = _read_entry(file.with_name("memory.stat"), cache_key)
        available.append(limit - used_bytes + reclaimable_bytes)
    return min(available)


def _read_cgroup_limits() -> Iterator[tuple[Path, int]]:
    """Yield the file and the value in bytes of each cgroup memory limit that applies to this process."""
    for group in find_cgroups("memory"):
        for name in CGROUP_FILES:
            file = group / name
            if not file.exists():
                continue
            limit = file.read_text().strip()
            if limit != "max":
                yield file, int(limit)


def _read_entry(table: Path, name: str) -> int:
    """Read the number after `name` in a kernel table such as /proc/meminfo."""
    lines = table.read_text().splitlines()
    entry = next(line for line in lines if line.startswith(name))  # such as "VmRSS:  1234 kB"
    return int(entry.split()[1])


def read_peak_memory(device: torch.device) -> int | None:
    """Return the peak memory since process start or the last reset.

    Returns:
        Bytes allocated for tensors on CUDA, or the peak resident set size (VmHWM) on CPU. None if unknown.
    """
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device)
    if not PROC_STATUS_FILE.exists():
        return None
    return 1024 * _read_entry(PROC_STATUS_FILE, "VmHWM:")


def release_gpu_memory() -> None:
    """Return the GPU memory of earlier runs to the driver. Do nothing in a process that has not used a GPU.

    A run's objects form reference cycles. Python collects those by the number of objects and not by their size, so the
    tensors of many short runs can fill the GPU first.
    """
    if torch.cuda.is_initialized():
        gc.collect()
        torch.cuda.empty_cache()


def release_host_memory() -> None:
    """Return the host memory of earlier runs to the kernel, so that it does not count towards the next run's peak.

    Their tensors wait in reference cycles, and glibc keeps freed pages, above all with `runtime.allocator=retain`.
    """
    global _resident_bytes_after_collection
    if not PROC_STATUS_FILE.exists():
        return
    if _resident_bytes_after_collection is not None:  # the first run has nothing to release
        if _read_resident_bytes() - _resident_bytes_after_collection < COLLECTION_THRESHOLD_BYTES:
            return
        gc.collect()
        if malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None):  # only glibc has it
            malloc_trim(ctypes.c_size_t(0))
    _resident_bytes_after_collection = _read_resident_bytes()


def _read_resident_bytes() -> int:
    return 1024 * _read_entry(PROC_STATUS_FILE, "VmRSS:")


def count_allocation_retries(device: torch.device) -> int:
    """Return how often the CUDA allocator ran out of memory, flushed its cache and retried."""
    return torch.cuda.memory_stats(device).get("num_alloc_retries", 0) if device.type == "cuda" else 0


def reset_peak_memory(device: torch.device) -> bool:
    """Reset the peak to the current usage. Return False if the system does not allow it."""
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
        return True
    try:
        CLEAR_REFS.write_text("5")  # 5 resets the high-water mark, see proc_pid_clear_refs(5)
    except OSError:
        return False
    return True
