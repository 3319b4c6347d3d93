"""Read the token files of llm.c, modded-nanogpt and nanoGPT, and the fixed training sets of nanogpt-fullbatch.

train.bin, val.bin (nanoGPT)
    little-endian uint16 tokens without a header
NAME_train_000001.bin …, NAME_val_000000.bin (llm.c)
    a header of 256 little-endian int32, of which the first three are the magic number 20240520, the version 1 and the
    number of tokens; then the tokens, little-endian uint16. Every document starts with a begin (BOS) token, and a
    document can continue in the next file. Llama 3 files have the magic number 20240801, version 7 and uint32 tokens.
train_tokens.npy (nanogpt-fullbatch)
    rows of T + 1 tokens for context length T, to which sequence packing was already applied; see `fixed_set_files`
"""

from __future__ import annotations

import glob
import hashlib
import itertools
import pickletools
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np

from llama_c4.config.errors import DataError
from llama_c4.config.schema import TokenFilesConfig
from llama_c4.data.cache import TokenDtype, Tokens
from llama_c4.data.fixed_set_files import TOKENS_FILE
from llama_c4.data.preparation.sequence_packing import pack
from llama_c4.data.sources.dataset_folder import FileSelection, compute_relative_names, infer_split, select_by_name
from llama_c4.data.sources.documents import SourceFile
from llama_c4.data.sources.text_files import find_files, translate_read_errors

MAGIC, VERSION = 20240520, 1
_HEADER_INTS = 256
_PIECE_TOKENS = 1 << 24
_LLAMA3_MAGIC = 20240801
_FORMATS: dict[int, tuple[int, TokenDtype]] = {MAGIC: (VERSION, np.dtype("<u2")), _LLAMA3_MAGIC: (7, np.dtype("<u4"))}
"""Magic number → version and token type."""
_NANOGPT_NAMES = ("train.bin", "val.bin")
_FINEWEB_PATTERNS = {"train": "fineweb_train_*.bin", "validation": "fineweb_val_*.bin"}


def read_token_file(path: Path, *, raw: bool = False) -> Tokens:
    """Memory-map the tokens of a file, uint16 or uint32 [n].

    Args:
        path: The file.
        raw: Accept a file without a header.
    Raises:
        DataError: The file cannot be read or does not follow the format.
    """
    with translate_read_errors(path):
        size = path.stat().st_size
        header = np.fromfile(path, "<i4", count=_HEADER_INTS)
        magic = int(header[0]) if len(header) else None
        if magic is None or (magic in _FORMATS and len(header) < _HEADER_INTS):
            raise DataError(f"{path} is truncated ({size} bytes). Download or write it again.")
        if magic not in _FORMATS:
            if raw:
                return _read_raw(path, header.tobytes())
            raise DataError(
                f"{path} begins with {magic}; expected the llm.c header {MAGIC}. For uint16 tokens "
                "without a header, set data.raw_tokens=true. Otherwise download the file again."
            )
        version, dtype = _FORMATS[magic]
        if header[1] != version:
            raise DataError(
                f"{path} has unsupported version {header[1]}; expected version {version}. Download or write "
                "the file again."
            )
        expected_size = header.nbytes + dtype.itemsize * int(header[2])
        if size != expected_size:
            raise DataError(f"{path} has {size} bytes, but its header implies {expected_size}. Download it again.")
        if size == header.nbytes:
            return np.empty(0, dtype)
        return np.asarray(np.memmap(path, dtype, "r", offset=header.nbytes))


def _read_raw(path: Path, head: bytes) -> Tokens:
    """Memory-map a file without a header. Raises DataError if it evidently does not contain uint16 tokens."""
    if head.startswith(b"version https://git-lfs"):
        raise DataError(f"{path} is a Git LFS pointer. Run `git lfs pull`.")
    if path.stat().st_size % 2 or head.startswith((b"\x93NUMPY", b"PK\x03\x04", b"\x1f\x8b\x08")):
        raise DataError(f"{path} is truncated or not raw uint16. Write it with tokens.astype('uint16').tofile(path).")
    tokens = np.asarray(np.memmap(path, "<u2", "r"))
    # In wider integers, the upper 16 bits of any realistic token id are nearly zero.
    low, high = tokens[: 1 << 16 : 2], tokens[1 : 1 << 16 : 2]
    if len(high) >= 64 and (high.max() == 0 or (high.max() < 4 and low.max() > 255)):
        raise DataError(
            f"{path} appears to contain 32- or 64-bit tokens, but files without a header are uint16. Convert them with "
            "astype('uint16'), or add a header with llama_c4.data.token_files.write_token_file(path, tokens)."
        )
    return tokens


