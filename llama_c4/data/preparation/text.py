"""Prepare a token cache from a text corpus: load the source and the tokenizer, and write both splits."""

from __future__ import annotations

import hashlib
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from llama_c4.config.errors import DataError
from llama_c4.config.schema import C4Config, FilesConfig, HubConfig, TextConfig
from llama_c4.data.cache import CACHE_FORMAT, CACHE_TOKENIZER_FILE, CACHE_VERSION, TokenCache, is_legacy
from llama_c4.data.cache_code import describe_data_code
from llama_c4.data.cache_match import (
    check_tokenizer_file,
    compare_files,
    compare_padding,
    compare_settings,
    compare_tokenizer,
    has_enough_tokens,
    reject_differences,
    remove_padding,
)
from llama_c4.data.preparation.partial_cache import WorkingFolder
from llama_c4.data.preparation.progress import PreparationDisplay
from llama_c4.data.preparation.text_split import TextSplitBuilder
from llama_c4.data.sources.build import (
    build_row_settings,
    build_source,
    build_text_settings,
    load_tokenizer,
    resolve_tokenizer_origin,
)
from llama_c4.data.sources.c4_files import C4Files
from llama_c4.data.sources.documents import (
    DocumentSource,
)
from llama_c4.data.sources.hub_corpus import HubCorpus
from llama_c4.data.sources.hub_streaming import fetch_latest_commit
from llama_c4.data.sources.local_corpus import FilesCorpus
from llama_c4.data.sources.text_files import matches_legacy_rule
from llama_c4.data.tokenization.encode_pool import build_encoder
from llama_c4.data.tokenization.tokenizer import Tokenizer, compute_file_fingerprint, load_cached_tokenizer
from llama_c4.runtime.hardware.cgroup import count_usable_cores

SPLITS = ("validation", "train")
"""The splits in order of preparation. The small split comes first, so that errors surface early."""
_RARE_BYTES = frozenset([*range(0x20), 0x7F, *range(0xF1, 0xF5)]) - set(b"\t\n\r")
"""Control characters, and the first bytes of the characters from U+40000 on, which are almost all unassigned."""


