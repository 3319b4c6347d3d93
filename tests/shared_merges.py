"""A cache of Hydra's merged config files that all processes of a test session share.

Hydra takes about a quarter second to merge a choice of files, and the package caches the result only per process.
"""

import hashlib
import os
import pickle
from contextlib import suppress
from pathlib import Path

from llama_c4.config.composition import hydra_compose


class SharedMerges(dict):
    """A replacement for the package's cache, which also keeps the merges of built-in files in a folder."""

    def __init__(self, folder, merges):
        super().__init__(merges)
        self.folder = Path(folder)

    def locate(self, key):
        return self.folder / hashlib.sha256(repr(key).encode()).hexdigest()

    def __contains__(self, key):
        if not super().__contains__(key) and self.locate(key).exists():
            super().__setitem__(key, pickle.loads(self.locate(key).read_bytes()))
        return super().__contains__(key)

    def __setitem__(self, key, merged):
        super().__setitem__(key, merged)
        has_user_folder = any(isinstance(part, Path) for part in key)
        if has_user_folder:
            return
        path = self.locate(key)
        temporary_path = path.with_suffix(f".{os.getpid()}")
        with suppress(OSError):  # another process was faster
            with temporary_path.open("xb") as file:
                pickle.dump(merged, file)
            os.link(temporary_path, path)


def share_merges(folder):
    """Let this process and its forks use the merges in a folder, and add their own."""
    hydra_compose._merge_cache = SharedMerges(folder, hydra_compose._merge_cache)
