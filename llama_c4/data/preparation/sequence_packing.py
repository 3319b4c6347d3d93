"""Sequence packing as in modded-nanogpt: fill sequences that share no tokens with whole or truncated documents.

Documents are appended to a sequence until it is full. Each document is truncated to the maximum document length and to
the space that remains. The next sequence starts with the next document, so truncated tokens are dropped. Every sequence
therefore starts at a document boundary, and the last target of a complete document is the begin token of the next
document.
"""

import math
import shutil
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, replace
from itertools import chain
from typing import Any

import numpy as np

from llama_c4.config.errors import DataError
from llama_c4.config.schema import TextConfig
from llama_c4.data.cache import CACHE_TOKENIZER_FILE, TokenCache, Tokens, read_provenance
from llama_c4.data.preparation.partial_cache import TEXT_CACHE_FOLDER, WorkingFolder, claim_working_folder
from llama_c4.data.preparation.shards import translate_write_errors, write_tokens
from llama_c4.data.sources.source import CacheRequest
from llama_c4.runtime.atomic_io import sync_file
from llama_c4.runtime.file_lookup import exists

_PIECE_TOKENS = 1 << 24


def pack(tokens: Tokens, *, begin: int, longest: int, sequence_tokens: int) -> tuple[Tokens, int]:
    """Pack the documents in a token array into sequences.

    Args:
        tokens: [n]. Tokens before the first begin token are skipped.
        begin: Id of the BOS token that starts every document.
        longest: Maximum tokens per document, including the begin token.
        sequence_tokens: Tokens per sequence, T + 1 for context length T.
    Returns:
        The full sequences, [sequences, T + 1], and the index in `tokens` of the first document after those sequences.
    """
    starts = np.flatnonzero(tokens == begin)
    lengths = np.minimum(np.diff(starts, append=len(tokens)), longest)
    documents = (tokens[start : start + length] for start, length in zip(starts, lengths, strict=True))
    truncated_documents = np.concatenate([tokens[:0], *documents])  # the empty array allows for no documents
    offsets = np.concatenate([[0], np.cumsum(lengths)])  # document starts in `truncated_documents`

    sequences: list[Tokens] = []
    next_document = 0
    while offsets[next_document] + sequence_tokens <= len(truncated_documents):
        sequence_start = offsets[next_document]
        sequence_end = sequence_start + sequence_tokens
        sequences.append(truncated_documents[sequence_start:sequence_end])
        next_document = int(np.searchsorted(offsets, sequence_end))  # skips the rest of a document that was cut

    next_start = int(starts[next_document]) if next_document < len(starts) else len(tokens)
    if not sequences:
        return np.empty((0, sequence_tokens), tokens.dtype), next_start
    return np.stack(sequences), next_start


def pack_stream(pieces: Iterable[Tokens], *, begin: int, longest: int, sequence_tokens: int) -> Iterator[Tokens]:
    """Apply `pack` to a token stream that arrives in pieces. The result does not depend on the piece boundaries."""
    pending: Tokens = np.empty(0, np.uint16)  # concatenation widens it to the type of the pieces
    for piece in pieces:
        pending = np.concatenate([pending, piece])
        sequences, next_start = pack(pending, begin=begin, longest=longest, sequence_tokens=sequence_tokens)
        pending = pending[next_start:]
        yield sequences


def describe_packing(longest_document: int | None, context_length: int) -> dict[str, Any]:
    """Build the manifest entry for sequence packing. A cache without sequence packing has none."""
    if longest_document is None:
        return {}
    return {"rows": {"longest_document": longest_document, "context_length": context_length}}


def describe_packed_preparation(data: TextConfig, request: CacheRequest) -> dict[str, Any]:
    """Return the settings under which a preparation with sequence packing can be resumed."""
    packing = describe_packing(data.longest_document, request.context_length)
    settings = {**asdict(data), "cache_dir": None, "train_tokens": None, "prepare_processes": None}
    del settings["padded_rows"]  # always false, and absent from preparations that older versions started
    return {**packing, "data": settings, "vocab_size": request.vocab_size}