class TextPreparation:
    """Tokenizes a corpus until each split has its requested token count, or entirely if that count is None.

    A split ends with the document that reaches the count, so it contains only complete documents. With
    `row_targets`, each document becomes a padded row for that context length, and the counts include the padding.
    """

    def __init__(
        self,
        data: TextConfig,
        *,
        vocab_size: int,
        train_tokens_needed: int | None,
        display: PreparationDisplay,
        row_targets: int | None = None,
    ) -> None:
        self._row_targets = row_targets
        self._padding = {} if row_targets is None else {"padded_rows": {"context_length": row_targets}}
        self._data = data
        self._vocab_size = vocab_size
        self._min_tokens = {
            "train": resolve_train_tokens(data, train_tokens_needed),
            "validation": data.validation_tokens,
        }
        self._display = display
        self._legacy = is_legacy(Path(data.cache_dir))

    def is_large_enough(self, cache: TokenCache) -> bool:
        return has_enough_tokens(cache.train, self._min_tokens["train"]) and has_enough_tokens(
            cache.validation, self._min_tokens["validation"]
        )

    def check_existing(self, cache: TokenCache) -> None:
        check_tokenizer_file(cache, self._data)
        source = build_source(self._data, temporary_dir=Path(), legacy=self._legacy)
        vocab_size = remove_padding(self._vocab_size, cache, self._data)
        settings = build_text_settings(self._data, source, vocab_size=vocab_size)
        differences = compare_settings(cache.manifest, settings | build_row_settings(self._data))
        differences += compare_padding(cache, self._data) or compare_settings(cache.manifest, self._padding)
        differences += compare_tokenizer(cache.manifest, self._data, fetch=True)
        if isinstance(source, HubCorpus) and source.folder is not None and not differences:
            differences = self._compare_dataset_files(cache, source)
        reject_differences(cache, differences + compare_files(cache, source.files))
        cache.verify()
        load_cached_tokenizer(cache.path, cache.manifest["tokenizer"])

    def build(self, working_folder: WorkingFolder, base: TokenCache | None) -> dict[str, Any]:
        source = build_source(self._data, temporary_dir=working_folder.path / "corpus", legacy=self._legacy)
        settings = build_text_settings(self._data, source, vocab_size=self._vocab_size) | self._padding
        request = {**settings, "tokenizer": self._describe_requested_tokenizer(), **describe_data_code(self._data)}
        # llama_c4 0.1.0 saved its progress without a hash of the validation files. Resume such a preparation if the
        # old rules for reading files give the same documents.
        if not (working_folder.was_started_with(request) and self._matches_legacy_reading(source)):
            request |= _compute_file_signature(source)
        if working_folder.resume(request, base=base.identity if base is not None else None):
            self._display.note(f"resuming preparation in {working_folder.path}")
        if isinstance(self._data, HubConfig) and self._data.revision is None:
            data = replace(self._data, revision=self._resolve_commit(self._data.dataset, working_folder, base))
            source = build_source(data, temporary_dir=working_folder.path, legacy=self._legacy)
        tokenizer, record = self._load_tokenizer(working_folder, base, source)
        vocab_size = min(tokenizer.vocab_size, self._vocab_size) if base is None else base.vocab_size
        with build_encoder(tokenizer, processes=self._count_processes()) as encoder:
            splits = {
                name: TextSplitBuilder(
                    name,
                    self._data,
                    min_tokens=self._min_tokens[name],
                    working_folder=working_folder,
                    source=source,
                    encoder=encoder,
                    display=self._display,
                    vocab_size=vocab_size,
                    row_targets=self._row_targets,
                ).build(base)
                for name in SPLITS
            }
        self._record_provenance(working_folder, source, splits, tokenizer)
        return {
            **build_text_settings(self._data, source, vocab_size=vocab_size),
            **self._padding,
            "format": CACHE_FORMAT,
            "version": CACHE_VERSION,
            "eos_id": tokenizer.eos_id,
            "tokenizer": record,
            "entropy_floor": None,
            "ancestors": build_ancestors(base),
            "validation_complete": splits["validation"]["complete"],
            "splits": splits,
        }

    def _matches_legacy_reading(self, source: DocumentSource) -> bool:
        """Check whether older llama_c4 versions (see `is_legacy`) read the same documents into each split."""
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

    def _compare_dataset_files(self, cache: TokenCache, source: HubCorpus) -> list[str]:
        """List the differences between a local `data=hub` folder and the cache.

        A cache built by an older llama_c4 version has no file hashes, so only warn if a file is newer than the cache.
        """
        if not self._legacy:
            return compare_files(cache, source.list_local_files)
        prepared_ns = min(shard.path.stat().st_mtime_ns for shard in cache.validation.shards)
        paths = (file.path for split in SPLITS for file in source.list_local_files(split))
        if newer_file := next((path for path in paths if path and path.stat().st_mtime_ns > prepared_ns), None):
            self._display.warn(
                f"{newer_file} is newer than {cache.path}. If its text changed, prepare a new data.cache_dir."
            )
        return []

    def _record_provenance(
        self, working_folder: WorkingFolder, source: DocumentSource, splits: dict[str, Any], tokenizer: Tokenizer
    ) -> None:
        """Write `provenance.json`: the source files, and the documents that occur in both splits.

        Raises:
            DataError: A new cache exceeds `data.max_duplicates`. An existing cache is exempt, because runs may depend
                on it.
        """
        data, overlap = self._data, working_folder.measure_overlap(splits, tokenizer.eos_id, tokenizer.dtype)
        is_new = not (Path(data.cache_dir) / CACHE_TOKENIZER_FILE).exists()
        if is_new and isinstance(data, FilesConfig | HubConfig) and overlap.share > data.max_duplicates:
            working_folder.reset()
            raise DataError(
                f"data.max_duplicates={data.max_duplicates:g}: {overlap.describe()}. Remove the copies (such as a file "
                "next to its compressed version), or set data.max_duplicates=1 to accept them."
            )
        record: dict[str, Any] = {"legacy": self._legacy, "overlap": asdict(overlap)}
        if isinstance(source, FilesCorpus | HubCorpus | C4Files):
            record["skipped_files"] = source.selection.skipped_names()
        if isinstance(source, HubCorpus):
            record["dataset_files"] = {
                name: source.describe_files(name, text_bytes=None if split["complete"] else split["text_bytes"])
                for name, split in splits.items()
            }
        working_folder.write_provenance(record)

    def _resolve_commit(self, dataset: str, working_folder: WorkingFolder, base: TokenCache | None) -> str | None:
        """Return the previously resolved dataset commit, or else the latest commit. Returns None for a local folder."""
        if base is not None:
            return base.manifest["source"].get("revision")
        if Path(dataset).expanduser().is_dir():
            return None
        if working_folder.commit is None:
            working_folder.save_commit(fetch_latest_commit(dataset))
            self._display.note(f"{dataset}: commit {working_folder.commit}")
        return working_folder.commit

    def _describe_requested_tokenizer(self) -> dict[str, Any]:
        """Return the values that identify the configured tokenizer, without loading it."""
        origin, revision = resolve_tokenizer_origin(self._data)
        fingerprint = compute_file_fingerprint(self._data.tokenizer) if origin == "file" else None
        return {
            "origin": origin,
            "revision": revision,
            "eos_token": self._data.eos_token,
            "fingerprint": fingerprint,
        }

    def _load_tokenizer(
        self, working_folder: WorkingFolder, base: TokenCache | None, source: DocumentSource
    ) -> tuple[Tokenizer, dict[str, Any]]:
        """Load the tokenizer saved by the cache or an interrupted preparation, or else the configured tokenizer."""
        if base is not None:
            tokenizer = load_cached_tokenizer(base.path, base.manifest["tokenizer"], name=self._data.tokenizer)
            if tokenizer.is_whole is False:
                self._display.note(
                    f"{base.path} was prepared without the tokenizer's added tokens and is extended without them. "
                    "To use them, prepare a new data.cache_dir."
                )
            return tokenizer, base.manifest["tokenizer"]
        record = working_folder.get_tokenizer_record()
        if record is not None:
            return load_cached_tokenizer(working_folder.path, record, name=self._data.tokenizer), record
        is_trained = self._data.tokenizer == "train"
        self._display.note("training a tokenizer" if is_trained else f"loading the tokenizer {self._data.tokenizer}")
        tokenizer, origin_fields = load_tokenizer(self._data, source, vocab_size=self._vocab_size)
        self._report_lost_text(tokenizer)
        if origin_fields["origin"] == "train" and tokenizer.num_unused:
            num_learned = self._vocab_size - tokenizer.num_unused
            self._display.note(
                f"model.vocab_size={self._vocab_size}: the training text yields only {num_learned} entries; "
                "the remaining ids are unused"
            )
        record = {
            **origin_fields,
            "fingerprint": tokenizer.fingerprint,
            "vocab_size": tokenizer.vocab_size,
            "eos_token": tokenizer.eos_token,
            **({"whole": True} if tokenizer.is_whole else {}),
        }
        working_folder.save_tokenizer(tokenizer.data, record)
        return tokenizer, record

    def _report_lost_text(self, tokenizer: Tokenizer) -> None:
        """Name what the tokenizer drops from the text. Warn only if ordinary text can be affected."""
        if not tokenizer.may_lose_text:
            return
        missing, setting = tokenizer.missing_bytes, f"data.tokenizer={self._data.tokenizer}"
        hint = "Set data.tokenizer=train to build a lossless tokenizer."
        listed = ", ".join(f"0x{byte:02X}" for byte in missing[:16]) + (", …" if len(missing) > 16 else "")
        if not missing:
            self._display.warn(
                f"{setting} has neither byte tokens nor an unknown token, so characters outside its vocabulary are "
                f"lost. {hint}"
            )
        elif _RARE_BYTES.issuperset(missing):
            self._display.note(f"{setting} drops the bytes {listed}, which ordinary text does not contain")
        else:
            self._display.warn(f"{setting} has no token for the bytes {listed}, so they are lost. {hint}")

    def _count_processes(self) -> int:
        return self._data.prepare_processes or count_usable_cores()


