"""A crash-safe torch.compile cache: each process works on a private copy of a cache shared per user and machine.

torch loads whatever is in its cache, including a truncated library that a killed compiler left, and processes that
share a cache race for its files. Files therefore enter the shared cache only by an atomic rename, after the compiled
code has run successfully. `torch.compiler.save_cache_artifacts` cannot replace this: its artifacts omit compiled CPU
kernels (torch 2.13), so every process would run the C++ compiler again.

    /tmp/llama_c4-compiled-UID/kept-…/       shared cache for one torch installation and CPU type
    /tmp/llama_c4-compiled-UID/process-…/    private cache, locked by its process
"""

import atexit
import hashlib
import os
import platform
import secrets
import shutil
import stat
import sys
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path

import torch

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.folder_lock import LOCK_FILE, FolderLock, is_locked
from llama_c4.runtime.hardware.cpu_info import read_cpuinfo

INDUCTOR_CACHE_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"
TRITON_CACHE_VARIABLE = "TRITON_CACHE_DIR"
ROOT_PREFIX = "llama_c4-compiled-"
MAX_SHARED_BYTES = 256 << 20
"""Size limit for all shared caches together. If it is exceeded, they are cleared before new files are added."""
UNSHARED_FOLDERS = ("triton", "locks")
"""Folders that are never shared. Triton's files contain their own absolute path, and torch's cache entries already
include the Triton kernels.
"""
CPUINFO_FIELDS = ("vendor_id", "cpu family", "model", "flags", "CPU implementer", "CPU part", "Features")


def use_private_cache() -> None:
    """Point torch to a private cache that is removed at exit, unless the user has set a cache folder."""
    # torch sets its default folder on import, and this process may have inherited its parent's private cache.
    temp_dir = Path(tempfile.gettempdir())
    replaceable_prefixes = (str(temp_dir / "torchinductor_"), str(temp_dir / ROOT_PREFIX))
    current_folder = os.environ.get(INDUCTOR_CACHE_VARIABLE)
    if current_folder is not None and not current_folder.startswith(replaceable_prefixes):
        return
    os.environ[INDUCTOR_CACHE_VARIABLE] = str(_create_private_cache())
    if os.environ.get(TRITON_CACHE_VARIABLE, "").startswith(replaceable_prefixes):
        del os.environ[TRITON_CACHE_VARIABLE]  # torch resets it to a subfolder of the Inductor cache


@cache
def _create_private_cache() -> Path:
    root = _make_root()
    for stale in root.glob("process-*"):  # left by killed processes
        if is_locked(stale / LOCK_FILE) is False:
            with suppress(CheckpointError), FolderLock(stale):
                shutil.rmtree(stale, ignore_errors=True)

    private_folder = root / f"process-{secrets.token_hex(8)}"
    try:
        lock = FolderLock(private_folder)
    except CheckpointError:  # without locks, stale caches cannot be detected, so share nothing
        return _make_temporary_root() / "process" / "torch"
    atexit.register(_remove_private_cache, private_folder, lock)

    try:
        shutil.copytree(_get_shared_cache(root), private_folder / "torch")
    except OSError:  # the shared cache is missing or being cleared, or the disk is full; discard the partial copy
        shutil.rmtree(private_folder / "torch", ignore_errors=True)
    return private_folder / "torch"


def share_compiled_code() -> None:
    """Copy new files to the shared cache. Call this after the compiled code has run, while no compiler is running."""
    private_cache = _get_private_cache()
    if private_cache is None:
        return
    root = private_cache.parent.parent
    shared_cache = _get_shared_cache(root)
    with suppress(OSError):  # best effort: the disk may be full, or another process may be clearing the cache
        if sum(file.stat().st_size for file in root.glob("kept-*/**/*")) > MAX_SHARED_BYTES:
            _remove_shared_caches(root)

        memory_maps = Path("/proc/self/maps").read_text()
        for file in private_cache.rglob("*"):
            relative = file.relative_to(private_cache)
            if not file.is_file() or file.name.startswith("."):
                continue
            # Share a library only if this process has loaded it, which shows that it is complete.
            if file.suffix == ".so" and str(file) not in memory_maps:
                continue
            if relative.parts[0] not in UNSHARED_FOLDERS and not (shared_cache / relative).exists():
                (shared_cache / relative).parent.mkdir(parents=True, exist_ok=True)
                temp_path = shutil.copyfile(file, private_cache.with_name("side"))
                temp_path.rename(shared_cache / relative)


def clear_shared_cache() -> str | None:
    """Clear the shared cache after a compiler error, which a cached file may have caused.

    Returns:
        The user's cache folder, which is never cleared, or None if this process uses a private cache.
    """
    private_cache = _get_private_cache()
    if private_cache is None:
        return os.environ.get(INDUCTOR_CACHE_VARIABLE)
    _remove_shared_caches(private_cache.parent.parent)
    return None


def _get_private_cache() -> Path | None:
    folder = Path(os.environ.get(INDUCTOR_CACHE_VARIABLE, ""))
    return folder if folder.parent.parent.name.startswith(ROOT_PREFIX) else None


def _make_root() -> Path:
    """Create the root folder of the caches, accessible only to this user because it holds executable code.

    Fall back to a temporary folder if the path belongs to another user or is accessible to others.
    """
    folder = Path(tempfile.gettempdir()) / f"{ROOT_PREFIX}{os.getuid()}"
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    info = folder.lstat()
    is_private = stat.S_ISDIR(info.st_mode) and info.st_uid == os.getuid() and not info.st_mode & 0o077
    return folder if is_private else _make_temporary_root()


def _make_temporary_root() -> Path:
    """Create a root folder that is removed when this process exits."""
    folder = Path(tempfile.mkdtemp(prefix=ROOT_PREFIX))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return folder


def _get_shared_cache(root: Path) -> Path:
    """Return the shared cache's path. Compiled libraries are specific to the CPU, torch, Python and the C library."""
    lines = read_cpuinfo().splitlines() or [platform.processor()]
    cpu_fields = sorted({line for line in lines if line.partition(":")[0].strip() in CPUINFO_FIELDS})
    fingerprint = repr(
        [torch.__version__, torch.__file__, sys.version, platform.libc_ver(), platform.machine(), cpu_fields]
    )
    digest = hashlib.sha256(fingerprint.encode()).hexdigest()
    return root / f"kept-{digest[:16]}"


def _remove_shared_caches(root: Path) -> None:
    for shared in root.glob("kept-*"):
        shutil.rmtree(shared, ignore_errors=True)


def _remove_private_cache(private_folder: Path, lock: FolderLock) -> None:
    shutil.rmtree(private_folder, ignore_errors=True)
    lock.release()
