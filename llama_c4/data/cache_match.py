"""Check that a token cache matches a config: corpus, tokenizer, vocabulary and token count.

The cache's manifest is described in `cache.py`.
"""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from fractions import Fraction
from pathlib import Path
from typing import Any

from llama_c4.config.composition.cache_defaults import SOURCE_PATHS_FILE
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import CacheMismatchError, DataError
from llama_c4.config.schema import (
    C4Config,
    C4FilesConfig,
    DataConfig,
    EvaluationConfig,
    FilesConfig,
    HubConfig,
    MarkovConfig,
    ModelConfig,
    TextConfig,
    TokenFilesConfig,
)
from llama_c4.data.cache import CACHE_TOKENIZER_FILE, TokenCache, TokenSplit, is_legacy, read_provenance
from llama_c4.data.loading.shuffle_order import GroupOrder, count_required_tokens
from llama_c4.data.sources.build import (
    OPTIONAL_SETTINGS,
    build_markov_settings,
    build_row_settings,
    build_source,
    build_text_settings,
    build_token_file_settings,
    resolve_tokenizer_origin,
)
from llama_c4.data.sources.c4_files import C4Files
from llama_c4.data.sources.documents import SourceFile
from llama_c4.data.sources.hub_streaming import download_tokenizer
from llama_c4.data.sources.text_files import translate_read_errors
from llama_c4.data.tokenization.tokenizer import (
    Tokenizer,
    compute_file_fingerprint,
    find_id_difference,
    load_cached_tokenizer,
    read_tokenizer,
)
from llama_c4.log import get_logger

logger = get_logger(__name__)

_COMPARED_TOKENS = 1 << 15
_SHA256 = re.compile(r"\b([0-9a-f]{12})[0-9a-f]{52}\b")


def check_cache(cache: TokenCache, data: DataConfig, *, vocab_size: int) -> None:
    """Check that a cache matches a data config.

    The check needs neither the network nor the corpus, so it runs before every training run. If a corpus or tokenizer
    path does not exist on this machine, it cannot be compared and is assumed to match.

    Raises:
        DataError: The corpus, tokenizer or vocabulary differs. The message lists the differences.
    """
    hint = f"To use the cache unchanged, remove these overrides and pass data.cache_dir={cache.path}. "
    reject_differences(cache, compare_cache(cache, data, vocab_size=vocab_size), hint=hint)


def check_evaluation_splits(cache: TokenCache, evaluation: EvaluationConfig, *, context_length: int) -> None:
    """Raise DataError if the cache has too few tokens for a validation sequence or for the training sample."""
    split, length = cache.validation, evaluation.context_length or context_length
    if not split.num_sequences(length):
        key = "model.context_length" if evaluation.context_length is None else "evaluation.context_length"
        raise DataError(
            f"{cache.path}: the validation split has {split.num_tokens} tokens, but one sequence needs "
            f"{key}={length} tokens plus one. Prepare more data.validation_tokens, or set "
            f"evaluation.context_length={max(1, split.num_tokens - 1)} or less."
        )
    num_sampled = evaluation.sampled_train_tokens
    if num_sampled is not None and num_sampled // context_length > cache.train.num_sequences(context_length):
        raise DataError(
            f"evaluation.sampled_train_tokens={num_sampled}: exceeds the {cache.train.num_tokens} training tokens in "
            f"{cache.path}. Lower it, or prepare more data."
        )


def check_document_token(cache: TokenCache, model: ModelConfig) -> None:
    """Check that the model's document mask uses the token that separates the documents in the cache.

    Raises:
        DataError: The tokens differ, or the cache has no document separator token.
    """
    token = model.document_token
    if token is None or token == cache.eos_id:
        return
    key = "model.document_end" if model.document_begin is None else "model.document_begin"
    problem, hint = f"separates documents with token {cache.eos_id}", f"Set {key}={cache.eos_id}"
    if cache.eos_id is None:
        problem = "has no document separator token"
        hint = f"Set {key}=null" if model.document_begin is None else "Use a text corpus"
    raise DataError(f"{key}={token}, but data.cache_dir={cache.path} {problem}. {hint}.")


