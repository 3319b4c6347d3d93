"""Count the CPU cores that this process may use. Does not import torch."""

from __future__ import annotations

import math
import os

from llama_c4.runtime.hardware.cgroup import find_cgroups


def count_usable_cores() -> int:
    """Return the smaller of the CPU affinity and the cgroup CPU quota, in cores."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for group in find_cgroups("cpu"):
        if (v2_file := group / "cpu.max").exists():
            quota, period = v2_file.read_text().split()
        elif (v1_file := group / "cpu.cfs_quota_us").exists():
            quota, period = v1_file.read_text(), (group / "cpu.cfs_period_us").read_text()
        else:
            continue
        if quota != "max" and int(quota) > 0:  # cgroup v1 uses -1 for no limit
            cores = min(cores, math.ceil(int(quota) / int(period)))
    return cores
