"""The preparation of a cache of text: documents, shuffled and tokenized, behind whatever is there already."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Iterator
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, cast

import numpy as np

from llama_c4.config.errors import DataError
from llama_c4.config.schema import C4Config, FilesConfig, HubConfig, TextConfig
from llama_c4.data.cache import FORMAT, TOKENIZER, VERSION, TokenCache
from llama_c4.data.cache_match import (
    check_tokenizer_file,
    file_differences,
    is_enough,
    refuse,
    setting_differences,
    tokenizer_differences,
)
from llama_c4.data.preparation.partial_cache import WorkingFolder
from llama_c4.data.preparation.progress import PreparationDisplay
from llama_c4.data.preparation.shards import Cursor, EncodedBatch, FullShards, SplitWriter
from llama_c4.data.provenance import is_legacy
from llama_c4.data.sources.build import (
    build_source,
    load_tokenizer,
    no_document,
    row_settings,
    text_settings,
    tokenizer_origin,
)
from llama_c4.data.sources.c4_files import C4Files
from llama_c4.data.sources.documents import (
    SHUFFLE_BYTES,
    ByteBound,
    Document,
    DocumentSource,
    Reading,
    Seen,
    shuffle_documents,
)
from llama_c4.data.sources.hub import newest_commit
from llama_c4.data.sources.hub_corpus import HubCorpus
from llama_c4.data.sources.local_corpus import FilesCorpus
from llama_c4.data.sources.plain_text import matches_legacy_rule
from llama_c4.data.tokenization.encode_pool import Encoder, batches_of, build_encoder, warn_of_forced_cuts
from llama_c4.data.tokenization.tokenizer import Tokenizer, file_fingerprint, kept_tokenizer
from llama_c4.runtime.hardware.cpu_cores import usable_cores

SPLITS = ("validation", "train")
"""In the order of preparation: what is wrong shows in the small split first."""
TOKENS_TO_JUDGE = 1_000_000
"""From here on a corpus may be refused before its end because the tokenizer does not know its text."""


class TextPreparation:
    """Writes a corpus up to the targets of its splits; a target of None is all that there is.

    A split ends with the document in which its target falls, so it holds whole documents only.
    """

    def __init__(
        self, data: TextConfig, *, vocab_size: int, train_tokens_needed: int | None, display: PreparationDisplay
    ) -> None:
        self._data = data
        self._vocab_size = vocab_size
        self._targets = {
            "train": train_target(data, train_tokens_needed),
            "validation": data.validation_tokens,
        }
        self._display = display
        self._legacy = is_legacy(Path(data.cache_dir))

    def is_enough(self, cache: TokenCache) -> bool:
        return is_enough(cache.train, self._targets["train"]) and is_enough(
            cache.validation, self._targets["validation"]
        )

    def check_base(self, cache: TokenCache) -> None:
        check_tokenizer_file(cache, self._data)
        source = build_source(self._data, working=Path(), legacy=self._legacy)
        settings = text_settings(self._data, source, vocab_size=self._vocab_size)
        differences = setting_differences(cache.manifest, settings | row_settings(self._data))
        differences += tokenizer_differences(cache.manifest, self._data, fetch=True)
        if isinstance(source, HubCorpus) and source.folder is not None and not differences:
            differences = self._dataset_differences(cache, source)
        refuse(cache, differences + file_differences(cache, source.files))
        cache.verify()
        kept_tokenizer(cache.path, cache.manifest["tokenizer"])

    def build(self, work: WorkingFolder, base: TokenCache | None) -> dict[str, Any]:
        source = build_source(self._data, working=work.path / "corpus", legacy=self._legacy)
        settings = text_settings(self._data, source, vocab_size=self._vocab_size)
        request = {**settings, "tokenizer": self._request()}
        # Journals of version 0.1.0 have no file signature.
        if not (work.was_started_with(request) and self._matches_legacy_reading(source)):
            request |= _file_signature(source)
        if work.resume(request, base=base.identity if base is not None else None):
            self._display.note(f"continuing what lies in {work.path}")
        if isinstance(self._data, HubConfig) and self._data.revision is None:
            data = replace(cast("Any", self._data), revision=self._commit(self._data.dataset, work, base))
            source = build_source(data, working=work.path, legacy=self._legacy)
            settings = text_settings(data, source, vocab_size=self._vocab_size)
        tokenizer, record = self._tokenizer(work, base, source)
        with build_encoder(tokenizer, processes=self._processes()) as encoder:
            splits = {name: self._split(name, work, base, source, encoder) for name in SPLITS}
        self._record_provenance(work, source, splits, tokenizer.eos_id)
        return {
            **settings,
            "format": FORMAT,
            "version": VERSION,
            "eos_id": tokenizer.eos_id,
            "tokenizer": record,
            "entropy_floor": None,
            "ancestors": ancestors_of(base),
            "validation_complete": splits["validation"]["complete"],
            "splits": splits,
        }

    def _matches_legacy_reading(self, source: DocumentSource) -> bool:
        """Check whether the legacy rules give each split of a local source the same documents."""
        data = self._data
        try:
            if isinstance(source, FilesCorpus) and isinstance(data, FilesConfig):
                same_files = FilesCorpus(data, legacy=True).selection == source.selection
                return same_files and (self._legacy or matches_legacy_rule(data.separator))
            if isinstance(source, HubCorpus) and isinstance(data, HubConfig) and source.folder is not None:
                return HubCorpus(data, legacy=True).selection == source.selection
        except DataError:  # the legacy rules cannot read this folder
            return False
        return True

    def _dataset_differences(self, cache: TokenCache, source: HubCorpus) -> list[str]:
        """Compare a local `data=hub` folder with the cache. Without recorded hashes, only timestamps are known."""
        if not self._legacy:
            return file_differences(cache, source.local_files)
        prepared = min(shard.path.stat().st_mtime_ns for shard in cache.validation.shards)
        paths = (file.path for split in SPLITS for file in source.local_files(split))
        if newer := next((path for path in paths if path and path.stat().st_mtime_ns > prepared), None):
            self._display.warn(
                f"{newer} is newer than {cache.path}. If its text changed, prepare a new data.cache_dir."
            )
        return []

    def _record_provenance(
        self, work: WorkingFolder, source: DocumentSource, splits: dict[str, Any], eos_id: int
    ) -> None:
        """Record files and duplicates. Too many duplicates reject only a new cache: runs may depend on an old one."""
        data, overlap = self._data, work.overlap(splits, eos_id)
        is_new = not (Path(data.cache_dir) / TOKENIZER).exists()
        if is_new and isinstance(data, FilesConfig | HubConfig) and overlap.share > data.max_duplicates:
            work.reset()
            raise DataError(
                f"data.max_duplicates={data.max_duplicates:g}: {overlap.describe()}. Remove the copies (such as a file "
                "next to its compressed version), or set data.max_duplicates=1 to accept them."
            )
        record: dict[str, Any] = {"legacy": self._legacy, "overlap": asdict(overlap)}
        if isinstance(source, FilesCorpus | HubCorpus | C4Files):
            record["skipped_files"] = source.selection.skipped_names()
        if isinstance(source, HubCorpus):
            record["dataset_files"] = {
                name: source.file_records(name, text_bytes=None if split["complete"] else split["text_bytes"])
                for name, split in splits.items()
            }
        work.write_provenance(record)

    def _commit(self, dataset: str, work: WorkingFolder, base: TokenCache | None) -> str | None:
        """The commit that was taken before, or else the newest one; None for a folder, which has none."""
        if base is not None:
            return base.manifest["source"].get("revision")
        if Path(dataset).expanduser().is_dir():
            return None
        if work.commit is None:
            work.keep_commit(newest_commit(dataset))
            self._display.note(f"{dataset}: commit {work.commit}")
        return work.commit

    def _request(self) -> dict[str, Any]:
        """What is asked for as the tokenizer, before it is there."""
        origin, revision = tokenizer_origin(self._data)
        fingerprint = file_fingerprint(self._data.tokenizer) if origin == "file" else None
        return {
            "origin": origin,
            "revision": revision,
            "eos_token": self._data.eos_token,
            "fingerprint": fingerprint,
        }

    def _tokenizer(
        self, work: WorkingFolder, base: TokenCache | None, source: DocumentSource
    ) -> tuple[Tokenizer, dict[str, Any]]:
        """The copy that a cache or an interrupted preparation keeps, or else the configured one."""
        if base is not None:
            tokenizer = kept_tokenizer(base.path, base.manifest["tokenizer"], name=self._data.tokenizer)
            if tokenizer.is_whole is False:
                self._display.note(
                    f"{base.path}: was made without the added tokens of its tokenizer and goes on without them; "
                    "another data.cache_dir would have them"
                )
            return tokenizer, base.manifest["tokenizer"]
        record = work.tokenizer()
        if record is not None:
            return kept_tokenizer(work.path, record, name=self._data.tokenizer), record
        self._display.note(f"tokenizer: {self._data.tokenizer}")
        tokenizer, origin = load_tokenizer(self._data, source, vocab_size=self._vocab_size)
        if tokenizer.may_lose_text:
            self._display.note(
                f"data.tokenizer={self._data.tokenizer}: has entries neither for all characters nor for unknown ones, "
                "so some text may be lost; data.tokenizer=train makes one that loses none"
            )
        if origin["origin"] == "train" and tokenizer.num_unused:
            used = self._vocab_size - tokenizer.num_unused
            self._display.note(
                f"model.vocab_size={self._vocab_size}: the training text yields {used} entries, the others stay unused"
            )
        record = {
            **origin,
            "fingerprint": tokenizer.fingerprint,
            "vocab_size": tokenizer.vocab_size,
            "eos_token": tokenizer.eos_token,
            **({"whole": True} if tokenizer.is_whole else {}),
        }
        work.keep_tokenizer(tokenizer.data, record)
        return tokenizer, record

    def _processes(self) -> int:
        return self._data.prepare_processes or usable_cores()

    def _split(
        self, name: str, work: WorkingFolder, base: TokenCache | None, source: DocumentSource, encoder: Encoder
    ) -> dict[str, Any]:
        """The manifest's record of a split: an old one that is enough, or one that continues the longest beginning."""
        target = self._targets[name]
        old = base.manifest["splits"][name] if base is not None else None
        for record in (work.finished(name), old):
            if record is not None and reaches(record, target):
                return record
        first = FullShards() if old is None else FullShards.of_record(old, self._data.shard_tokens)
        try:
            record = self._write(name, work, source, encoder, old, start=work.full_shards(name) or first)
        except CorpusChanged:
            if old is not None:
                raise DataError(
                    f"{name}: the corpus is not the one that the cache was made of; bring the old files back, or "
                    "prepare another data.cache_dir"
                ) from None
            self._display.note(f"{name}: the corpus has changed since the interruption; starting anew")
            record = self._write(name, work, source, encoder, old, start=first)
        work.keep_finished(name, record)
        return record

    def _write(
        self,
        name: str,
        work: WorkingFolder,
        source: DocumentSource,
        encoder: Encoder,
        old: dict[str, Any] | None,
        *,
        start: FullShards,
    ) -> dict[str, Any]:
        """Write a split behind its full shards, up to its target or the end of the corpus."""
        self._display.start(name)
        reading, bound = Reading(self._data.max_skipped), _shuffle_bound(old)
        writer = SplitWriter(
            work.path,
            name,
            shard_tokens=self._data.shard_tokens,
            start=start,
            on_full_shard=lambda shards: work.keep_full_shards(name, shards),
            unknown_id=encoder.tokenizer.unknown_id,
        )
        try:
            with closing(source.documents(name, reading)) as documents:
                checked = warn_of_forced_cuts(documents, encoder.tokenizer, name, reading, self._display.warn)
                stream = self._in_order(name, checked, bound)
                _skip(stream, start.cursor)
                with closing(encoder.encode_in_order(batches_of(stream))) as batches:
                    complete = self._fill(name, writer, batches, reading, encoder.tokenizer, start.cursor.offset)
            encoder.tokenizer.check_unknown(writer.num_unknown, tokens=writer.num_tokens)
            record = writer.finish()
        finally:
            writer.abort()
        seen = reading.seen if complete else writer.seen
        if record["documents"] == 0:
            raise no_document(self._data, name)
        if bound.acted_after is not None and bound.acted_after < record["documents"]:
            record["shuffle_bytes"] = bound.limit
        return {**record, "complete": complete, **_seen_record(seen, own_files=source.files(name) is not None)}

    def _in_order(self, name: str, documents: Iterator[Document], bound: ByteBound) -> Iterator[Document]:
        if name != "train":
            return documents
        size, seed = self._data.shuffle_documents, self._data.shuffle_seed
        return shuffle_documents(documents, buffer_size=size, seed=seed, bound=bound)

    def _fill(
        self,
        name: str,
        writer: SplitWriter,
        batches: Iterator[EncodedBatch],
        reading: Reading,
        tokenizer: Tokenizer,
        offset: int,
    ) -> bool:
        """Add batches until the target is reached.

        Args:
            tokenizer: Refuses a corpus that it does not know.
            offset: Tokens of the first document that are in a full shard already.
        Returns:
            Whether the corpus came to its end instead.
        """
        target = self._targets[name]
        for batch in batches:
            if offset:
                if offset >= batch.ends[0]:
                    raise CorpusChanged
                batch, offset = batch.without_first(offset), 0
            reached = target is not None and writer.num_tokens + int(batch.ends[-1]) >= target
            if target is not None and reached:
                batch = batch.first(int(np.searchsorted(batch.ends, target - writer.num_tokens)) + 1)
            writer.add(batch)
            if writer.num_tokens >= TOKENS_TO_JUDGE:
                tokenizer.check_unknown(writer.num_unknown, tokens=writer.num_tokens)
            self._display.update(
                documents=writer.num_documents,
                tokens=writer.num_tokens,
                fraction=_fraction(writer, reading, target),
            )
            if reached:
                return False
        return True


