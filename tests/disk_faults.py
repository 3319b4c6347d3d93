"""Emulate a node crash, which loses whatever was not synced, and a file operation that fails once."""

import errno
import io
import os
import shutil
import threading
from functools import partial
from pathlib import Path


class CrashModel:
    """Records what a crash would leave of a new folder before each fsync: each file as far as it was synced."""

    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.images = []
        self._synced = {}  # inode → content
        self._lock = threading.Lock()  # another thread writes the checkpoints
        monkeypatch.setattr(os, "fsync", partial(self._call_locked, self._fsync))
        for name in ("rename", "replace", "unlink"):
            monkeypatch.setattr(os, name, partial(self._call_locked, self._remove, getattr(os, name)))

    def _call_locked(self, function, *args, **kwargs):
        with self._lock:
            return function(*args, **kwargs)

    def _remove(self, function, *args, **kwargs):
        """Call a function that may delete a file, and forget that file before a new file can reuse its inode."""
        function(*args, **kwargs)
        inodes = self._find_inodes(self.folder)
        self._synced = {inode: self._synced.get(inode, b"") for inode in inodes.values()}

    def _find_inodes(self, folder):
        inodes = {}
        for entry in os.scandir(folder):
            if entry.is_dir():
                inodes |= self._find_inodes(entry.path)
            else:
                inodes[entry.path] = entry.inode()
        return inodes

    def _fsync(self, descriptor):
        self.images.append(self.take_image())
        synced_inode = os.fstat(descriptor).st_ino
        for name, inode in self._find_inodes(self.folder).items():
            if inode == synced_inode:
                self._synced[inode] = Path(name).read_bytes()

    def take_image(self):
        """Map each file's path, as a string, to the content that a crash would leave now."""
        inodes = self._find_inodes(self.folder)
        return {name: self._synced.get(inode, b"") for name, inode in inodes.items()}

    def restore(self, image):
        """Replace the folder with an image."""
        shutil.rmtree(self.folder)
        for name, content in image.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_bytes(content)


def fail_once(monkeypatch, operation, pattern, *, number=errno.ESTALE):
    """Let the next `stat`, `list` or `open` of a path that matches a pattern fail. Return the list of failed paths.

    `Path.exists`, `is_file` and `is_dir` hide the error.
    """
    failed = []

    def wrap(function):
        def fail_or_call(path=".", *args, **kwargs):
            if not failed and isinstance(path, str | Path) and Path(path).match(pattern):
                failed.append(Path(path))
                raise OSError(number, os.strerror(number), str(path))
            return function(path, *args, **kwargs)

        return fail_or_call

    functions = {"stat": [(os, "stat")], "list": [(os, "listdir"), (os, "scandir")], "open": [(io, "open")]}
    for module, name in functions[operation]:
        monkeypatch.setattr(module, name, wrap(getattr(module, name)))
    return failed
