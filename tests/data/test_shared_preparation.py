"""The working folder of a token cache tolerates the processes that wait for its lock."""

import os
from pathlib import Path
from typing import Any

import pytest

from llama_c4.data.preparation.partial_cache import claim_working_folder
from llama_c4.runtime.folder_lock import LOCK_FILE, FolderLock, is_locked


def test_lock_is_acquired_if_its_folder_is_renamed_just_before(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder, real_open = tmp_path / "cache.partial", os.open

    def rename_and_open(*args: Any) -> int:
        monkeypatch.undo()
        folder.rename(tmp_path / "cache")
        return real_open(*args)

    monkeypatch.setattr(os, "open", rename_and_open)
    with FolderLock(folder):
        assert (tmp_path / "cache").exists() and is_locked(folder / LOCK_FILE)


def test_discarding_leaves_the_folder_to_its_next_holder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real_rmdir = os.rmdir

    def lock_and_rmdir(path: Path, **kwargs: Any) -> None:
        monkeypatch.undo()
        Path(path, LOCK_FILE).touch()
        real_rmdir(path, **kwargs)

    with claim_working_folder(tmp_path / "cache") as working_folder:
        monkeypatch.setattr(os, "rmdir", lock_and_rmdir)
        working_folder.discard()
    assert (working_folder.path / LOCK_FILE).exists()