def _compute_file_signature(source: DocumentSource) -> dict[str, str]:
    """Hash the list of validation files, so that a resumed preparation notices if they have changed.

    The validation split is finished first and is not read again on resume.
    """
    files: list[object]
    if isinstance(source, FilesCorpus):
        # If both splits use the same files, ignore their sizes, so that replacing a corrupt file keeps the progress.
        has_validation_files = bool(source.selection.validation)
        files = [
            (file.name, file.num_bytes if has_validation_files else None) for file in source.files("validation") or []
        ]
    elif isinstance(source, HubCorpus) and source.folder is not None:
        files = [*source.describe_files("validation", text_bytes=0)]
    else:
        return {}
    return {"validation_files": hashlib.sha256(repr(files).encode()).hexdigest()}


def resolve_train_tokens(data: TextConfig, train_tokens_needed: int | None) -> int | None:
    """Return the number of training tokens to prepare; None means the entire corpus."""
    if data.train_tokens is not None or not isinstance(data, C4Config | HubConfig):
        return data.train_tokens
    if train_tokens_needed is None:
        raise DataError(
            "data.train_tokens=null: a token count is required for Hugging Face datasets, which can be very large. "
            "Set data.train_tokens to the number of training tokens to prepare."
        )
    return train_tokens_needed


def build_ancestors(base: TokenCache | None) -> list[dict[str, Any]]:
    """Build the manifest's `ancestors`: the cache being extended (`base`) and every cache that it extends."""
    if base is None:
        return []
    return [*base.manifest["ancestors"], {"identity": base.identity, "train_tokens": base.train.num_tokens}]
