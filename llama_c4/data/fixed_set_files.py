"""Store a fixed set (a fixed training subset) in the file layout of github.com/shawnghu/nanogpt-fullbatch.

The set is the first M sequences of a token cache, one per row. T is the context length.

    train_tokens.npy             uint16 [M, T + 1] (uint32 if the cache is): inputs are row[:T], targets row[1:]
    attention_segment_ends.npy   int32 [M, segments]: ascending ends of each row's attention segments, padded with T;
                                 with sequence packing, there is a leading 0 and at least T / 128 columns
    dataset_info.json            specification, source, checksums and the digest of the set

Tokens attend only within their segment, and `segments` is the largest number of segments in any row. A *published* set
is one that nanogpt-fullbatch wrote, rather than this module. The same cache and specification give identical files,
even after the cache is extended. Does not import torch.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from llama_c4.config.errors import DataError, TrainingError
from llama_c4.config.private_data import remove_private_data
from llama_c4.config.schema import ModelConfig
from llama_c4.data.cache import TokenCache, compute_manifest_identity
from llama_c4.runtime.atomic_io import atomic_folder, describe_write_error, format_strict_json, sync_file

TOKENS_FILE = "train_tokens.npy"
SEGMENT_ENDS_FILE = "attention_segment_ends.npy"
INFO_FILE = "dataset_info.json"
FIXED_SET_FORMAT = "llama-c4-fixed-set"
FIXED_SET_VERSION = 1
_CHUNK_TOKENS = 1 << 22


@final
@dataclass(frozen=True, kw_only=True)
class FixedSetSpec:
    """The size and attention segments of a fixed set.

    Attributes:
        num_rows: M. Row k is sequence k of the training split.
        context_length: T, the number of input tokens per row.
        document_end: Id of the token that ends a segment; None does not split at document ends.
        segment_cap: Maximum segment length; None for no limit.
        document_begin: Id of the token that starts a segment, as an alternative to `document_end`.
    """

    num_rows: int
    context_length: int
    document_end: int | None
    segment_cap: int | None
    document_begin: int | None = None

    @classmethod
    def from_model(cls, model: ModelConfig, *, fixed_tokens: int) -> FixedSetSpec:
        """Build the specification of a set of `fixed_tokens` tokens, segmented like the attention mask."""
        return cls(
            num_rows=fixed_tokens // model.context_length,
            context_length=model.context_length,
            document_end=model.document_end,
            segment_cap=model.segment_cap,
            document_begin=model.document_begin,
        )


@final
@dataclass(frozen=True, eq=False)
class FixedSet:
    """A fixed set with memory-mapped arrays.

    Attributes:
        tokens: uint16 or uint32 [M, T + 1].
        segment_ends: int32 [M, segments].
        info: The content of `dataset_info.json`.
    """

    tokens: np.ndarray
    segment_ends: np.ndarray
    info: dict[str, Any]

    def blocks(self, context_length: int) -> np.ndarray:
        """Cut the rows into sequences of a shorter context length, [B, context_length + 1].

        Raises:
            DataError: The context length does not divide T.
        """
        stored_length = self.tokens.shape[1] - 1
        if stored_length % context_length:
            raise DataError(
                f"the fixed set's rows of {stored_length} predicted tokens cannot be cut into sequences of "
                f"{context_length}. Use a context length that divides {stored_length}."
            )
        if stored_length == context_length:
            return self.tokens
        windows = sliding_window_view(self.tokens, context_length + 1, axis=1)
        sequences = windows[:, ::context_length]  # [M, T / context_length, context_length + 1]
        return sequences.reshape(-1, context_length + 1)


def make_fixed_set(folder: Path, cache: TokenCache, spec: FixedSetSpec) -> str:
    """Write a fixed set, or verify the existing set in the folder, and return its digest.

    If the folder contains a set published by nanogpt-fullbatch, that set is compared with the cache, and its checksum
    is returned as the digest. The comparison needs only dataset_info.json; the tokens are also compared if they were
    downloaded.

    Raises:
        DataError: The folder contains a different or corrupt set, or `write_fixed_set` fails.
    """
    if not folder.exists():
        return write_fixed_set(folder, cache, spec)
    if (checksum := _read_published_checksum(folder)) is not None:
        _compare_with_published(folder, cache, spec, checksum)
        return str(checksum)

    info = open_fixed_set(folder, verify=True).info
    requested = _build_info(cache, spec)
    differences = ""
    for key, value in requested.items():
        if remove_private_data(info.get(key)) != value:
            differences += f"\n  {key}: {info.get(key)} in the folder, {value} requested"
    if differences:
        raise DataError(f"{folder} contains a different fixed set. Choose another folder.{differences}")
    return str(info["identity"])


def write_fixed_set(folder: Path, cache: TokenCache, spec: FixedSetSpec) -> str:
    """Write a fixed set atomically.

    Args:
        folder: The folder to create.
        cache: Source of the tokens.
        spec: Size and segments of the set.
    Returns:
        The digest of the set.
    Raises:
        DataError: The folder exists, or the cache has too few sequences.
        TrainingError: The folder cannot be written.
    """
    _check_capacity(cache, spec)
    try:
        with atomic_folder(folder) as temporary:
            ends, checksum = _write_tokens(temporary / TOKENS_FILE, cache, spec)
            uses_sequence_packing = cache.train.fixed_context_length is not None
            padded_ends = _pad_segment_ends(
                ends, padding=spec.context_length, uses_sequence_packing=uses_sequence_packing
            )
            np.save(temporary / SEGMENT_ENDS_FILE, padded_ends, allow_pickle=False)

            info = _build_info(cache, spec)
            if uses_sequence_packing:
                info["checksum"] = checksum
            info["files"] = {name: _hash_file(temporary / name) for name in (TOKENS_FILE, SEGMENT_ENDS_FILE)}
            info["identity"] = compute_manifest_identity(info)
            (temporary / INFO_FILE).write_text(format_strict_json(info), encoding="utf-8")
            for file in temporary.iterdir():
                sync_file(file)
    except FileExistsError:
        raise DataError(f"{folder} already exists and will not be overwritten. Choose another folder.") from None
    except OSError as error:
        num_bytes = cache.train.dtype.itemsize * spec.num_rows * (spec.context_length + 1)
        raise TrainingError(describe_write_error(folder, error, needed_bytes=num_bytes)) from error
    return info["identity"]


def open_fixed_set(folder: Path, *, verify: bool = False) -> FixedSet:
    """Open a fixed set that this package wrote, or a published set with the same layout.

    Args:
        folder: Contains the three files.
        verify: Check the arrays against their SHA-256 digests or, for a published set, the tokens against its checksum.
    Raises:
        DataError: A file is missing, corrupt, or does not follow the layout.
    """
    try:
        tokens, ends = _load_arrays(folder)
        info = dict(json.loads((folder / INFO_FILE).read_bytes()))
    except (OSError, ValueError, TypeError, EOFError) as error:
        raise DataError(f"{folder} cannot be read as a fixed set ({error})") from error
    if info.get("format") == FIXED_SET_FORMAT:
        _check_info(folder, info, verify=verify)
    elif verify:
        if (checksum := _read_published_checksum(folder)) is None:
            raise DataError(f"{folder / INFO_FILE}: checksum={info.get('checksum')!r}: expected an integer to verify")
        _verify_tokens(folder, checksum)
    return FixedSet(tokens, ends, info)


def check_segments(folder: Path, model: ModelConfig) -> None:
    """Check that a set's stored segments match the model's attention mask, and verify a published set's checksum.

    Args:
        folder: The set's folder. An array that is missing from it is not checked.
        model: The model config. If the model attends across documents, the segments are not checked.
    Raises:
        DataError: The segments or the checksum differ, or the arrays cannot be read.
    """
    if (folder / TOKENS_FILE).exists() and (checksum := _read_published_checksum(folder)) is not None:
        _verify_tokens(folder, checksum)
    if model.document_token is None or not (folder / SEGMENT_ENDS_FILE).exists():
        return
    try:
        tokens, ends = _load_arrays(folder)
    except (OSError, ValueError, EOFError) as error:
        raise DataError(f"{folder} cannot be read as a fixed set ({error}). Download it again.") from error

    length = tokens.shape[1] - 1
    spec = FixedSetSpec.from_model(model, fixed_tokens=0)
    rows_per_chunk = max(1, _CHUNK_TOKENS // length)
    for first in range(0, len(tokens), rows_per_chunk):
        chunk = tokens[first : first + rows_per_chunk]
        for row, expected_ends in enumerate(find_segment_ends(chunk[:, :-1], spec), start=first):
            inner_ends = ends[row][ends[row] < length]  # without the last end and the padding, which are all T
            if not np.array_equal(inner_ends, expected_ends[:-1]):
                raise DataError(
                    f"{folder / SEGMENT_ENDS_FILE}: the segments of row {row} do not match model.name={model.name} "
                    f"with model.segment_cap={spec.segment_cap} and document token {model.document_token}. "
                    "Use the model that the set was built for, or delete this file."
                )


def _check_capacity(cache: TokenCache, spec: FixedSetSpec) -> None:
    if cache.train.padding_id is not None:
        raise DataError(f"{cache.path}: a fixed set cannot hold padding. Prepare a cache with data.padded_rows=false.")
    available = cache.train.num_sequences(spec.context_length)
    if spec.num_rows > available:
        hint = f"Set data.fixed_tokens={available * spec.context_length} or less, or prepare a larger cache"
        raise DataError(
            f"{cache.path}: the cache has {available} sequences of {spec.context_length} tokens, but the fixed set "
            f"needs {spec.num_rows} sequences. {hint}."
        )


def _compute_checksum(chunks: Iterable[np.ndarray], *, first_row: int = 0) -> int:
    """Compute Σ_k (k + 1) · (sum of the input ids of row k) in exact integers, from chunks of rows [n, T + 1]."""
    checksum = 0
    row_number = first_row + 1
    for rows in chunks:
        row_sums = rows[:, :-1].sum(axis=1, dtype=np.int64)
        for row_sum in row_sums.tolist():  # Python integers cannot overflow
            checksum += row_number * row_sum
            row_number += 1
    return checksum


def _read_published_checksum(folder: Path) -> int | None:
    """Read the checksum of a published set. Returns None if the folder does not contain a published set."""
    if not (folder / INFO_FILE).is_file():
        return None
    try:
        info = dict(json.loads((folder / INFO_FILE).read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise DataError(
            f"{folder / INFO_FILE}: expected a JSON object ({error}). Restore or delete the file."
        ) from error
    checksum = info.get("checksum")
    if info.get("format") == FIXED_SET_FORMAT or not isinstance(checksum, int):
        return None
    return checksum


def _verify_tokens(folder: Path, expected: int) -> np.ndarray:
    """Check the tokens of a published set against its checksum, and return them, [M, T + 1]."""
    try:
        tokens: np.ndarray = np.load(folder / TOKENS_FILE, mmap_mode="r", allow_pickle=False)
        checksum = _compute_checksum([tokens])
    except (OSError, ValueError, EOFError, IndexError) as error:
        raise DataError(
            f"{folder / TOKENS_FILE} cannot be read as rows of tokens ({error}). Download it again."
        ) from error
    if checksum != expected:
        raise DataError(
            f"{folder / TOKENS_FILE}: the tokens have checksum {checksum}, but {INFO_FILE} records {expected}. "
            "Download the file again."
        )
    return tokens


def _compare_with_published(folder: Path, cache: TokenCache, spec: FixedSetSpec, expected: int) -> None:
    """Raise DataError unless the cache contains the tokens of a published set."""
    _check_capacity(cache, spec)
    hint = (
        "Use the same data.files, data.fixed_tokens, data.longest_document and model.context_length as the run that "
        "created the set"
    )
    checksum = _compute_checksum(_read_rows(cache, spec))
    if checksum != expected:
        raise DataError(
            f"{folder / INFO_FILE} records checksum={expected}, but the tokens in your cache have checksum {checksum}. "
            f"{hint}."
        )
    if not (folder / TOKENS_FILE).exists():
        return

    # Compare the tokens too: the checksum ignores the order within a row and each row's last target.
    tokens = _verify_tokens(folder, expected)
    first = 0
    for rows in _read_rows(cache, spec):
        if not np.array_equal(rows, tokens[first : first + len(rows)]):
            raise DataError(
                f"{folder / TOKENS_FILE} differs from the tokens in your cache, although the checksums (which "
                f"ignore token order within a row) match. {hint}."
            )
        first += len(rows)


def _load_arrays(folder: Path) -> tuple[np.ndarray, np.ndarray]:
    """Memory-map the tokens and the segment ends, dropping the optional leading column of zeros."""
    tokens = np.load(folder / TOKENS_FILE, mmap_mode="r", allow_pickle=False)
    ends = np.load(folder / SEGMENT_ENDS_FILE, mmap_mode="r", allow_pickle=False)
    has_valid_dtypes = tokens.dtype in (np.uint16, np.uint32) and ends.dtype.kind == "i"
    if not has_valid_dtypes or len(ends) != len(tokens) or tokens.ndim != 2 or ends.ndim != 2:
        shapes = f"{tokens.dtype} {list(tokens.shape)} and {ends.dtype} {list(ends.shape)}"
        raise DataError(
            f"{folder}: the arrays are {shapes}; expected uint16 or uint32 [M, T + 1] and int32 [M, segments]."
        )
    if not ends[:, :1].any():
        ends = ends[:, 1:]
    return tokens, ends


def find_segment_ends(tokens: np.ndarray, spec: FixedSetSpec) -> list[np.ndarray]:
    """Find the exclusive, ascending ends of each row's attention segments. The last end is always T.

    With `document_end=0` and no cap, the row [7, 0, 8, 9, 0, 7] has the ends [2, 5, 6].

    Args:
        tokens: Inputs, [M, T].
        spec: Gives the tokens that end or begin a segment, and its maximum length.
    """
    # Give each token the position at which its segment starts: mark the starts, then carry them to the right.
    position = np.arange(tokens.shape[1])
    starts = np.zeros(tokens.shape, dtype=np.int64)
    if spec.document_end is not None:
        starts[:, 1:] = np.where(tokens[:, :-1] == spec.document_end, position[1:], 0)
    if spec.document_begin is not None:
        starts = np.where(tokens == spec.document_begin, position, 0)
    if spec.document_end is not None or spec.document_begin is not None:
        starts = np.maximum.accumulate(starts, axis=1)
    if spec.segment_cap is not None:
        starts += (position - starts) // spec.segment_cap * spec.segment_cap

    is_last = np.ones(tokens.shape, dtype=bool)
    is_last[:, :-1] = starts[:, 1:] != starts[:, :-1]
    return [np.flatnonzero(row).astype(np.int32) + 1 for row in is_last]


def _write_tokens(path: Path, cache: TokenCache, spec: FixedSetSpec) -> tuple[list[np.ndarray], int]:
    """Stream the rows to a file, and return their segment ends and checksum.

    Uses ordinary writes, because writing to a memory-mapped file on a full disk kills the process.
    """
    ends: list[np.ndarray] = []
    checksum = 0
    dtype = cache.train.dtype.newbyteorder("<")
    with path.open("wb") as file:
        shape = (spec.num_rows, spec.context_length + 1)
        np.lib.format.write_array_header_1_0(file, {"descr": dtype.str, "fortran_order": False, "shape": shape})
        for rows in _read_rows(cache, spec):
            file.write(rows.astype(dtype).tobytes())
            checksum += _compute_checksum([rows], first_row=len(ends))
            ends += find_segment_ends(rows[:, :-1], spec)
    return ends, checksum


def _read_rows(cache: TokenCache, spec: FixedSetSpec) -> Iterator[np.ndarray]:
    """Yield the rows in order, in chunks [n, T + 1]."""
    length = spec.context_length
    stride = cache.train.sequence_stride(length)
    rows_per_chunk = max(1, _CHUNK_TOKENS // length)
    for first in range(0, spec.num_rows, rows_per_chunk):
        count = min(rows_per_chunk, spec.num_rows - first)
        tokens = cache.train.read(first * stride, (count - 1) * stride + length + 1)
        yield sliding_window_view(tokens, length + 1)[::stride]


def _pad_segment_ends(rows: list[np.ndarray], *, padding: int, uses_sequence_packing: bool) -> np.ndarray:
    """Stack the rows' segment ends into one array, in the layout of `attention_segment_ends.npy`."""
    columns = max(map(len, rows))
    leading_zeros = 0
    if uses_sequence_packing:
        leading_zeros = 1
        columns = max(leading_zeros + columns, padding // 128)

    stacked = np.full((len(rows), columns), padding, dtype="<i4")
    stacked[:, :leading_zeros] = 0
    for destination, row in zip(stacked, rows, strict=True):
        destination[leading_zeros : leading_zeros + len(row)] = row
    return stacked


def _build_info(cache: TokenCache, spec: FixedSetSpec) -> dict[str, Any]:
    """Describe the specification and the source. The result stays the same when the cache is extended."""
    packing = "row k holds training tokens [k T, (k + 1) T]; neighbouring rows share a token"
    optional_fields: dict[str, Any] = {}
    if spec.document_begin is not None:
        optional_fields["document_begin"] = spec.document_begin
    if cache.train.fixed_context_length is not None:
        packing = "a row begins with a document and shares no token with another one"
        optional_fields["longest_document"] = cache.manifest["rows"]["longest_document"]
    return {
        "format": FIXED_SET_FORMAT,
        "version": FIXED_SET_VERSION,
        "num_rows": spec.num_rows,
        "context_length": spec.context_length,
        "num_targets": spec.num_rows * spec.context_length,
        "packing": packing,
        "document_end": spec.document_end,
        "segment_cap": spec.segment_cap,
        **optional_fields,
        "vocab_size": cache.vocab_size,
        "source": remove_private_data(cache.manifest.get("source")),  # a fixed set is made to be published
        "tokenizer": cache.manifest.get("tokenizer"),
        "shuffle": cache.manifest.get("shuffle"),
    }


def _check_info(folder: Path, info: dict[str, Any], *, verify: bool) -> None:
    if info.get("version") != FIXED_SET_VERSION:
        raise DataError(
            f"{folder / INFO_FILE} has unsupported version {info.get('version')!r}; "
            f"expected version {FIXED_SET_VERSION}."
        )
    if info.get("identity") != compute_manifest_identity(info):
        raise DataError(
            f"{folder / INFO_FILE} was edited after it was written. Delete the folder and recreate it with "
            f"`llama-c4 prepare … --fixed-set {folder}`."
        )
    if not verify:
        return
    for name, digest in info["files"].items():
        if _hash_file(folder / name) != digest:
            raise DataError(
                f"{folder / name} is corrupt (checksum mismatch). Delete the folder and recreate it with "
                f"`llama-c4 prepare … --fixed-set {folder}`."
            )


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
