"""Tie a token cache to the code of the custom data class that produced its text.

The code is recorded next to the manifest, so it does not affect the cache's identity. A cache without a record, or
whose class is not on this machine, is used unchecked.
"""

import os
from pathlib import Path

from llama_c4.config.errors import DataError
from llama_c4.config.schema import DataConfig
from llama_c4.runtime.user_code.record import CODE_FOLDER, add_versions, find_changes, read_versions
from llama_c4.runtime.user_code.snapshot import Snapshot, take_section_snapshots


def check_cache_code(data: DataConfig, *, accept: bool) -> None:
    """Check that the data class is the one that prepared the cache.

    Args:
        accept: Accept an edit (`run.code_change=accept`), and record it if the cache is writable.
    Raises:
        DataError: The class has changed.
    """
    path = Path(data.cache_dir)
    snapshots = take_section_snapshots("data", data)
    if not snapshots:
        return
    versions = read_versions(path)
    changes = find_changes(versions, snapshots)
    if changes and not accept:
        raise DataError(
            f"data.cache_dir={path}: the code has changed since the cache was prepared: {'; '.join(changes)}.\n"
            f"Restore it (see {path / CODE_FOLDER}), add run.code_change=accept if the edit does not affect the text, "
            "or prepare another data.cache_dir."
        )

    lacks_files = any(_lacks_files(versions[key][-1], snapshots[key]) for key in snapshots.keys() & versions.keys())
    if (changes or lacks_files) and os.access(path / CODE_FOLDER, os.W_OK):
        add_versions(path, snapshots)


def _lacks_files(recorded: Snapshot, current: Snapshot) -> bool:
    """Check whether a version matches without having all files. Only recording them makes their next edit count."""
    return recorded.target == current.target and recorded.digest != current.digest and current.matches(recorded)


def record_cache_code(data: DataConfig) -> None:
    """Record the data class in a cache that it has just written to."""
    if snapshots := take_section_snapshots("data", data):
        add_versions(Path(data.cache_dir), snapshots)


def describe_data_code(data: DataConfig) -> dict[str, dict[str, str]]:
    """Return the settings that keep an interrupted preparation from resuming with other code; empty without a class."""
    digests = {key: snapshot.digest for key, snapshot in take_section_snapshots("data", data).items()}
    return {"code": digests} if digests else {}
