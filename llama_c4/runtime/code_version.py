"""Identify the running code by a hash of its files and by its git commit. Does not import torch."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import re
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple

from llama_c4._imported import find_stale_modules
from llama_c4.config.conf_files import conf_dir
from llama_c4.log import get_logger, log_once

logger = get_logger(__name__)

PACKAGE_DIR = Path(__file__).resolve().parents[1]
MODULES_HASH_KEY = "modules_hash"
"""The key of `hash_package` in environment.json."""
_BUNDLED_FOLDER = re.compile(r"llama_c4/(conf|sweeps|examples)(/|\.py$)")
"""Folders that only a wheel has inside the package, and the modules that replace them in a checkout."""


class _SourceFile(NamedTuple):
    """A file's name in the hash and its path, with the size and the time that reveal an edit."""

    name: str
    path: str
    size: int
    changed_ns: int


def compute_source_sha256(*, include_conf: bool = True) -> str:
    """Hash the paths and contents of the Python modules and of conf/. A checkout and its wheel have the same hash."""
    modules = _list_files(str(PACKAGE_DIR), prefix="llama_c4", suffix=".py")
    files = [file for file in modules if not _BUNDLED_FOLDER.match(file.name)]
    if include_conf:
        files += _list_files(str(conf_dir()), prefix="conf", suffix=".yaml")
    return _hash_files(tuple(sorted(files)))


def _list_files(folder: str, *, prefix: str, suffix: str) -> list[_SourceFile]:
    """List files recursively, named PREFIX/RELATIVE_PATH."""
    try:
        entries = list(os.scandir(folder))
    except PermissionError:  # a shared checkout may have folders that only their owner can read, such as __pycache__
        return []

    files = []
    for entry in entries:
        name = f"{prefix}/{entry.name}"
        if entry.is_dir(follow_symlinks=False):
            files += _list_files(entry.path, prefix=name, suffix=suffix)
        elif name.endswith(suffix):
            status = entry.stat()
            files.append(_SourceFile(name, entry.path, status.st_size, status.st_ctime_ns))
    return files


@lru_cache(maxsize=2)  # every job and run asks for the hash, so read the files again only after an edit
def _hash_files(files: tuple[_SourceFile, ...]) -> str:
    digest = hashlib.sha256()
    for file in files:
        content = Path(file.path).read_bytes()
        digest.update(f"{file.name}\0{len(content)}\0".encode() + content)
    return digest.hexdigest()


def hash_running_source(*, include_conf: bool = True) -> str:
    """Return `compute_source_sha256`, or a hash that no checkout has if a module was edited after its import."""
    source_hash = compute_source_sha256(include_conf=include_conf)
    if stale := find_stale_modules():
        return hashlib.sha256(json.dumps([source_hash, stale]).encode()).hexdigest()
    return source_hash


def warn_about_stale_modules() -> None:
    """Warn once if this process does not run an edit of the package. A sweep or a job goes on with its code."""
    if find_stale_modules():
        log_once(
            logger.warning,
            f"{PACKAGE_DIR} was edited after this process imported it, so runs still train the earlier code. To train "
            "the edit, restart Python or the notebook's kernel, and add run.code_change=restart.",
        )


@cache
def hash_package() -> str:
    """Hash the package's modules. The settings in conf/ are left out, because the recipe covers them."""
    return hash_running_source(include_conf=False)[:12]


def predates_shortcut_checks(lineage: Sequence[Mapping[str, Any]]) -> bool:
    """Check whether a version before 0.10, which trained some subclasses of Llama wrongly, trained a part of a run."""
    return predates_version(lineage, (0, 10))


def predates_version(lineage: Sequence[Mapping[str, Any]], version: tuple[int, int]) -> bool:
    """Check whether an earlier version than (major, minor) trained a part of a run.

    Args:
        lineage: The lines of the run's lineage.jsonl.
    """
    attempts = [line for line in lineage if "code_version" in line]
    for attempt in reversed(attempts):
        numbers = re.match(r"(\d+)\.(\d+)\.", str(attempt["code_version"]))
        if numbers and (int(numbers[1]), int(numbers[2])) < version:
            return True
        if attempt.get("resumed_from") is None:  # it started from the beginning, so earlier attempts left nothing
            break
    return False


def read_git_state(folder: Path) -> dict[str, Any] | None:
    """Return the code's commit and whether files differ from it, or None if the commit is unknown.

    Args:
        folder: The parent of the package: a checkout, or site-packages after `pip install git+URL`.
    """
    if not (folder / ".git").exists():
        return _read_installed_commit(folder)
    commit = run_git(folder, "rev-parse", "HEAD")
    git_status = run_git(folder, "status", "--porcelain")
    if commit is None:
        return None
    return {"commit": commit.strip(), "dirty": None if git_status is None else bool(git_status)}


def _read_installed_commit(folder: Path) -> dict[str, Any] | None:
    """Read the commit from direct_url.json (PEP 610), and compare the package's files with the hashes in RECORD."""
    for distribution in metadata.distributions(name="llama-c4", path=[str(folder)]):
        # Other kinds of installation have no vcs_info, and corrupt metadata must not fail a run.
        with suppress(OSError, ValueError, KeyError, TypeError):
            origin = json.loads(distribution.read_text("direct_url.json") or "{}")
            commit = origin["vcs_info"]["commit_id"]
            files = [file for file in distribution.files or () if file.parts[0] == PACKAGE_DIR.name]
            return {"commit": commit, "dirty": any(map(_is_modified, files)) if files else None}
    return None


def _is_modified(file: metadata.PackagePath) -> bool:
    if file.hash is None or file.suffix == ".pyc":
        return False
    digest = hashlib.new(file.hash.mode, file.read_binary()).digest()
    return base64.urlsafe_b64encode(digest).decode().rstrip("=") != file.hash.value


def run_git(folder: Path, *arguments: str) -> str | None:
    """Return the exact output of a git command, or None if git is missing, times out or fails.

    For example, git refuses to read a checkout that belongs to another user.
    """
    try:
        result = subprocess.run(["git", "-C", str(folder), *arguments], capture_output=True, timeout=10)
    except (OSError, subprocess.TimeoutExpired):
        return None
    return result.stdout.decode(errors="replace") if result.returncode == 0 else None