def write_with_sequence_packing(
    data: TextConfig,
    request: CacheRequest,
    folder: WorkingFolder,
    base: TokenCache | None,
    *,
    tokenize: Callable[[CacheRequest, WorkingFolder, TokenCache | None], dict[str, Any]],
) -> dict[str, Any]:
    """Write a text cache with sequence packing in its training split. Validation remains a token stream.

    The corpus is first tokenized into an intermediate cache in the working folder, and an interrupted tokenization
    resumes. Packing takes only seconds or minutes, so it starts over. Call `folder.resume` first.

    Args:
        tokenize: Writes a cache without sequence packing. See `Source.write` for its arguments and the others.
    """
    packing = describe_packing(data.longest_document, request.context_length)
    min_tokens = request.min_tokens["train"]

    def prepare_text_cache(train_tokens: int | None) -> TokenCache:
        path = folder.path / TEXT_CACHE_FOLDER
        text_request = replace(request, min_tokens={**request.min_tokens, "train": train_tokens})
        cache = TokenCache.open(path) if exists(path) else None
        if cache is not None and text_request.is_met(cache):
            return cache
        with claim_working_folder(path) as text_folder:
            try:
                entries = tokenize(text_request, text_folder, cache)
                return text_folder.publish(entries, cache)
            except BaseException:
                text_folder.discard_if_empty()
                raise

    text_cache = prepare_text_cache(min_tokens)
    fingerprint = text_cache.manifest["tokenizer"]["fingerprint"]
    if base is not None and base.manifest["tokenizer"]["fingerprint"] != fingerprint and data.tokenizer == "train":
        raise DataError(
            f"data.cache_dir={base.path} cannot be extended, because data.tokenizer={data.tokenizer} now "
            "produces a different tokenizer. Prepare a new data.cache_dir."
        )

    record = _pack_training_split(text_cache, data, request, folder)
    while not request.is_met_by("train", record):
        assert min_tokens is not None
        growth_factor = min_tokens / max(record["tokens"], min_tokens // 2)  # packing drops tokens, so tokenize more
        text_cache = prepare_text_cache(math.ceil(text_cache.train.num_tokens * growth_factor))
        record = _pack_training_split(text_cache, data, request, folder)

    validation_files = [shard.path.name for shard in text_cache.validation.shards]
    with translate_write_errors(folder.path):
        for name in (CACHE_TOKENIZER_FILE, *validation_files):
            shutil.copyfile(text_cache.path / name, folder.path / name)
            sync_file(folder.path / name)
    counts = {"read": text_cache.train.num_tokens, "kept": record["tokens"]}
    folder.write_provenance({**read_provenance(text_cache.path), "packing": counts})
    splits = text_cache.manifest["splits"] | {"train": record}
    return text_cache.manifest | packing | {"splits": splits}


def _pack_training_split(
    text_cache: TokenCache, data: TextConfig, request: CacheRequest, folder: WorkingFolder
) -> dict[str, Any]:
    """Write all training documents of a cache with sequence packing, and return the manifest record of the split."""
    split = text_cache.train
    eos_id = text_cache.eos_id
    assert eos_id is not None and data.longest_document is not None
    starts = range(0, split.num_tokens, _PIECE_TOKENS)
    pieces = (split.read(start, min(_PIECE_TOKENS, split.num_tokens - start)) for start in starts)
    # Each EOS serves as the next document's begin token, so the first document needs an extra EOS.
    tokens = chain([np.array([eos_id], split.dtype)], pieces)
    record = write_tokens(
        folder.path,
        "train",
        pack_stream(tokens, begin=eos_id, longest=data.longest_document, sequence_tokens=request.context_length + 1),
        shard_tokens=data.shard_tokens,
        min_tokens=None,
        display=request.display,
        dtype=split.dtype,
    )
    text_record = text_cache.manifest["splits"]["train"]
    copied_keys = ("documents", "complete", "files", "skipped", "duplicates")
    return record | {key: text_record[key] for key in copied_keys if key in text_record}
