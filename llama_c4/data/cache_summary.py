"""Report what each split of a cache contains and what was dropped, and warn if the split looks wrong.

Count validation documents that also occur, token for token, in the training split.
"""

from __future__ import annotations

import hashlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from llama_c4.config.formatting import format_count
from llama_c4.config.schema import DataConfig, FilesConfig, MarkovConfig
from llama_c4.data.cache import UINT16, TokenCache, TokenDtype, is_legacy, read_provenance
from llama_c4.data.sources.dataset_folder import AMBIGUOUS_NAME, infer_split
from llama_c4.data.sources.json_rows import describe_skipped_rows
from llama_c4.data.sources.text_files import has_row_suffix, strip_compression_suffix
from llama_c4.data.tokenization.tokenizer import load_cached_tokenizer

_MAX_LISTED_FILES = 6
_COMMON_SEPARATOR = "<|endoftext|>"
_SEARCHED_TOKENS = 1 << 16
_OVERLAP_WARNING_THRESHOLD = 0.01
_DEFAULT_HOLDOUT_EVERY = 20


def summarize(cache: TokenCache, data: DataConfig) -> tuple[list[str], list[str]]:
    """Return the report lines and the warnings that `prepare` prints."""
    if isinstance(data, MarkovConfig):
        return [], []
    provenance, lines, warnings = read_provenance(cache.path), list[str](), list_split_warnings(cache)
    if not cache.train.num_tokens:
        files = _format_files([file["name"] for file in cache.manifest["splits"]["validation"]["files"]])
        lines = [f"validation: {format_count(cache.validation.num_documents, 'document')} from {files}"]
        return [*lines, *filter(None, [describe_skipped_rows(cache.manifest)])], warnings
    if "overlap" in provenance:
        overlap = Overlap(**provenance["overlap"])
    else:
        train, validation = ([shard.path for shard in split.shards] for split in (cache.train, cache.validation))
        overlap = measure_overlap(train, validation, cache.eos_id, cache.train.dtype)
    for split, num_scanned_documents in (cache.train, overlap.train), (cache.validation, overlap.validation):
        files = provenance.get("dataset_files", {}).get(split.name) or cache.manifest["splits"][split.name]["files"]
        line = (
            "one token stream"
            if cache.eos_id is None
            else format_count(split.num_documents or num_scanned_documents, "document")
        )
        line += f" from {_format_files([file['name'] for file in files])}" if files else ""
        lines.append(f"{split.name}: {line}" + ("" if split.complete else "; stopped at the requested token count"))
    if isinstance(data, FilesConfig) and _shares_files(cache, data):
        first_file = cache.manifest["splits"]["validation"]["files"][0]["name"]
        held_out = f"the first of every {data.holdout_every} documents, starting in {first_file}"
        if data.holdout_fraction is not None:
            held_out = f"the last {100 * data.holdout_fraction:g}% of each document"
        lines.append(f"both splits are drawn from the same files: validation gets {held_out}")
    skipped = defaultdict(list)
    for name, reason in provenance.get("skipped_files", {}).items():
        skipped[reason].append(name)
    lines += [f"skipped, {reason}: {_format_files(names)}" for reason, names in skipped.items()]
    if skipped and isinstance(data, FilesConfig):
        lines.append("to train on the skipped files, select them with a glob and set data.split_by_name=false")
    if AMBIGUOUS_NAME in skipped:
        warnings.append(
            f"{_format_files(skipped[AMBIGUOUS_NAME])} may be held-out data and were not used. "
            f"Select validation data with "
            "data.validation_files, or treat all files as one corpus with data.split_by_name=false."
        )
    if skipped_rows := describe_skipped_rows(cache.manifest):
        lines.append(skipped_rows)
    if (packing := provenance.get("packing")) and (dropped := packing["read"] - packing["kept"]) > 0:
        lines.append(
            f"sequence packing dropped {dropped:,} of {packing['read']:,} tokens read "
            f"({dropped / packing['read']:.1%}); data.longest_document=null keeps all of them"
        )
    if cache.eos_id is None and not overlap.duplicates:
        lines.append("duplicates: not counted, because data.document_begin=null")
    else:
        lines.append(f"duplicates: {overlap.describe()}")
    if overlap.share > _OVERLAP_WARNING_THRESHOLD:
        warnings.append(
            f"{overlap.share:.1%} of the validation tokens are in documents that also occur in the training split, so "
            "the validation loss will be too low."
        )
    names = {file["name"] for file in cache.manifest["splits"]["train"]["files"]}
    if compressed_copies := sorted(
        name for name in names if name != strip_compression_suffix(name) and strip_compression_suffix(name) in names
    ):
        warnings.append(
            f"{_format_files(compressed_copies)} were also read in uncompressed form. Select one copy with a glob."
        )
    if isinstance(data, FilesConfig):
        warnings.extend(_find_ineffective_settings(cache, data))
    return lines, warnings