def check_same_ids(cache: TokenCache, tokenizer: Tokenizer, *, vocab_size: int, model: object) -> None:
    """Check that a model can read a cache that it was not trained on. The document separator is not compared.

    Args:
        cache: The token cache.
        tokenizer: The model's tokenizer.
        vocab_size: The model's vocabulary size.
        model: The model's path or Hub name, for messages.
    Raises:
        DataError: The cache's tokenizer gives other ids, or the cache has none and its ids evidently differ.
    """
    record, setting = cache.manifest["tokenizer"], f"data.cache_dir={cache.path}"
    hint = f"Prepare the text in another data.cache_dir with data.tokenizer={model}"
    if record is None:
        if cache.eos_id != tokenizer.eos_id:
            raise DataError(
                f"{setting}: the cache has no tokenizer, and its documents are not separated by the token "
                f"{tokenizer.eos_id} of {model}. {hint}"
            )
        logger.warning(f"{setting}: token files have no tokenizer; assuming that it is the tokenizer of {model}")
    else:
        cached = load_cached_tokenizer(cache.path, record)
        sample = cached.decode(cache.validation.read(0, min(cache.validation.num_tokens, _COMPARED_TOKENS)))
        if difference := find_id_difference(cached, tokenizer, [sample.strip()]):
            raise DataError(f"{setting}: the tokenizers of the cache and of {model} differ: {difference}. {hint}")
    if cache.vocab_size > vocab_size:  # the additional ids may be padding or unused special tokens
        max_id = int(cache.validation.read(0, cache.validation.num_tokens).max())
        if max_id >= vocab_size:
            raise DataError(f"{setting}: the cache contains id {max_id}, but {model} has {vocab_size} tokens. {hint}")


def compare_cache(cache: TokenCache, data: DataConfig, *, vocab_size: int) -> list[str]:
    """List the differences between a cache and a data config, one per line; see `check_cache`."""
    if isinstance(data, MarkovConfig):
        return compare_settings(cache.manifest, build_markov_settings(data, vocab_size=vocab_size))
    row_settings = build_row_settings(data)
    if isinstance(data, TokenFilesConfig):
        return compare_settings(cache.manifest, build_token_file_settings(data, vocab_size=vocab_size) | row_settings)
    is_local_c4 = isinstance(data, C4FilesConfig)
    source = C4Files(train=[], validation=[]) if is_local_c4 else build_source(data, temporary_dir=Path())
    differences = compare_settings(
        cache.manifest,
        build_text_settings(data, source, vocab_size=remove_padding(vocab_size, cache, data)) | row_settings,
    )
    differences += compare_padding(cache, data) + compare_tokenizer(cache.manifest, data, fetch=False)
    return differences + (_compare_moved_files(cache, data) if isinstance(data, C4FilesConfig | FilesConfig) else [])


def compare_padding(cache: TokenCache, data: TextConfig) -> list[str]:
    """List the difference between a cache and `data.padded_rows`, if any."""
    return compare_settings({"padded_rows": "padded_rows" in cache.manifest}, {"padded_rows": data.padded_rows})


def remove_padding(vocab_size: int, cache: TokenCache, data: TextConfig) -> int:
    """Return the vocabulary size that a model requires of a cache.

    The embedding may have more rows than a given tokenizer has entries. A trained tokenizer has the model's size.
    """
    return vocab_size if data.tokenizer == "train" else min(vocab_size, cache.vocab_size)


def _compare_moved_files(cache: TokenCache, data: C4FilesConfig | FilesConfig) -> list[str]:
    """Compare a cache's source files with `data.files` by name and size, if the cache was prepared from another path.

    Files at the original path are not compared: they may have grown since preparation, and runs must still be able to
    resume.
    """
    if _is_original_location(cache, "files", data.files):
        return []
    with suppress(DataError):  # no files at that location
        source = build_source(data, temporary_dir=Path(), legacy=is_legacy(cache.path))
        return compare_files(cache, source.files, hashed=False)
    return []


