"""Read the limits of this process's container or job from its Linux cgroups. Does not import torch."""

import math
import os
from pathlib import Path

PROC_SELF_DIR = Path("/proc/self")


def find_cgroups(controller: str) -> list[Path]:
    """Return the folders of this process's cgroup and of its visible ancestors, innermost first.

    Args:
        controller: `memory` or `cpu`. cgroup v2 has one hierarchy for all controllers and v1 one per controller; a
            machine may have both. A folder has no limit file for a resource that its cgroup does not control.
    """
    try:
        memberships = [line.split(":", 2) for line in (PROC_SELF_DIR / "cgroup").read_text().splitlines()]
        mounts = [line.split(" - ") for line in (PROC_SELF_DIR / "mountinfo").read_text().splitlines()]
    except OSError:  # not Linux
        return []

    # File system type → cgroup path. A membership is "0::/job" in v2, and "4:cpu,cpuacct:/job" in v1.
    paths: dict[str, str] = {}
    for _, controllers, path in memberships:
        if not controllers:
            paths["cgroup2"] = path
        elif controller in controllers.split(","):
            paths["cgroup"] = path

    groups: list[Path] = []
    for mount, file_system in mounts:
        fs_type, _, options = file_system.split(" ", 2)
        if fs_type not in paths or (fs_type == "cgroup" and controller not in options.split(",")):
            continue
        root, mount_point = mount.split(" ")[3:5]
        relative = os.path.relpath(paths[fs_type], root)  # a container sees only the subtree at `root`
        group = Path(mount_point) if relative.startswith("..") else Path(mount_point, relative)
        groups += [group, *(parent for parent in group.parents if parent.is_relative_to(mount_point))]
    return groups


def count_usable_cores() -> int:
    """Return the smaller of the CPU affinity and the cgroup CPU quota, in cores."""
    cores = os.process_cpu_count() or 1
    for group in find_cgroups("cpu"):
        if (v2_file := group / "cpu.max").exists():
            quota, period = v2_file.read_text().split()
        elif (v1_file := group / "cpu.cfs_quota_us").exists():
            quota = v1_file.read_text()
            period = (group / "cpu.cfs_period_us").read_text()
        else:
            continue
        if quota != "max" and int(quota) > 0:  # cgroup v1 uses -1 for no limit
            cores = min(cores, math.ceil(int(quota) / int(period)))
    return cores