def write_token_file(path: Path | str, tokens: np.ndarray) -> None:
    """Write tokens, such as [begin, …, begin, …], to a file in the llm.c format."""
    header = np.zeros(_HEADER_INTS, "<i4")
    magic = MAGIC if np.max(tokens, initial=0) < 1 << 16 else _LLAMA3_MAGIC
    version, dtype = _FORMATS[magic]
    header[:3] = magic, version, len(tokens)
    Path(path).write_bytes(header.tobytes() + np.asarray(tokens).astype(dtype).tobytes())


class TokenFiles:
    """The token files of a data config, read sequentially in name order.

    Attributes:
        opened_files: Split → the files opened so far, with their hashes.
        selection: The files of each split, and the skipped files.
        packing: Number of tokens that sequence packing has read (key "read") and kept (key "kept") so far.

    Args:
        data: The data config.
        vocab_size: The model's vocabulary size; all token ids must be smaller.
        context_length: T. With sequence packing, each row has T + 1 tokens.
    Raises:
        DataError: A split has no files.
    """

    def __init__(self, data: TokenFilesConfig, *, vocab_size: int, context_length: int) -> None:
        if data.files is None:
            raise DataError("data.files=null: expected the folder of the .bin token files. Set data.files=FOLDER.")
        self._data, self._vocab_size, self._row_tokens = data, vocab_size, context_length + 1
        self.selection = _select_files(data.files, data.validation_files)
        self._paths = {"train": self.selection.train, "validation": self.selection.validation}
        self.packing = {"read": 0, "kept": 0}
        self.opened_files: dict[str, list[SourceFile]] = {"train": [], "validation": []}

    def check_metadata(self, warn: Callable[[str], None]) -> None:
        """Compare the model's vocabulary size with nanoGPT's `meta.pkl`, if that file exists.

        A smaller model vocabulary raises DataError. A larger one may be intentional padding, so it only causes a
        warning.
        """
        path = self.selection.train[0].with_name(META_FILE)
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

    def rows(self) -> Iterator[Tokens]:
        """Yield packed rows [n, T + 1], file by file. Rows never span files, and a partial last row is dropped."""
        longest, begin = self._data.longest_document, self._data.document_begin
        assert longest is not None and begin is not None
        for path in self._paths["train"]:
            if path.name == TOKENS_FILE:
                yield from self._read_fixed_set_rows(path)
                continue
            tokens = self._read(path, "train")
            if not (tokens == begin).any():
                raise DataError(
                    f"{path} has no token {begin}, but data.document_begin={begin}. Set it to the token that "
                    "precedes every document, or use data=tokens to read tokens without document boundaries."
                )
            rows = pack(tokens, begin=begin, longest=longest, row_tokens=self._row_tokens)[0]
            self.packing["read"] += tokens.size
            self.packing["kept"] += rows.size
            yield rows

    def stream(self, split: str) -> Iterator[Tokens]:
        """Yield all tokens of a split, one array per file."""
        for path in self._paths[split]:
            if path.name == TOKENS_FILE:
                raise DataError(
                    f"{path} contains packed rows, not consecutive tokens. Remove data.longest_document=null."
                )
            yield self._read(path, split)

    def _read(self, path: Path, split: str) -> Tokens:
        tokens = read_token_file(path, raw=self._data.raw_tokens or path.name in _NANOGPT_NAMES)
        self._check_and_record(path, tokens, split)
        return tokens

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
        if rows.shape[1] != self._row_tokens:
            raise DataError(
                f"{path} has rows of {rows.shape[1] - 1} targets, but "
                f"model.context_length={self._row_tokens - 1}. Set model.context_length={rows.shape[1] - 1}."
            )
        self._check_and_record(path, rows, "train")
        rows_per_chunk = max(1, _PIECE_TOKENS // self._row_tokens)
        for first in range(0, len(rows), rows_per_chunk):
            yield rows[first : first + rows_per_chunk]

    def _check_and_record(self, path: Path, tokens: Tokens, split: str) -> None:
        max_id = int(tokens.max(initial=0))
        if max_id >= self._vocab_size:
            raise DataError(
                f"{path} contains token {max_id}, but model.vocab_size={self._vocab_size}. "
                "Set model.vocab_size to at least the tokenizer's vocabulary size (50304 for GPT-2)."
            )
        with translate_read_errors(path), path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        self.opened_files[split].append(SourceFile(path.name, path.stat().st_size, digest))


def _select_files(location: str, validation_location: str | None) -> FileSelection[Path]:
    """Assign token files to splits.

    If the folder has a `train_tokens.npy` or `fineweb_train_*.bin` files, only those are used for training.
    """
    folder, files = Path(location).expanduser(), _find_token_files(location)
    if not files and not (folder / TOKENS_FILE).exists():
        raise DataError(f"data.files={location}: no token files found. Set data.files=FOLDER, a file or a glob.")
    if validation_location is not None:
        validation = _find_validation(validation_location, explicit=True)
    else:
        validation = _find_validation(location) or _find_validation(str(files[0].parent if files else folder))
    if not validation:
        raise DataError(
            f"{validation_location or location}: no validation file found, such as val.bin or fineweb_val_*.bin. "
            "Set data.validation_files=FOLDER, a file or a glob."
        )
    selection = select_by_name(compute_relative_names(files), explicit=not folder.is_dir())
    if preferred := [*folder.glob(TOKENS_FILE)] or sorted(folder.glob(_FINEWEB_PATTERNS["train"])):
        selection = FileSelection(train=preferred)
    held_out = {path.resolve() for path in validation}
    selection.train = [path for path in selection.train if path.resolve() not in held_out]
    if not selection.train:
        raise DataError(f"data.files={location} contains only validation or test files. Add training files.")
    selection.replace_validation(validation)
    selection.skip_others(files, "in no split")
    return selection


def _find_validation(location: str, *, explicit: bool = False) -> list[Path]:
    """Find the files that are named as validation data.

    If the user gave the location as `data.validation_files` (`explicit`), a file or glob is accepted under any name,
    and a folder without such files falls back to its files without a split keyword.
    """
    folder, names = Path(location).expanduser(), compute_relative_names(_find_token_files(location))
    if explicit and not folder.is_dir():
        return list(names)
    named = [path for path, name in names.items() if infer_split(name) == "validation"]
    unnamed = [path for path, name in names.items() if explicit and infer_split(name) is None]
    return sorted(folder.glob(_FINEWEB_PATTERNS["validation"])) or named or unnamed


def _find_token_files(location: str) -> list[Path]:
    """List a file, the matches of a glob, or the .bin files in a folder and its split subfolders."""
    folder = Path(location).expanduser()
    if not folder.is_dir():
        return find_files(location)
    root = glob.escape(str(folder))
    nested = [path for path in find_files(f"{root}/*/*.bin") if infer_split(path.parent.name)]
    return find_files(f"{root}/*.bin") + nested


META_FILE = "meta.pkl"
_IGNORED_OPCODES = {"MEMOIZE", "PUT", "BINPUT", "LONG_BINPUT", "FRAME"}


def read_vocab_size(path: Path) -> int:
    """Read `vocab_size` from nanoGPT's `meta.pkl` by scanning its opcodes, because unpickling could execute code."""
    problem = "no integer vocab_size"
    try:
        values = (
            value for opcode, value, _ in pickletools.genops(path.read_bytes()) if opcode.name not in _IGNORED_OPCODES
        )
        for key, value in itertools.pairwise(values):
            if key == "vocab_size" and isinstance(value, int):
                return value
    except (OSError, ValueError) as error:
        problem = str(error)
    raise DataError(f"{path}: expected nanoGPT metadata ({problem}). Write the file again or remove it.")