def _read_original_location(cache: TokenCache, name: str) -> str | None:
    """Read the path that a cache was prepared from, where `name` is `files` or `tokenizer`; None if not recorded."""
    try:
        return json.loads((cache.path / SOURCE_PATHS_FILE).read_bytes())[name]
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _is_original_location(cache: TokenCache, name: str, location: str | None) -> bool:
    """Check whether a cache was prepared from `location`. Returns True if either path is unknown."""
    original = _read_original_location(cache, name)
    return (
        original is None
        or location is None
        or Path(original).expanduser().resolve() == Path(location).expanduser().resolve()
    )


MAX_COMPARED_FILES = 1000
"""A run compares its source files with the cache only up to this many files. More would slow down every startup."""


def find_source_changes(cache: TokenCache, data: DataConfig) -> list[str]:
    """Find changes to the corpus or tokenizer that deserve a warning but do not prevent training.

    Returns:
        One message for each source that was edited at its original location or is missing from a new location.
    """
    problems, num_files = list[str](), sum(len(split["files"]) for split in cache.manifest["splits"].values())
    if isinstance(data, C4FilesConfig | FilesConfig) and data.files is not None and num_files <= MAX_COMPARED_FILES:
        try:
            source = build_source(data, temporary_dir=Path(), legacy=is_legacy(cache.path))
            differences = compare_files(cache, source.files, hashed=False)
            problems += [f"data.files={data.files}: {difference}" for difference in differences]
        except DataError as error:
            problems += [] if _is_original_location(cache, "files", data.files) else [str(error)]
    if isinstance(data, HubConfig) and (folder := Path(data.dataset).expanduser()).is_dir():
        splits = read_provenance(cache.path).get("dataset_files", {})
        sizes = {
            folder / file["name"]: file.get("bytes") for files in splits.values() for file in files[:MAX_COMPARED_FILES]
        }
        if changed := [path for path, size in sizes.items() if not path.is_file() or path.stat().st_size != size]:
            problems.append(f"data.dataset={data.dataset}: {changed[0]} changed after the cache was prepared")
    try:
        if isinstance(data, TextConfig):
            check_tokenizer_file(cache, data)
    except DataError as error:
        problems.append(str(error))
    origin_note = f" (prepared from {original})" if (original := _read_original_location(cache, "files")) else ""
    return [f"{problem.rstrip('.')}. Training uses {cache.path} unchanged{origin_note}." for problem in problems]


def check_tokenizer_file(cache: TokenCache, data: TextConfig) -> None:
    """Raise DataError if the configured tokenizer file is missing.

    The file may be missing if the cache was prepared from that same path, because the cache has a copy.
    """
    is_new_path = resolve_tokenizer_origin(data)[0] == "file" and not _is_original_location(
        cache, "tokenizer", data.tokenizer
    )
    if is_new_path and compute_file_fingerprint(data.tokenizer) is None:
        read_tokenizer(Path(data.tokenizer).expanduser(), eos_token=data.eos_token)


def reject_differences(cache: TokenCache, differences: list[str], *, hint: str = "") -> None:
    """Raise CacheMismatchError if there are differences. In the message, `hint` precedes the default advice."""
    if differences:
        raise CacheMismatchError(
            f"data.cache_dir={cache.path}: the cache was prepared with different settings:\n  "
            + "\n  ".join(differences)
            + f"\n{hint}To use these settings, choose another data.cache_dir, or delete that cache and prepare again."
        )


def compare_settings(manifest: Mapping[str, Any], settings: Mapping[str, Any]) -> list[str]:
    """List the settings that differ from a manifest, such as `shuffle.seed: 42 in the cache, 7 requested`."""
    omitted_defaults = flatten_keys({"source": OPTIONAL_SETTINGS}) if "source" in settings else {}
    cached = omitted_defaults | flatten_keys(manifest)
    return [
        _SHA256.sub(r"\1", f"{key}: {cached.get(key)} in the cache, {value} requested")
        for key, value in (omitted_defaults | flatten_keys(settings)).items()
        if cached.get(key) != value
    ]


