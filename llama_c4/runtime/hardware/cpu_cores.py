"""How many processor cores this process may use. No torch."""

from __future__ import annotations

import math
import os

from llama_c4.runtime.hardware.cgroup import control_groups


def usable_cores() -> int:
    """Cores of this process: its affinity or the quota of its container or job, whichever is less."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for group in control_groups("cpu"):
        if (both := group / "cpu.max").exists():
            quota, period = both.read_text().split()
        elif (alone := group / "cpu.cfs_quota_us").exists():
            quota, period = alone.read_text(), (group / "cpu.cfs_period_us").read_text()
        else:
            continue
        if quota != "max" and int(quota) > 0:  # version 1 says -1 for none
            cores = min(cores, math.ceil(int(quota) / int(period)))
    return cores
