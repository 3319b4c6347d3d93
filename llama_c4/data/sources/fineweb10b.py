"""Copy pre-tokenized files into a token cache, for `data=fineweb10b` and `data=tokens`.

The formats are those of `token_files` and `token_tables`, and the `train_tokens.npy` of `fixed_set_files`, to which
sequence packing was already applied.
"""

import glob
import hashlib
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any, final

import numpy as np

from llama_c4.config.errors import DataError
from llama_c4.config.schema import ModelConfig, TokenFilesConfig
from llama_c4.data.cache import TokenCache, Tokens, get_token_dtype
from llama_c4.data.cache_differences import compare_files, compare_packing, find_file_changes, reject_differences
from llama_c4.data.fixed_set_files import TOKENS_FILE, check_segments
from llama_c4.data.preparation.partial_cache import WorkingFolder
from llama_c4.data.preparation.sequence_packing import describe_packing, pack
from llama_c4.data.sources.dataset_folder import (
    FileSelection,
    compute_relative_names,
    infer_split,
    read_saved_splits,
    select_by_name,
)
from llama_c4.data.sources.documents import SourceFile
from llama_c4.data.sources.source import CacheRequest, Source, warn_of_repeated_files
from llama_c4.data.sources.text_files import check_links, find_files, translate_read_errors
from llama_c4.data.token_files import read_token_file, read_vocab_size
from llama_c4.data.token_tables import TABLE_SUFFIXES, read_token_table
from llama_c4.runtime.file_lookup import is_dir, list_folder

_PIECE_TOKENS = 1 << 24
_NANOGPT_NAMES = ("train.bin", "val.bin")
_FINEWEB_PATTERNS = {"train": "fineweb_train_*.bin", "validation": "fineweb_val_*.bin"}


@final
class TokenFilesSource(Source[TokenFilesConfig]):
    """Token files, with or without sequence packing. Copying is fast, so an interrupted preparation starts over."""

    is_sized_by_budget = True

    def settings(self) -> dict[str, object]:
        return {"document_begin": self.data.document_begin, "raw_tokens": self.data.raw_tokens}

    def write(self, request: CacheRequest, folder: WorkingFolder, base: TokenCache | None) -> dict[str, Any]:
        data = self.data
        settings = self.cache_settings(request.vocab_size)
        reader = _TokenReader(data, vocab_size=request.vocab_size, context_length=request.context_length)
        folder.resume({"settings": settings}, base=None)
        reader.check_metadata(request.display.warn)
        warn_of_repeated_files(reader.files, request.display)

        train = reader.stream("train") if data.longest_document is None else reader.sequences()
        splits = {}
        for name, pieces in ("validation", reader.stream("validation")), ("train", train):
            splits[name] = self.write_split(name, pieces, request, folder)
            splits[name]["files"] = [file.to_json() for file in reader.opened_files[name]]

        overlap = folder.measure_overlap(splits, data.document_begin, get_token_dtype(request.vocab_size))
        skipped = reader.selection.skipped_names()
        folder.write_provenance({"overlap": asdict(overlap), "packing": reader.packing, "skipped_files": skipped})
        return {
            **settings,
            **describe_packing(data.longest_document, request.context_length),
            "eos_id": data.document_begin,
            "validation_complete": data.validation_tokens is None,
            "splits": splits,
        }

    def count_min_tokens(self, train_tokens_needed: int | None) -> dict[str, int | None]:
        min_tokens = super().count_min_tokens(train_tokens_needed)
        if self.data.validation_tokens:
            min_tokens["validation"] = self.data.validation_tokens + 1  # the first token is only an input
        return min_tokens

    def differences(self, cache: TokenCache, *, vocab_size: int) -> list[str]:
        return super().differences(cache, vocab_size=vocab_size) + compare_packing(cache, self.data.longest_document)

    def check_existing(self, cache: TokenCache, request: CacheRequest) -> None:
        reader = _TokenReader(self.data, vocab_size=request.vocab_size, context_length=request.context_length)
        differences = super().differences(cache, vocab_size=request.vocab_size)
        differences += compare_packing(cache, self.data.longest_document, request.context_length)
        reject_differences(cache, differences + compare_files(cache, reader.files))
        cache.verify()

    def find_changes(self, cache: TokenCache) -> list[str]:
        def compare(*, hashed: bool) -> list[str]:
            reader = _TokenReader(self.data, vocab_size=cache.vocab_size, context_length=1)  # it only lists the files
            return compare_files(cache, reader.files, hashed=hashed)

        return find_file_changes(cache, self.data.files, compare)

    def check_model(self, model: ModelConfig) -> None:
        if self.data.files is not None:
            check_segments(Path(self.data.files).expanduser(), model)


