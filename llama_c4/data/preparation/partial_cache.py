"""`NAME.partial`: where a cache is made, under a lock, and what it takes to continue there after any interruption."""

from __future__ import annotations

import json
import shutil
from collections.abc import Collection, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from llama_c4.config.errors import DataError
from llama_c4.data.cache import MANIFEST, TOKENIZER, Shard, TokenCache, manifest_identity, partial_path
from llama_c4.data.preparation.shards import FullShards, disk_faults
from llama_c4.data.provenance import PROVENANCE
from llama_c4.data.split_overlap import Overlap, measure_overlap
from llama_c4.runtime.atomic_io import json_text, move, replace_file, sync_folder
from llama_c4.runtime.folder_lock import LOCK_FILE, FolderBusy, FolderLock

_JOURNAL = "progress.json"
INNER = "text"
"""Where a working folder holds the cache of text from which its own is made."""


class WorkingFolder:
    """The claimed folder of one preparation and its journal.

    The journal holds what is being made (its settings, the identity of the cache that is being extended) and, of each
    split, the full shards that are safe on disk or the finished record.

    Attributes:
        path: `NAME.partial`.
    """

    def __init__(self, cache_path: Path, path: Path) -> None:
        self.path = path
        self._cache_path = cache_path
        self._journal: dict[str, Any] = {}

    def was_started_with(self, settings: dict[str, Any]) -> bool:
        """Check whether the folder holds an interrupted preparation with exactly these settings."""
        try:
            return json.loads((self.path / _JOURNAL).read_bytes())["settings"] == settings
        except (OSError, ValueError, KeyError, TypeError):
            return False

    def resume(self, settings: dict[str, Any], *, base: str | None) -> bool:
        """Take up the work that lies here if it is of these settings and unharmed; else clear the folder.

        Returns:
            Whether there was something to take up.
        """
        wanted = {"settings": settings, "base": base}
        try:
            self._journal = json.loads((self.path / _JOURNAL).read_bytes())
            usable = all(self._journal.get(key) == value for key, value in wanted.items()) and self._is_unharmed()
        except (OSError, ValueError, KeyError, TypeError, DataError):
            usable = False
        if not usable:
            self.reset()
            self._save({**wanted, "full_shards": {}, "finished": {}})
        return usable

    def tokenizer(self) -> dict[str, Any] | None:
        """The manifest's record of the tokenizer whose copy lies here; None when there is none yet."""
        return self._journal.get("tokenizer")

    def keep_tokenizer(self, content: bytes, record: dict[str, Any]) -> None:
        """Keep a copy of the tokenizer in the cache."""
        _write(self.path / TOKENIZER, content)
        self._save({**self._journal, "tokenizer": record})

    @property
    def commit(self) -> str | None:
        """The commit of the data set that is read, where the configuration names none."""
        return self._journal.get("commit")

    def keep_commit(self, commit: str) -> None:
        """Note the commit that is read."""
        self._save({**self._journal, "commit": commit})

    def full_shards(self, split: str) -> FullShards | None:
        """The full shards of a split that were written here, and where to go on; None when there are none yet."""
        record = self._journal["full_shards"].get(split)
        return FullShards.from_json(record) if record is not None else None

    def keep_full_shards(self, split: str, shards: FullShards) -> None:
        """Note that these shards of a split are safe on disk."""
        self._keep("full_shards", split, shards.to_json())

    def finished(self, split: str) -> dict[str, Any] | None:
        """The manifest's record of a split that was written to its end."""
        return self._journal["finished"].get(split)

    def keep_finished(self, split: str, record: dict[str, Any]) -> None:
        """Note that a split is done."""
        self._keep("finished", split, record)

    def write_provenance(self, record: dict[str, Any]) -> None:
        """Write the `provenance.json` that is published with the cache."""
        _write_json(self.path / PROVENANCE, record)

    def overlap(self, splits: dict[str, Any], separator: int | None) -> Overlap:
        """Count duplicates between the finished splits, given their manifest records."""
        train, validation = (map(self._locate, splits[name]["shards"]) for name in ("train", "validation"))
        return measure_overlap(train, validation, separator)

    def reset(self) -> None:
        """Delete all progress, so that the next preparation cannot resume from it."""
        self._clear()
        self._journal = {}

    def publish(self, manifest: dict[str, Any]) -> TokenCache:
        """Turn the folder into the cache, or move its shards into the one that it extends; the manifest comes last."""
        manifest = {**manifest, "identity": manifest_identity(manifest)}
        shards = {shard["file"] for split in manifest["splits"].values() for shard in split["shards"]}
        self._clear(keep={*shards, TOKENIZER, PROVENANCE, _JOURNAL})
        with disk_faults(self._cache_path):
            if (self._cache_path / MANIFEST).exists():
                self._move_into_cache(shards, manifest)
            else:
                _write_json(self.path / MANIFEST, manifest)
                move(self.path, self._cache_path)
                for name in (_JOURNAL, LOCK_FILE):
                    (self._cache_path / name).unlink(missing_ok=True)
        return TokenCache.open(self._cache_path)

    @property
    def num_shards(self) -> int:
        """Shards that are safe here; those of a cache that is being extended lie there."""
        return sum((self.path / shard["file"]).exists() for shard in self._shards()) if self._journal else 0

    def discard(self) -> None:
        """Remove the folder."""
        shutil.rmtree(self.path)

    def discard_if_empty(self) -> None:
        """Remove the folder unless there is work in it to go on from."""
        has_work = any(self._journal.get(key) for key in ("tokenizer", "full_shards", "finished"))
        if not has_work and not any(self.path.glob(f"{INNER}*")):
            self.discard()

    def _move_into_cache(self, shards: Collection[str], manifest: dict[str, Any]) -> None:
        """Readers of the old manifest go on undisturbed: no file that it names is touched."""
        for name in (*shards, PROVENANCE):
            if (self.path / name).exists():
                (self.path / name).rename(self._cache_path / name)
        sync_folder(self._cache_path)
        _write_json(self._cache_path / MANIFEST, manifest)
        self.discard()

    def _is_unharmed(self) -> bool:
        """Hash what lies here: the journal's promise must hold after a crash of the machine, too."""
        for shard in self._shards():
            found = Shard(self._locate(shard), shard["tokens"], shard["sha256"])
            found.check_size()
            found.check_hash()
        return True

    def _locate(self, shard: dict[str, Any]) -> Path:
        """Find a shard in the working folder or in the cache that is being extended."""
        path = self.path / shard["file"]
        return path if path.exists() else self._cache_path / shard["file"]

    def _shards(self) -> Collection[dict[str, Any]]:
        """The manifest's records of the shards that the journal knows."""
        records = [*self._journal["full_shards"].values(), *self._journal["finished"].values()]
        return {shard["file"]: shard for record in records for shard in record["shards"]}.values()

    def _keep(self, what: str, split: str, record: dict[str, Any]) -> None:
        self._save({**self._journal, what: {**self._journal[what], split: record}})

    def _save(self, journal: dict[str, Any]) -> None:
        """What is not on the disk is not kept."""
        _write_json(self.path / _JOURNAL, journal)
        self._journal = journal

    def _clear(self, keep: Collection[str] = ()) -> None:
        for entry in self.path.iterdir():
            if entry.name == LOCK_FILE or entry.name in keep:
                continue
            if entry.is_dir():
                shutil.rmtree(entry)
            else:
                entry.unlink()


def _write_json(path: Path, value: dict[str, Any]) -> None:
    _write(path, json_text(value, sort_keys=True).encode())


def _write(path: Path, content: bytes) -> None:
    """A whole file, or none and a DataError."""
    with disk_faults(path), replace_file(path) as file:
        file.write(content)


@contextmanager
def claim_working_folder(cache_path: Path) -> Generator[WorkingFolder, None, None]:
    """Make `NAME.partial` and hold its lock; no two processes prepare one cache.

    Raises:
        DataError: Another process holds it, or the folder cannot be made.
    """
    path = partial_path(cache_path)
    with disk_faults(path):
        path.mkdir(parents=True, exist_ok=True)
    try:
        lock = FolderLock(path)
    except FolderBusy as busy:
        raise DataError(
            f"{path}: being prepared by {busy.holder}; wait for it, or prepare another data.cache_dir"
        ) from None
    try:
        yield WorkingFolder(cache_path, path)
    finally:
        lock.release()