def _file_signature(source: DocumentSource) -> dict[str, str]:
    """Identify the validation files. That split is finished first and is not read again when a preparation resumes."""
    files: list[object]
    if isinstance(source, FilesCorpus):
        # Shared files are compared only by name, so that replacing a corrupt training file keeps the progress.
        separate = bool(source.selection.validation)
        files = [(file.name, file.num_bytes if separate else None) for file in source.files("validation") or []]
    elif isinstance(source, HubCorpus) and source.folder is not None:
        files = [*source.file_records("validation", text_bytes=0)]
    else:
        return {}
    return {"validation_files": hashlib.sha256(repr(files).encode()).hexdigest()}


def _shuffle_bound(old: dict[str, Any] | None) -> ByteBound:
    """The bound of the shuffle buffer that a split was made with, if it is there already."""
    if old is None:
        return ByteBound(SHUFFLE_BYTES)
    if "shuffle_bytes" in old:
        return ByteBound(old["shuffle_bytes"])
    return ByteBound(SHUFFLE_BYTES, unless_before=old["documents"])


class CorpusChanged(Exception):
    """The documents that the full shards were made of are not the ones that the source gives now."""


def _skip(documents: Iterator[Document], cursor: Cursor) -> None:
    """Go behind the documents that are in full shards already, and check that they are the same."""
    place = Cursor()
    for document in itertools.islice(documents, cursor.documents):
        place = place.after(document)
    if place != replace(cursor, offset=0):
        raise CorpusChanged


