"""Fake cgroup files, laid out as Linux presents them to a process."""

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
"""cgroup version → (text of /proc/self/cgroup, mount name → options). Version 1 is a hybrid with a v2 mount."""


def show_groups(
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    files: Mapping[str, str],
    *,
    version: int = 2,
    path: str = "/",
    root: str = "/",
) -> None:
    """Write a fake cgroup hierarchy and make llama_c4 read it.

    Args:
        files: Path relative to `folder`, starting with the mount name → text.
        path: The cgroup of the process.
        root: The subtree that is visible in a container.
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
    monkeypatch.setattr("llama_c4.runtime.hardware.cgroup.PROC_SELF_DIR", folder)