SOURCE = TokenFilesSource


class _TokenReader:
    """The token files of a data config, read sequentially in name order.

    Attributes:
        opened_files: Split → the files opened so far, with their hashes.
        selection: The files of each split, and the skipped files.
        packing: Number of tokens that sequence packing has read (key "read") and kept (key "kept") so far.

    Args:
        data: The data config.
        vocab_size: The model's vocabulary size; all token ids must be smaller.
        context_length: T. With sequence packing, each sequence has T + 1 tokens.
    Raises:
        DataError: A split has no files.
    """

    def __init__(self, data: TokenFilesConfig, *, vocab_size: int, context_length: int) -> None:
        if data.files is None:
            raise DataError("data.files=null: expected the folder of the token files. Set data.files=FOLDER.")
        self._data = data
        self._vocab_size = vocab_size
        self._sequence_tokens = context_length + 1
        self.selection = _select_files(data.files, data.validation_files)
        self._paths = {"train": self.selection.train, "validation": self.selection.validation}
        self.packing = {"read": 0, "kept": 0}
        self.opened_files: dict[str, list[SourceFile]] = {"train": [], "validation": []}

    def check_metadata(self, warn: Callable[[str], None]) -> None:
        """Compare the model's vocabulary size with nanoGPT's `meta.pkl`, if that file exists.

        A smaller model vocabulary raises DataError. A larger one may be intentional padding, so it only causes a
        warning.
        """
        path = self.selection.train[0].with_name("meta.pkl")
        if not path.is_file():
            return
        size = read_vocab_size(path)
        message = f"model.vocab_size={self._vocab_size}: {path} declares {size} tokens. Set model.vocab_size={size}"
        if size > self._vocab_size:
            raise DataError(f"{message}.")
        if size < self._vocab_size:
            warn(f"{message} unless the padding is intended.")

    def files(self, split: str) -> list[SourceFile]:
        """List all files of a split."""
        return [SourceFile(path.name, path.stat().st_size, path=path) for path in self._paths[split]]

    def sequences(self) -> Iterator[Tokens]:
        """Yield sequences [n, T + 1] with sequence packing. A partial sequence at a file's end is dropped."""
        longest = self._data.longest_document
        begin = self._data.document_begin
        assert longest is not None and begin is not None
        for path in self._paths["train"]:
            if path.name == TOKENS_FILE:
                yield from self._read_fixed_set_rows(path)
                continue
            pieces = list(self._read(path, "train"))
            tokens = pieces[0] if len(pieces) == 1 else np.concatenate([np.empty(0, np.uint16), *pieces])
            if not (tokens == begin).any():
                raise DataError(
                    f"{path} has no token {begin}, but data.document_begin={begin}. Set it to the token that "
                    "precedes every document, or use data=tokens to read tokens without document boundaries."
                )
            rows, _ = pack(tokens, begin=begin, longest=longest, sequence_tokens=self._sequence_tokens)
            self.packing["read"] += tokens.size
            self.packing["kept"] += rows.size
            yield rows

    def stream(self, split: str) -> Iterator[Tokens]:
        """Yield all tokens of a split, in pieces [n]."""
        for path in self._paths[split]:
            if path.name == TOKENS_FILE:
                raise DataError(
                    f"{path} was made with sequence packing and has no consecutive tokens. "
                    "Remove data.longest_document=null."
                )
            yield from self._read(path, split)

    def _read(self, path: Path, split: str) -> Iterator[Tokens]:
        self._record(path, split)
        if path.suffix in TABLE_SUFFIXES:
            for tokens in read_token_table(path):
                self._check_ids(path, tokens)
                yield tokens.astype(get_token_dtype(self._vocab_size))
        else:
            tokens = read_token_file(path, raw=self._data.raw_tokens or path.name in _NANOGPT_NAMES)
            self._check_ids(path, tokens)
            yield tokens

    def _read_fixed_set_rows(self, path: Path) -> Iterator[Tokens]:
        with translate_read_errors(path):
            try:
                rows = np.load(path, mmap_mode="r", allow_pickle=False)
            except ValueError as error:
                raise DataError(f"{path} cannot be read as an array ({error}). Download it again.") from None
        if rows.dtype not in (np.uint16, np.uint32) or rows.ndim != 2:
            raise DataError(
                f"{path} contains {rows.dtype} {list(rows.shape)}; "
                "expected uint16 or uint32 [sequences, context_length + 1]. Download it again."
            )
        if rows.shape[1] != self._sequence_tokens:
            raise DataError(
                f"{path} has rows of {rows.shape[1] - 1} predicted tokens, but "
                f"model.context_length={self._sequence_tokens - 1}. Set model.context_length={rows.shape[1] - 1}."
            )

        self._check_ids(path, rows)
        self._record(path, "train")
        rows_per_chunk = max(1, _PIECE_TOKENS // self._sequence_tokens)
        for first in range(0, len(rows), rows_per_chunk):
            yield rows[first : first + rows_per_chunk]

    def _check_ids(self, path: Path, tokens: Tokens) -> None:
        max_id = int(tokens.max(initial=0))
        if max_id >= self._vocab_size:
            raise DataError(
                f"{path} contains token {max_id}, but model.vocab_size={self._vocab_size}. "
                "Set model.vocab_size to at least the tokenizer's vocabulary size (50304 for GPT-2)."
            )

    def _record(self, path: Path, split: str) -> None:
        with translate_read_errors(path), path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        self.opened_files[split].append(SourceFile(path.name, path.stat().st_size, digest))


def _select_files(location: str, validation_location: str | None) -> FileSelection[Path]:
    """Assign token files to splits.

    If the folder has a `train_tokens.npy` or `fineweb_train_*.bin` files, only those are used for training.
    """
    folder = Path(location).expanduser()
    files = _find_token_files(location)
    if not files and not list_folder(folder, TOKENS_FILE):
        raise DataError(f"data.files={location}: no token files found. Set data.files=FOLDER, a file or a glob.")

    unused = ["test"] if validation_location is None else ["test", "validation"]
    check_links(path for path in files if path.suffix != ".bin" and infer_split(path.name) not in unused)  # folders
    if validation_location is not None:
        validation = _find_validation(validation_location, explicit=True)
    else:
        train_folder = files[0].parent if files else folder
        validation = _find_validation(location) or _find_validation(str(train_folder))
    if not validation:
        raise DataError(
            f"{validation_location or location}: no validation file found, such as val.bin, fineweb_val_*.bin or "
            "validation.parquet. Set data.validation_files=FOLDER, a file or a glob."
        )

    selection = select_by_name(compute_relative_names(files), explicit=not is_dir(folder))
    preferred = list_folder(folder, TOKENS_FILE) or list_folder(folder, _FINEWEB_PATTERNS["train"])
    if preferred:
        selection = FileSelection(train=preferred)
    held_out = {path.resolve() for path in validation}
    selection.train = [path for path in selection.train if path.resolve() not in held_out]
    if not selection.train:
        raise DataError(f"data.files={location} contains only validation or test files. Add training files.")
    selection.replace_validation(validation)
    selection.skip_others(files, "in no split")
    selection.check_links()
    return selection


def _find_validation(location: str, *, explicit: bool = False) -> list[Path]:
    """Find the files that are named as validation data.

    If the user gave the location as `data.validation_files` (`explicit`), a file or glob is accepted under any name,
    and a folder without such files falls back to its files without a split keyword.
    """
    folder = Path(location).expanduser()
    names = compute_relative_names(_find_token_files(location))
    if explicit and not is_dir(folder):
        return list(names)
    if fineweb_files := list_folder(folder, _FINEWEB_PATTERNS["validation"]):
        return fineweb_files
    named = [path for path, name in names.items() if infer_split(name) == "validation"]
    if named or not explicit:
        return named
    return [path for path, name in names.items() if infer_split(name) is None]


def _find_token_files(location: str) -> list[Path]:
    """List a file, the matches of a glob, or the .bin files, else the tables, in a folder and its split subfolders."""
    folder = Path(location).expanduser()
    if not is_dir(folder):
        return find_files(location)
    root = glob.escape(str(folder))
    nested = [path for path in find_files(f"{root}/*/*.bin") if infer_split(path.relative_to(folder).parts[0])]
    files = find_files(f"{root}/*.bin") + nested
    return files if files or list_folder(folder, TOKENS_FILE) else _find_tables(folder)


def _find_tables(folder: Path) -> list[Path]:
    """List the Parquet or Arrow files of a dataset. Other subfolders than splits and `data` may hold other datasets."""
    if saved_splits := read_saved_splits(folder):
        return [path for paths in saved_splits.values() for path in paths]
    tables = []
    for path in find_files(f"{glob.escape(str(folder))}/**/*"):
        is_in_dataset = all(name == "data" or infer_split(name) for name in path.relative_to(folder).parts[:-1])
        is_cached_result = path.name.startswith("cache-")  # of `map` or `filter`
        if path.suffix in TABLE_SUFFIXES and is_in_dataset and not is_cached_result:
            tables.append(path)
    return tables