def train_target(data: TextConfig, train_tokens_needed: int | None) -> int | None:
    """Training tokens to prepare; None for all that there are."""
    if data.train_tokens is not None or not isinstance(data, C4Config | HubConfig):
        return data.train_tokens
    if train_tokens_needed is None:
        raise DataError("data.train_tokens=null: the hub holds 10^11 tokens; say how many to prepare")
    return train_tokens_needed


def _fraction(writer: SplitWriter, reading: Reading, target: int | None) -> float | None:
    """Part of a split that is done: of its target, or of the corpus where that ends first."""
    parts = [] if target is None else [writer.num_tokens / target]
    if reading.fraction and reading.documents:
        parts.append(writer.num_documents * reading.fraction / reading.documents)
    return min(1.0, max(parts)) if parts else None


def _seen_record(seen: Seen, *, own_files: bool) -> dict[str, Any]:
    files = [{"name": file.name, "bytes": file.num_bytes, "sha256": file.sha256} for file in seen.files]
    return {"files": files if own_files else [], "skipped": {name: dict(kinds) for name, kinds in seen.skipped.items()}}


def reaches(record: dict[str, Any], target: int | None) -> bool:
    """Whether a split that was written holds the tokens asked for, or all that there are."""
    return record["complete"] or (target is not None and record["tokens"] >= target)


def ancestors_of(base: TokenCache | None) -> list[dict[str, Any]]:
    """The manifest's record of the caches that this one was extended from."""
    if base is None:
        return []
    return [*base.manifest["ancestors"], {"identity": base.identity, "train_tokens": base.train.num_tokens}]
