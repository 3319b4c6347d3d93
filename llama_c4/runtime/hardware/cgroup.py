"""The control groups of this process, where Linux keeps the limits of a container or of a job. No torch."""

from __future__ import annotations

import os
from pathlib import Path

PROCESS = Path("/proc/self")


def control_groups(controller: str) -> list[Path]:
    """Folders with the limits of this process: its own group and all above it that can be seen, own first.

    Args:
        controller: `memory` or `cpu`. Version 2 has all controllers in one tree, version 1 a tree for each, and a
            machine may have both; what a group does not limit, its folder has no file for.
    """
    try:
        own = [line.split(":", 2) for line in (PROCESS / "cgroup").read_text().splitlines()]
        mounts = [line.split(" - ") for line in (PROCESS / "mountinfo").read_text().splitlines()]
    except OSError:  # not Linux
        return []
    places: dict[str, str] = {}
    for _, controllers, path in own:
        if not controllers:
            places["cgroup2"] = path
        elif controller in controllers.split(","):
            places["cgroup"] = path
    found: list[Path] = []
    for mount, system in mounts:
        kind, _, options = system.split(" ", 2)
        if kind not in places or (kind == "cgroup" and controller not in options.split(",")):
            continue
        root, point = mount.split(" ")[3:5]
        below = os.path.relpath(places[kind], root)  # a container sees a part of the tree, its root
        group = Path(point) if below.startswith("..") else Path(point, below)
        found += [group, *(parent for parent in group.parents if parent.is_relative_to(point))]
    return found
