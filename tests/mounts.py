"""Read-only bind mounts. File permissions would not stop tests that run as root."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def read_only_view(folder: Path) -> Iterator[Path]:
    """Mount `folder` read-only at a sibling path. Skips the test if mounting is not permitted."""
    view = folder.with_name(f"{folder.name}-view")
    view.mkdir()
    for args in (["--bind", str(folder), str(view)], ["-o", "remount,ro,bind", str(view)]):
        process = subprocess.run(["mount", *args], capture_output=True, text=True, check=False)
        if process.returncode:
            subprocess.run(["umount", "--lazy", str(view)], capture_output=True, check=False)
            pytest.skip(f"a read-only mount is not permitted here: {process.stderr.strip()}")
    try:
        yield view
    finally:
        subprocess.run(["umount", "--lazy", str(view)], check=True)
