"""Which code this is: a digest of its files, and the commit where it runs from a checkout. Needs no torch."""

from __future__ import annotations

import hashlib
import subprocess
from pathlib import Path
from typing import Any

from llama_c4.config.conf_files import conf_dir

PACKAGE = Path(__file__).resolve().parents[1]


def source_sha256() -> str:
    """Hash the paths and contents of the Python modules and of conf/. A checkout and its wheel have the same hash."""
    files = {f"conf/{path.relative_to(conf_dir()).as_posix()}": path for path in conf_dir().rglob("*.yaml")}
    for path in PACKAGE.rglob("*.py"):
        relative = path.relative_to(PACKAGE)
        if relative.parts[0].removesuffix(".py") not in ("conf", "sweeps"):  # modules in a checkout, folders in a wheel
            files[f"llama_c4/{relative.as_posix()}"] = path
    digest = hashlib.sha256()
    for name in sorted(files):
        content = files[name].read_bytes()
        digest.update(f"{name}\0{len(content)}\0".encode() + content)
    return digest.hexdigest()


def git_state(folder: Path) -> dict[str, Any] | None:
    """Commit and whether files differ from it; None where the code does not run from a checkout."""
    if not (folder / ".git").exists():
        return None
    commit = _git(folder, "rev-parse", "HEAD")
    changed = _git(folder, "status", "--porcelain")
    return None if commit is None else {"commit": commit, "dirty": None if changed is None else bool(changed)}


def _git(folder: Path, *arguments: str) -> str | None:
    """Output of a git command; None where git is missing, slow or unwilling (a foreign owner of the checkout)."""
    try:
        done = subprocess.run(
            ["git", "-C", str(folder), *arguments], capture_output=True, text=True, timeout=10, errors="replace"
        )
    except (OSError, subprocess.TimeoutExpired):
        return None
    return done.stdout.strip() if done.returncode == 0 else None
