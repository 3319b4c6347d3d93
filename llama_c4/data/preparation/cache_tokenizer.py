"""Obtain the tokenizer of a text cache, and compare it with the configured tokenizer."""

import hashlib
import itertools
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from llama_c4.config.schema import TextConfig
from llama_c4.config.validation.exclusive_keys import is_local_tokenizer
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_differences import compare_settings, is_original_location
from llama_c4.data.preparation.partial_cache import WorkingFolder
from llama_c4.data.preparation.progress import PreparationDisplay
from llama_c4.data.sources.documents import DocumentSource, ReadProgress
from llama_c4.data.sources.hub_streaming import download_tokenizer
from llama_c4.data.sources.source import CacheRequest
from llama_c4.data.tokenization.text_pieces import sample_texts
from llama_c4.data.tokenization.tokenizer import (
    Tokenizer,
    compute_file_fingerprint,
    load_cached_tokenizer,
    read_tokenizer,
    train_tokenizer,
)

_RARE_BYTES = frozenset([*range(0x20), 0x7F, *range(0xF1, 0xF5)]) - set(b"\t\n\r")
"""Control characters, and the first bytes of the characters from U+40000 on, which are almost all unassigned."""


def load_cache_tokenizer(
    data: TextConfig, source: DocumentSource, request: CacheRequest, folder: WorkingFolder, base: TokenCache | None
) -> tuple[Tokenizer, dict[str, Any]]:
    """Load the tokenizer of `base` or of an interrupted preparation. Otherwise read, download or train and save it.

    Returns:
        The tokenizer and its manifest record.
    Raises:
        DataError: The tokenizer is unavailable, unsupported, or too large for the model.
    """
    display = request.display
    vocab_size = request.vocab_size
    if base is not None:
        tokenizer = load_cached_tokenizer(base.path, base.manifest["tokenizer"], name=data.tokenizer)
        return tokenizer, base.manifest["tokenizer"]
    if (record := folder.get_tokenizer_record()) is not None:
        return load_cached_tokenizer(folder.path, record, name=data.tokenizer), record

    origin, revision = _resolve_origin(data)
    display.note("training a tokenizer" if origin == "train" else f"loading the tokenizer {data.tokenizer}")
    if origin == "train":
        documents = source.documents("train", ReadProgress(data.max_skipped))
        with closing(sample_texts(documents)) as texts:
            first_text = next((text for text in texts if text), None)
            if first_text is None:
                raise source.build_empty_split_error("train")
            training_texts = itertools.chain([first_text], texts)
            tokenizer = train_tokenizer(training_texts, vocab_size=vocab_size, eos_token=data.eos_token)
    elif origin == "file":
        tokenizer = read_tokenizer(Path(data.tokenizer).expanduser(), eos_token=data.eos_token)
    else:
        content, revision = download_tokenizer(origin, revision)
        tokenizer = Tokenizer(content, eos_token=data.eos_token, name=origin)

    tokenizer.check_vocabulary(vocab_size)
    _report_lost_text(tokenizer, data, display)
    if origin == "train" and tokenizer.num_unused:
        display.note(
            f"model.vocab_size={vocab_size}: the training text yields only {vocab_size - tokenizer.num_unused} "
            "entries; the remaining ids are unused"
        )

    record = {
        "origin": origin,
        "revision": revision,
        "fingerprint": tokenizer.fingerprint,
        "vocab_size": tokenizer.vocab_size,
        "eos_token": tokenizer.eos_token,
    }
    if tokenizer.is_whole:
        record["whole"] = True
    folder.save_tokenizer(tokenizer.data, record)
    return tokenizer, record


def describe_tokenizer(data: TextConfig) -> dict[str, Any]:
    """Return the values that identify the configured tokenizer, without loading it."""
    origin, revision = _resolve_origin(data)
    fingerprint = compute_file_fingerprint(data.tokenizer) if origin == "file" else None
    return {"origin": origin, "revision": revision, "eos_token": data.eos_token, "fingerprint": fingerprint}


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

    requested: dict[str, str | None] = {"eos_token": data.eos_token}
    origin, revision = _resolve_origin(data)
    is_cached_version = origin == cached["origin"] and revision in (None, cached["revision"])
    if origin == "train":
        requested["origin"] = origin
    elif origin == "file":
        with suppress(PermissionError):  # another user's cache has a copy of that user's private file
            if fingerprint := compute_file_fingerprint(data.tokenizer, expected=cached["fingerprint"]):
                requested["fingerprint"] = fingerprint
    elif not is_cached_version and fetch:
        content, _ = download_tokenizer(origin, revision)
        requested["fingerprint"] = hashlib.sha256(content).hexdigest()
    elif not is_cached_version:
        requested |= {"origin": origin, "revision": revision}
    return compare_settings({"tokenizer": cached}, {"tokenizer": requested})


def check_tokenizer_file(cache: TokenCache, data: TextConfig) -> None:
    """Raise DataError if the configured tokenizer file is missing.

    The file may be missing if the cache was prepared from that same path, because the cache has a copy.
    """
    origin, _ = _resolve_origin(data)
    is_new_path = origin == "file" and not is_original_location(cache, "tokenizer", data.tokenizer)
    if is_new_path and compute_file_fingerprint(data.tokenizer) is None:
        read_tokenizer(Path(data.tokenizer).expanduser(), eos_token=data.eos_token)  # raises the error


def _resolve_origin(data: TextConfig) -> tuple[str, str | None]:
    """Return the tokenizer's origin (`train`, `file` or a Hub repository) and the requested Hub revision."""
    if data.tokenizer == "train":
        return "train", None
    if is_local_tokenizer(data.tokenizer):
        return "file", None
    return data.tokenizer, data.tokenizer_revision


def _report_lost_text(tokenizer: Tokenizer, data: TextConfig, display: PreparationDisplay) -> None:
    """Name what the tokenizer drops from the text. Warn only if ordinary text can be affected."""
    if not tokenizer.may_lose_text:
        return
    missing = tokenizer.missing_bytes
    setting = f"data.tokenizer={data.tokenizer}"
    hint = "Set data.tokenizer=train to build a lossless tokenizer."
    listed = ", ".join(f"0x{byte:02X}" for byte in missing[:16])
    if len(missing) > 16:
        listed += ", …"

    if not missing:
        display.warn(
            f"{setting} has neither byte tokens nor an unknown token, so characters outside its vocabulary are "
            f"lost. {hint}"
        )
    elif _RARE_BYTES.issuperset(missing):
        display.note(f"{setting} drops the bytes {listed}, which ordinary text does not contain")
    else:
        display.warn(f"{setting} has no token for the bytes {listed}, so they are lost. {hint}")
