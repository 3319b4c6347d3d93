"""Compiled code: a process has a cache of its own, filled with what earlier ones of this user compiled on this machine.

torch takes whatever lies in its cache, also half a library that a killed compiler left, and processes that share one
race for its files. So only whole files come into the common folder, by a rename, once the code has worked.

    /tmp/llama_c4-compiled-UID/kept-…/       for one installation of torch on one kind of processor
    /tmp/llama_c4-compiled-UID/process-…/    of a process that holds its lock
"""

from __future__ import annotations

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

VARIABLE, OF_TRITON = "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"
COMMON = "llama_c4-compiled-"
MOST_BYTES = 256 << 20
"""Of what is kept for all installations; what comes next takes the place of all that."""
OF_A_PROCESS = ("triton", "locks")
"""Not kept: files of Triton name their folder, and torch has them in its own entries as well."""
CPU_FACTS = ("vendor_id", "cpu family", "model", "flags", "CPU implementer", "CPU part", "Features")


def use_own_cache() -> None:
    """Give this process its cache, unless the user has named one; it is removed at the end."""
    # torch names its shared folder when it is imported, and whoever started this process may have passed on its own.
    foreign = tuple(str(Path(tempfile.gettempdir(), name)) for name in ("torchinductor_", COMMON))
    if not os.environ.get(VARIABLE, foreign[0]).startswith(foreign):
        return
    os.environ[VARIABLE] = str(_new_cache())
    if os.environ.get(OF_TRITON, "").startswith(foreign):
        del os.environ[OF_TRITON]  # torch sets it anew, below the other


@cache
def _new_cache() -> Path:
    common = _common_folder()
    for left in common.glob("process-*"):  # by one that was killed
        if is_locked(left / LOCK_FILE) is False:
            with suppress(CheckpointError), FolderLock(left):
                shutil.rmtree(left, ignore_errors=True)
    own = common / f"process-{secrets.token_hex(8)}"
    try:
        lock = FolderLock(own)
    except CheckpointError:  # without locks nobody could tell what is in use, so nothing is shared
        return _folder_alone() / "process" / "torch"
    atexit.register(_end, own, lock)
    try:
        shutil.copytree(_kept(common), own / "torch")
    except OSError:  # nothing is kept, it is being replaced, or the disk is full: half a copy is worse than none
        shutil.rmtree(own / "torch", ignore_errors=True)
    return own / "torch"


def keep_compiled() -> None:
    """Let later processes have what this one has compiled; to be called when that has worked and no compiler runs."""
    own = _own_cache()
    if own is None:
        return
    common = own.parent.parent
    kept = _kept(common)
    with suppress(OSError):  # a full disk, or another process that makes room: then less is kept
        if sum(file.stat().st_size for file in common.glob("kept-*/**/*")) > MOST_BYTES:
            _forget(common)
        loaded = Path("/proc/self/maps").read_text()
        for file in own.rglob("*"):
            place = file.relative_to(own)
            is_ready = file.is_file() and file.name[0] != "." and (file.suffix != ".so" or str(file) in loaded)
            if is_ready and place.parts[0] not in OF_A_PROCESS and not (kept / place).exists():
                (kept / place).parent.mkdir(parents=True, exist_ok=True)
                side = shutil.copyfile(file, own.with_name("side"))
                side.rename(kept / place)


def forget_compiled() -> str | None:
    """After a fault of the compiler: what is kept could be its reason, so the next process starts without.

    Returns:
        The cache that the user has named, which is left as it is; None where this process has its own.
    """
    own = _own_cache()
    if own is None:
        return os.environ.get(VARIABLE)
    _forget(own.parent.parent)
    return None


def _own_cache() -> Path | None:
    folder = Path(os.environ.get(VARIABLE, ""))
    return folder if folder.parent.parent.name.startswith(COMMON) else None


def _common_folder() -> Path:
    """Of this user alone: what lies there is run. Where somebody else has taken its name, this process has its own."""
    folder = Path(tempfile.gettempdir()) / f"{COMMON}{os.getuid()}"
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    found = folder.lstat()
    is_ours = stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o077
    return folder if is_ours else _folder_alone()


def _folder_alone() -> Path:
    """One that goes with this process."""
    folder = Path(tempfile.mkdtemp(prefix=COMMON))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return folder


def _kept(common: Path) -> Path:
    """Libraries are good for one processor, and for the torch, python and C library that they were linked with."""
    cpu = Path("/proc/cpuinfo")
    lines = cpu.read_text(errors="replace").splitlines() if cpu.exists() else [platform.processor()]
    facts = sorted({line for line in lines if line.partition(":")[0].strip() in CPU_FACTS})
    kind = repr([torch.__version__, torch.__file__, sys.version, platform.libc_ver(), platform.machine(), facts])
    return common / f"kept-{hashlib.sha256(kind.encode()).hexdigest()[:16]}"


def _forget(common: Path) -> None:
    for kept in common.glob("kept-*"):
        shutil.rmtree(kept, ignore_errors=True)


def _end(own: Path, lock: FolderLock) -> None:
    shutil.rmtree(own, ignore_errors=True)
    lock.release()
