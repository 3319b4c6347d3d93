"""A fixed set as files: the first blocks of a cache, in the layout in which full-batch runs are published.

    train_tokens.npy             uint16 [M, T + 1]: inputs are row[:T], targets row[1:]
    attention_segment_ends.npy   int32 [M, segments]: where those of attention end in a row, ascending, padded with T;
                                 of packed rows behind a 0, and T / 128 columns at least
    dataset_info.json            rule, source, checksums, and the digest of the set

The same cache and rule give the same bytes, also after the cache was extended. Needs nothing but numpy.

Letters: M rows, T targets of a row. Columns are for the segments of the row that has most.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from llama_c4.config.architecture import document_token
from llama_c4.config.errors import DataError, TrainingError
from llama_c4.config.schema import LlamaConfig, ModelConfig, SpeedrunConfig
from llama_c4.data.cache import TokenCache, manifest_identity
from llama_c4.runtime.atomic_io import json_text, new_folder, sync_file, write_failure

TOKENS, SEGMENT_ENDS, INFO = "train_tokens.npy", "attention_segment_ends.npy", "dataset_info.json"
FORMAT, VERSION = "llama-c4-fixed-set", 1
_ROWS_AT_ONCE_TOKENS = 1 << 22


@final
@dataclass(frozen=True, kw_only=True)
class SetRule:
    """What a set is made of.

    Attributes:
        num_rows: M; row k is block k of the training tokens.
        context_length: T.
        document_end: The token behind which a segment ends; None lets a row be one segment.
        segment_cap: Longest segment; None cuts none.
        document_begin: The token with which a segment begins, in place of `document_end`.
    """

    num_rows: int
    context_length: int
    document_end: int | None
    segment_cap: int | None
    document_begin: int | None = None

    @classmethod
    def of(cls, model: ModelConfig, *, fixed_tokens: int) -> SetRule:
        """The fixed set of a run, parted as the attention of its model parts it."""
        return cls(
            num_rows=fixed_tokens // model.context_length,
            context_length=model.context_length,
            document_end=model.document_end if isinstance(model, LlamaConfig) else None,
            segment_cap=model.segment_cap,
            document_begin=model.document_begin if isinstance(model, SpeedrunConfig) else None,
        )


@final
@dataclass(frozen=True, eq=False)
class FixedSet:
    """A set that was opened; its arrays are mapped, not read.

    Attributes:
        tokens: uint16 [M, T + 1].
        segment_ends: int32 [M, segments].
        info: What `dataset_info.json` holds.
    """

    tokens: np.ndarray
    segment_ends: np.ndarray
    info: dict[str, Any]

    def blocks(self, context_length: int) -> np.ndarray:
        """The rows cut into blocks of a shorter context length, such as `KeptBlocks.of_rows` takes.

        Raises:
            DataError: The context length does not divide T.
        """
        targets = self.tokens.shape[1] - 1
        if targets % context_length:
            raise DataError(f"rows of {targets} targets cannot be cut into blocks of {context_length}")
        if targets == context_length:
            return self.tokens
        return sliding_window_view(self.tokens, context_length + 1, axis=1)[:, ::context_length].reshape(
            -1, context_length + 1
        )


def make_fixed_set(folder: Path, cache: TokenCache, rule: SetRule) -> str:
    """Write the set of a rule, or check every byte of the one that is there; returns its digest.

    A set published by nanogpt-fullbatch is compared with the set of the rule, and its checksum is the digest. Its
    dataset_info.json is enough for that; the arrays are compared too if they were downloaded.

    Raises:
        DataError: As `write_fixed_set`; or the folder holds another set, or a damaged one.
    """
    if not folder.exists():
        return write_fixed_set(folder, cache, rule)
    if (checksum := _published_checksum(folder)) is not None:
        _compare_with_published(folder, cache, rule, checksum)
        return str(checksum)
    info = open_fixed_set(folder, verify=True).info
    wanted = _described(cache, rule)
    if odd := [key for key in wanted if info.get(key) != wanted[key]]:
        listed = "".join(f"\n  {key}: {info.get(key)} there, {wanted[key]} asked for" for key in odd)
        raise DataError(f"{folder}: holds another fixed set; choose another folder{listed}")
    return str(info["identity"])


def write_fixed_set(folder: Path, cache: TokenCache, rule: SetRule) -> str:
    """Write the set of a rule, whole or not at all.

    Args:
        folder: To be made.
        cache: Where the tokens come from.
        rule: Which ones, and how they are parted.
    Returns:
        The digest of the set.
    Raises:
        DataError: The folder exists, or the cache has fewer blocks.
        TrainingError: The folder cannot be written.
    """
    _check_capacity(cache, rule)
    try:
        with new_folder(folder) as side:
            ends, checksum = _write_tokens(side / TOKENS, cache, rule)
            is_packed = cache.train.row_targets is not None
            stacked = _stacked(ends, padding=rule.context_length, is_packed=is_packed)
            np.save(side / SEGMENT_ENDS, stacked, allow_pickle=False)
            files = {name: _sha256(side / name) for name in (TOKENS, SEGMENT_ENDS)}
            info = _described(cache, rule) | ({"checksum": checksum} if is_packed else {}) | {"files": files}
            info["identity"] = manifest_identity(info)
            (side / INFO).write_text(json_text(info), encoding="utf-8")
            for file in side.iterdir():
                sync_file(file)
    except FileExistsError:
        raise DataError(f"{folder}: exists already and is not overwritten; choose another folder") from None
    except OSError as error:
        needed = 2 * rule.num_rows * (rule.context_length + 1)
        raise TrainingError(write_failure(folder, error, needed_bytes=needed)) from error
    return info["identity"]


def open_fixed_set(folder: Path, *, verify: bool = False) -> FixedSet:
    """Open a set of ours, or one that was published in the same layout.

    Args:
        folder: Holds the three files.
        verify: Check the arrays against their SHA-256 digests or, for a published set, the tokens against `checksum`.
    Raises:
        DataError: A file is missing or damaged, or is not what the layout says.
    """
    try:
        tokens, ends = _arrays(folder)
        info = dict(json.loads((folder / INFO).read_bytes()))
    except (OSError, ValueError, TypeError, EOFError) as error:
        raise DataError(f"{folder}: is no fixed set that can be read ({error})") from error
    if info.get("format") == FORMAT:
        _check(folder, info, verify=verify)
    elif verify:
        if (checksum := _published_checksum(folder)) is None:
            raise DataError(f"{folder / INFO}: checksum={info.get('checksum')!r}: expected an integer to verify")
        _verify_tokens(folder, checksum)
    return FixedSet(tokens, ends, info)


def check_segments(folder: Path, model: ModelConfig) -> None:
    """Check that the segments of a set are those that a model finds in its tokens, and a published checksum.

    Args:
        folder: Holds the arrays; a missing array is not checked.
        model: One that attends across documents takes any set.
    Raises:
        DataError: They are others, or the arrays cannot be read.
    """
    if (folder / TOKENS).exists() and (checksum := _published_checksum(folder)) is not None:
        _verify_tokens(folder, checksum)
    if document_token(model) is None or not (folder / SEGMENT_ENDS).exists():
        return
    try:
        tokens, ends = _arrays(folder)
    except (OSError, ValueError, EOFError) as error:
        raise DataError(f"{folder}: is no fixed set that can be read ({error}); fetch it again") from error
    length = tokens.shape[1] - 1
    rule = SetRule.of(model, fixed_tokens=0)
    step = max(1, _ROWS_AT_ONCE_TOKENS // length)
    for first in range(0, len(tokens), step):
        for row, found in enumerate(_ends_of(tokens[first : first + step], rule), start=first):
            if not np.array_equal(ends[row][ends[row] < length], found[:-1]):
                raise DataError(
                    f"{folder / SEGMENT_ENDS}: row {row} has other segments than model.name={model.name} with "
                    f"model.segment_cap={model.segment_cap} finds by token {document_token(model)}; set the model with "
                    "which the set was made, or remove this file"
                )


def _check_capacity(cache: TokenCache, rule: SetRule) -> None:
    available = cache.train.num_blocks(rule.context_length)
    if rule.num_rows > available:
        most = f"set data.fixed_tokens={available * rule.context_length} or less, or prepare a larger cache"
        raise DataError(
            f"{cache.path}: has {available} blocks of {rule.context_length} targets, not {rule.num_rows}; {most}"
        )


def _checksum(chunks: Iterable[np.ndarray], *, first_row: int = 0) -> int:
    """Compute Σ_k (k + 1) · Σ inputs of row k, exactly, over consecutive chunks of rows [n, T + 1]."""
    sums = (total for rows in chunks for total in rows[:, :-1].sum(axis=1, dtype=np.int64).tolist())
    return sum(number * total for number, total in enumerate(sums, start=first_row + 1))


def _published_checksum(folder: Path) -> int | None:
    """Read the checksum of a set that another program wrote; None for any other folder."""
    if not (folder / INFO).is_file():
        return None
    try:
        info = dict(json.loads((folder / INFO).read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise DataError(f"{folder / INFO}: expected a JSON object ({error}); restore or remove the file") from error
    checksum = info.get("checksum")
    return checksum if info.get("format") != FORMAT and isinstance(checksum, int) else None


def _verify_tokens(folder: Path, expected: int) -> np.ndarray:
    """Check the tokens of a published set against its checksum, and return them, [M, T + 1]."""
    try:
        tokens: np.ndarray = np.load(folder / TOKENS, mmap_mode="r", allow_pickle=False)
        checksum = _checksum([tokens])
    except (OSError, ValueError, EOFError, IndexError) as error:
        raise DataError(f"{folder / TOKENS}: cannot be read as rows of tokens ({error}); download it again") from error
    if checksum != expected:
        raise DataError(f"{folder / TOKENS}: has checksum {checksum}, but {INFO} has {expected}; download it again")
    return tokens


def _compare_with_published(folder: Path, cache: TokenCache, rule: SetRule, expected: int) -> None:
    """Raise DataError unless the cache holds the tokens of a published set."""
    _check_capacity(cache, rule)
    hint = "use the published data.files, data.fixed_tokens, data.longest_document and model.context_length"
    if (checksum := _checksum(_rows(cache, rule))) != expected:
        raise DataError(f"{folder / INFO}: checksum={expected}, but the set packed here has {checksum}; {hint}")
    if not (folder / TOKENS).exists():
        return
    # The checksum ignores the order within a row, and a row's last target.
    tokens, first = _verify_tokens(folder, expected), 0
    for rows in _rows(cache, rule):
        if not np.array_equal(rows, tokens[first : first + len(rows)]):
            raise DataError(f"{folder / TOKENS}: has the checksum of the set packed here, but other tokens; {hint}")
        first += len(rows)


def _arrays(folder: Path) -> tuple[np.ndarray, np.ndarray]:
    """Tokens and the ends of their segments, without the 0 that may stand before them."""
    tokens, ends = (np.load(folder / name, mmap_mode="r", allow_pickle=False) for name in (TOKENS, SEGMENT_ENDS))
    if (
        tokens.dtype != np.uint16
        or ends.dtype.kind != "i"
        or (tokens.ndim, ends.ndim, len(ends)) != (2, 2, len(tokens))
    ):
        found = f"{tokens.dtype} {list(tokens.shape)} and {ends.dtype} {list(ends.shape)}"
        raise DataError(f"{folder}: holds {found}, not uint16 [M, T + 1] and int32 [M, segments]")
    return tokens, ends if ends[:, :1].any() else ends[:, 1:]


def segment_ends(
    tokens: np.ndarray, *, document_end: int | None, cap: int | None, document_begin: int | None = None
) -> list[np.ndarray]:
    """Where the attention segments of every row end, exclusive and ascending; the last one is T.

    A segment ends behind `document_end` or before `document_begin`, and after `cap` positions, as attention has it with
    the settings of these names.

    Args:
        tokens: Inputs, [M, T].
    """
    position = np.arange(tokens.shape[1])
    begins = np.zeros(tokens.shape, dtype=np.int64)
    if document_end is not None:
        begins[:, 1:] = np.where(tokens[:, :-1] == document_end, position[1:], 0)
    if document_begin is not None:
        begins = np.where(tokens == document_begin, position, 0)
    if document_end is not None or document_begin is not None:
        begins = np.maximum.accumulate(begins, axis=1)
    if cap is not None:
        begins += (position - begins) // cap * cap
    is_last = np.ones(tokens.shape, dtype=bool)
    is_last[:, :-1] = begins[:, 1:] != begins[:, :-1]
    return [np.flatnonzero(row).astype(np.int32) + 1 for row in is_last]


def _ends_of(rows: np.ndarray, rule: SetRule) -> list[np.ndarray]:
    return segment_ends(
        rows[:, :-1], document_end=rule.document_end, cap=rule.segment_cap, document_begin=rule.document_begin
    )


def _write_tokens(path: Path, cache: TokenCache, rule: SetRule) -> tuple[list[np.ndarray], int]:
    """Write the rows as they are read, and return the ends of their segments and a checksum: the sum of the inputs of
    each row times its number, from 1 on.

    By ordinary writes: a mapped file ends the process where the disk is full.
    """
    ends, checksum = list[np.ndarray](), 0
    with path.open("wb") as file:
        shape = (rule.num_rows, rule.context_length + 1)
        np.lib.format.write_array_header_1_0(file, {"descr": "<u2", "fortran_order": False, "shape": shape})
        for rows in _rows(cache, rule):
            file.write(rows.astype("<u2").tobytes())
            checksum += _checksum([rows], first_row=len(ends))
            ends += _ends_of(rows, rule)
    return ends, checksum


def _rows(cache: TokenCache, rule: SetRule) -> Iterator[np.ndarray]:
    """Rows [n, T + 1] in their order."""
    length, distance = rule.context_length, cache.train.distance(rule.context_length)
    step = max(1, _ROWS_AT_ONCE_TOKENS // length)
    for first in range(0, rule.num_rows, step):
        count = min(step, rule.num_rows - first)
        tokens = cache.train.read(first * distance, (count - 1) * distance + length + 1)
        yield sliding_window_view(tokens, length + 1)[::distance]


def _stacked(rows: list[np.ndarray], *, padding: int, is_packed: bool) -> np.ndarray:
    columns = max(map(len, rows))
    if is_packed:
        columns = max(columns + 1, padding // 128)
    stacked = np.full((len(rows), columns), padding, dtype="<i4")
    if is_packed:
        stacked[:, 0] = 0
    for own, row in zip(stacked, rows, strict=True):
        own[is_packed : is_packed + len(row)] = row
    return stacked


def _described(cache: TokenCache, rule: SetRule) -> dict[str, Any]:
    """Rule and source; nothing of it changes when the cache is extended."""
    packing = "row k holds training tokens [k T, (k + 1) T]; neighbouring rows share a token"
    more: dict[str, Any] = {} if rule.document_begin is None else {"document_begin": rule.document_begin}
    if cache.train.row_targets is not None:
        packing = "a row begins with a document and shares no token with another one"
        more["longest_document"] = cache.manifest["rows"]["longest_document"]
    return {
        "format": FORMAT,
        "version": VERSION,
        "num_rows": rule.num_rows,
        "context_length": rule.context_length,
        "num_targets": rule.num_rows * rule.context_length,
        "packing": packing,
        "document_end": rule.document_end,
        "segment_cap": rule.segment_cap,
        **more,
        "vocab_size": cache.vocab_size,
        **{key: cache.manifest.get(key) for key in ("source", "tokenizer", "shuffle")},
    }


def _check(folder: Path, info: dict[str, Any], *, verify: bool) -> None:
    if info.get("version") != VERSION:
        raise DataError(f"{folder / INFO}: version {info.get('version')!r}, but this program reads version {VERSION}")
    if info.get("identity") != manifest_identity(info):
        raise DataError(f"{folder / INFO}: was edited; make the set again")
    for name, digest in info["files"].items() if verify else ():
        if _sha256(folder / name) != digest:
            raise DataError(f"{folder / name}: was altered or damaged; make the set again")


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