def compare_tokenizer(manifest: Mapping[str, Any], data: TextConfig, *, fetch: bool) -> list[str]:
    """List the differences between the cached and configured tokenizers, comparing their fingerprints (SHA-256).

    Args:
        manifest: The cache's manifest.
        data: The data config.
        fetch: Allow downloading a Hub tokenizer for the comparison.
    """
    cached = manifest["tokenizer"]
    if cached is None:
        return ["tokenizer: none in the cache, which has a synthetic source"]
    differences = compare_settings({"tokenizer": cached}, {"tokenizer": {"eos_token": data.eos_token}})
    origin, revision = resolve_tokenizer_origin(data)
    if origin == "train":
        return differences + compare_settings({"tokenizer": cached}, {"tokenizer": {"origin": "train"}})
    if origin == "file":
        fingerprint = compute_file_fingerprint(data.tokenizer, expected=cached["fingerprint"])
    elif origin == cached["origin"] and revision in (None, cached["revision"]):
        fingerprint = cached["fingerprint"]
    elif fetch:
        fingerprint = hashlib.sha256(download_tokenizer(origin, revision)[0]).hexdigest()
    else:
        requested = {"origin": origin, "revision": revision}
        return differences + compare_settings({"tokenizer": cached}, {"tokenizer": requested})
    if fingerprint is None:
        return differences
    return differences + compare_settings({"tokenizer": cached}, {"tokenizer": {"fingerprint": fingerprint}})


def compare_files(
    cache: TokenCache, list_files: Callable[[str], list[SourceFile] | None], *, hashed: bool = True
) -> list[str]:
    """List the differences in name, size and content between a cache's source files and the current files.

    If the cache covers only a prefix of its corpus, new files after that prefix are ignored. If the cache covers the
    entire corpus, any new file counts as a difference, because it would have changed the shuffle.

    Args:
        cache: The token cache.
        list_files: Returns the current files of a split, or None if the source has no local files.
        hashed: Also compare contents. A file is hashed only if it was modified after preparation and preparation read
            it to its end.
    """
    # Keyed by message, so that a file shared by both splits is reported once.
    differences, tokenizer_file = dict[str, str](), cache.path / CACHE_TOKENIZER_FILE
    prepared_ns = tokenizer_file.stat().st_mtime_ns if tokenizer_file.exists() else 0  # written before any shard
    for split in ("train", "validation"):
        files = list_files(split)
        if files is None:
            continue
        record = cache.manifest["splits"][split]
        if not record["files"]:
            record = {**record, "files": read_provenance(cache.path).get("dataset_files", {}).get(split, [])}
        cached = [(file["name"], file["bytes"]) for file in record["files"]]
        files = files if record["complete"] else files[: len(cached)]
        current = [(file.name, file.num_bytes) for file in files]
        if cached != current:
            removed, added = (
                [file for file in a if file not in b] for a, b in ((cached, set(current)), (current, set(cached)))
            )
            differences.setdefault(f"{_format_files(removed)} in the cache, {_format_files(added)} found now", split)
            continue
        hashes = [file["sha256"] if hashed else None for file in record["files"]]
        entries = zip(current, files, hashes, strict=True)
        edited = [
            file
            for file, source_file, sha256 in entries
            if sha256 and _is_edited(source_file.path, sha256, prepared_ns)
        ]
        if edited:
            differences.setdefault(f"{_format_files(edited)} changed after the cache was prepared", split)
    return [f"{split} files: {difference}" for difference, split in differences.items()]


def _is_edited(path: Path | None, sha256: str, since_ns: int) -> bool:
    """Check whether a file was modified after `since_ns` and has different content."""
    if path is None or max((stat := path.stat()).st_mtime_ns, stat.st_ctime_ns) < since_ns:
        return False
    with translate_read_errors(path), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() != sha256


def _format_files(files: list[tuple[str, int]]) -> str:
    labels = [f"{name} ({size} bytes)" for name, size in files]
    return ", ".join(labels if len(labels) <= 4 else [*labels[:2], "…", labels[-1]]) or "none"


def has_enough_tokens(split: TokenSplit, min_tokens: int | None) -> bool:
    """Check whether a split has `min_tokens` tokens or its source is exhausted. None requires the entire source."""
    return split.complete or (min_tokens is not None and split.num_tokens >= min_tokens)


