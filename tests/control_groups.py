"""Control groups as Linux shows them to a process, out of files of our own."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

MACHINES = {
    2: ("0::{path}\n", {"cgroup2": "rw,nsdelegate"}),
    1: (
        "9:name=systemd:/\n4:memory:{path}\n3:cpu,cpuacct:{path}\n0::/\n",
        {"memory": "rw,memory", "cpu": "rw,cpu,cpuacct", "unified": "rw"},
    ),
}
"""Version → the file that names a process's groups; mounts and their options. Version 1 has the other one beside it."""


def show_groups(
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    files: Mapping[str, str],
    *,
    version: int = 2,
    path: str = "/",
    root: str = "/",
) -> None:
    """Let the process find these groups around it.

    Args:
        files: Path below `folder`, with the name of the mount first → text.
        path: The process's own group.
        root: The part of the tree that a container sees.
    """
    groups, mounts = MACHINES[version]
    (folder / "cgroup").write_text(groups.format(path=path))
    lines = ["22 1 254:0 / / rw,relatime - ext4 /dev/vda rw,discard"]
    for name, options in mounts.items():
        kind = "cgroup" if name in ("memory", "cpu") else "cgroup2"
        lines.append(f"36 32 0:33 {root} {folder}/{name} rw,nosuid shared:9 - {kind} none {options}")
    (folder / "mountinfo").write_text("\n".join(lines) + "\n")
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text + "\n")
    monkeypatch.setattr("llama_c4.runtime.hardware.cgroup.PROCESS", folder)