def list_split_warnings(cache: TokenCache) -> list[str]:
    """Return a warning if a cache built by an older llama_c4 version uses validation or test files for training."""
    splits = {file["name"]: infer_split(file["name"]) for file in cache.manifest["splits"]["train"]["files"]}
    held_out = [name for name, split in splits.items() if split in ("validation", "test")]
    if not held_out or len(set(splits.values())) == 1 or not is_legacy(cache.path):
        return []
    message = (
        f"data.cache_dir={cache.path}: the training split includes {_format_files(held_out)} named as validation "
        "or test data. The cache is used unchanged. Prepare a new data.cache_dir to split by file name."
    )
    return [message]


def _shares_files(cache: TokenCache, data: FilesConfig) -> bool:
    """Check whether the training and validation splits were drawn from the same files."""
    train_files, validation_files = (cache.manifest["splits"][split]["files"] for split in ("train", "validation"))
    return data.validation_files is None and all(
        train_files[0][key] == validation_files[0][key] for key in ("name", "bytes")
    )


def _find_ineffective_settings(cache: TokenCache, data: FilesConfig) -> Iterator[str]:
    """Yield a warning for each holdout or separator setting that did not have its intended effect."""
    train_files = cache.manifest["splits"]["train"]["files"]
    is_interleaved = _shares_files(cache, data) and data.holdout_fraction is None
    if not is_interleaved and data.holdout_every != _DEFAULT_HOLDOUT_EVERY:
        yield f"data.holdout_every={data.holdout_every} has no effect with validation files or data.holdout_fraction."
    num_documents = cache.train.num_documents + (cache.validation.num_documents if is_interleaved else 0)
    is_unsplit = cache.train.complete and cache.validation.complete and num_documents <= len(train_files)
    if data.separator is not None and (is_unsplit or all(has_row_suffix(file["name"]) for file in train_files)):
        yield (
            f"data.separator='{data.separator}' did not split any training file. It must match a whole line of a "
            "plain text file. For one document per line, use 'data.separator=\\n'."
        )
    if data.separator is None and not any(has_row_suffix(file["name"]) for file in train_files):
        tokenizer = load_cached_tokenizer(cache.path, cache.manifest["tokenizer"])
        if _COMMON_SEPARATOR in tokenizer.decode(cache.train.read(0, min(cache.train.num_tokens, _SEARCHED_TOKENS))):
            yield (
                f"{_COMMON_SEPARATOR} occurs in the files and was encoded as ordinary text. To split documents there, "
                f"prepare a new cache with 'data.separator={_COMMON_SEPARATOR}'."
            )


def _format_files(names: Sequence[str]) -> str:
    listed = names if len(names) <= _MAX_LISTED_FILES else [*names[: _MAX_LISTED_FILES - 1], "…", names[-1]]
    return f"{format_count(len(names), 'file')} ({', '.join(listed)})"


_CHUNK_BYTES = 1 << 18


@dataclass(frozen=True)
class Overlap:
    """The overlap between the training and validation splits. Empty documents are not counted.

    Attributes:
        train: Number of training documents.
        validation: Number of validation documents.
        duplicates: Number of validation documents that are also training documents.
        share: Fraction of the validation tokens that are in these duplicates. Counting tokens rather than documents
            keeps short repeated headings from dominating.
    """

    train: int
    validation: int
    duplicates: int
    share: float

    def describe(self) -> str:
        """Format the counts for a message."""
        return (
            f"{self.duplicates:,} of {self.validation:,} validation documents also occur in the training split "
            f"({self.share:.1%} of the validation tokens)"
        )


def measure_overlap(
    train: Iterable[Path], validation: Iterable[Path], separator: int | None, dtype: TokenDtype = UINT16
) -> Overlap:
    """Compare the shards of two splits in one pass; memory grows only with the number of validation documents.

    Args:
        train: The token files of the training split.
        validation: The token files of the validation split.
        separator: Id of the token between documents; None treats each split as one document.
        dtype: The type of the tokens in the files.
    """
    unmatched_documents = Counter(_hash_documents(validation, separator, dtype))
    num_validation, num_tokens = (
        unmatched_documents.total(),
        sum(length * count for (length, _), count in unmatched_documents.items()),
    )
    num_train = duplicate_tokens = 0
    for length, digest in _hash_documents(train, separator, dtype):
        num_train += 1
        duplicate_tokens += length * unmatched_documents.pop((length, digest), 0)
    return Overlap(
        num_train, num_validation, num_validation - unmatched_documents.total(), duplicate_tokens / max(num_tokens, 1)
    )


def _hash_documents(shards: Iterable[Path], separator: int | None, dtype: TokenDtype) -> Iterator[tuple[int, bytes]]:
    """Yield the token count and hash of each non-empty document."""
    length, digest = 0, hashlib.sha256()
    for shard in shards:
        with shard.open("rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                tokens, start = np.frombuffer(chunk, dtype.newbyteorder("<")), 0
                for end in [] if separator is None else np.flatnonzero(tokens == separator).tolist():
                    digest.update(tokens[start:end].data)
                    if length + end > start:
                        yield length + end - start, digest.digest()
                    length, digest, start = 0, hashlib.sha256(), end + 1
                digest.update(tokens[start:].data)
                length += len(tokens) - start
    if length:
        yield length, digest.digest()