def find_capacity_error(
    cache: TokenCache,
    data: DataConfig,
    *,
    needed_sequences: int,
    context_length: int,
    num_workers: int = 1,
    budget: str = "training.total_tokens",
    budget_multiplier: Fraction | int = 1,
    command: Callable[[Mapping[str, Any]], str] | None = None,
) -> str | None:
    """Check whether a cache has enough tokens for a run.

    Args:
        cache: The token cache.
        data: The data config, which sets the loader, the shuffle groups and the source.
        needed_sequences: Number of sequences that the entire run consumes.
        context_length: Tokens per sequence.
        num_workers: Number of model replicas in decentralized training. If the message suggests a smaller
            budget, its number of sequences is a multiple of this number.
        budget: The config key of the token budget, which the message suggests lowering. If another key must be unset
            first, the string starts with that `KEY=null` override.
        budget_multiplier: Ratio of the run's actual budget to the configured budget. The suggested value is divided by
            it.
        command: Formats the `prepare` command for this config with the given overrides.
    Returns:
        An error message with the command that prepares enough tokens, or None if the cache is large enough.
    """
    if not cache.train.num_tokens:
        return (
            f"data.cache_dir={cache.path}: the cache has only validation text. Use it with `llama-c4 evaluate`, or "
            "prepare another data.cache_dir with training text in data.files."
        )
    if data.fixed_tokens is not None:
        needed_sequences = data.fixed_tokens // context_length
    sequences_per_pass = _count_sequences_per_pass(cache, data, context_length)
    usable_sequences = count_usable_sequences(cache, data, context_length)
    if needed_sequences <= usable_sequences:
        return None
    command = command or (lambda changes: " ".join(["llama-c4 prepare …", *(f"{k}={v}" for k, v in changes.items())]))
    required_tokens = count_required_tokens(data, total_sequences=needed_sequences, context_length=context_length)
    problem = (
        f"data.cache_dir={cache.path}: the run needs {needed_sequences} sequences of {context_length} targets, but the "
        f"cache's {cache.train.num_tokens} training tokens provide {usable_sequences}"
    )
    if data.passes > 1:
        problem += f" with data.passes={data.passes}"
    suggested_sequences = usable_sequences - usable_sequences % num_workers
    reduce_hint = f"set {budget}={math.floor(suggested_sequences * context_length / budget_multiplier)}"
    if data.fixed_tokens is not None:
        reduce_hint = f"set data.fixed_tokens={suggested_sequences * context_length}"
    alternative = f", or {reduce_hint}" if suggested_sequences else ""
    if not usable_sequences and cache.train.num_sequences(context_length) >= needed_sequences:
        alternative = ", or choose loader=v1, which does not need a full shard group"
    if isinstance(data, MarkovConfig):
        overrides = {"data.train_tokens": required_tokens, "data.cache_dir": f"{cache.path}-{required_tokens}"}
        return f"{problem}. Prepare a larger cache: `{command(overrides)}`{alternative}"
    if cache.train.complete:
        passes_hint = f"set data.passes={-(-needed_sequences // sequences_per_pass)} to repeat the corpus, or "
        repeat_hint = passes_hint if sequences_per_pass and data.fixed_tokens is None else ""
        return f"{problem}, and the corpus is exhausted. Data is not repeated by default: {repeat_hint}{reduce_hint}"
    is_sized_by_budget = isinstance(data, C4Config | HubConfig | TokenFilesConfig) and data.train_tokens is None
    prepare_command = command({} if is_sized_by_budget else {"data.train_tokens": required_tokens})
    return f"{problem}. Prepare more tokens: `{prepare_command}`{alternative}"


def count_usable_sequences(cache: TokenCache, data: DataConfig, context_length: int) -> int:
    """Count the sequences that a run can read, summed over all passes over the data (`data.passes`)."""
    return _count_sequences_per_pass(cache, data, context_length) * (data.passes if data.fixed_tokens is None else 1)


def _count_sequences_per_pass(cache: TokenCache, data: DataConfig, context_length: int) -> int:
    if data.fixed_tokens is not None or data.loader == "v1" or data.shuffle_group_size is None:
        return cache.train.num_sequences(context_length)
    order = GroupOrder(
        [shard.num_tokens for shard in cache.train.shards],
        group_size=data.shuffle_group_size,
        context_length=context_length,
        seed=None,
        complete=cache.train.complete,
        stride=cache.train.sequence_stride(context_length),
    )
    return order.capacity
