"""Build the corpus and tokenizer of a data config, and the settings that a token cache's manifest records."""

from __future__ import annotations

import itertools
from contextlib import closing
from pathlib import Path
from typing import Any

from llama_c4.config.errors import DataError
from llama_c4.config.schema import (
    C4Config,
    C4FilesConfig,
    CustomDataConfig,
    FilesConfig,
    HubConfig,
    MarkovConfig,
    TextConfig,
    TokenFilesConfig,
)
from llama_c4.config.validation.exclusive_keys import is_local_tokenizer
from llama_c4.data.cache import format_token_dtype
from llama_c4.data.sources.c4_files import find_c4_files
from llama_c4.data.sources.custom import CustomCorpus
from llama_c4.data.sources.documents import DocumentSource, ReadProgress
from llama_c4.data.sources.hub_corpus import HubCorpus
from llama_c4.data.sources.hub_streaming import HubDataset, download_tokenizer
from llama_c4.data.sources.local_corpus import FilesCorpus
from llama_c4.data.sources.sample_corpus import SampleCorpus
from llama_c4.data.tokenization.text_pieces import sample_texts
from llama_c4.data.tokenization.tokenizer import Tokenizer, read_tokenizer, train_tokenizer

OPTIONAL_SETTINGS = {"split_by_name": True, "holdout_fraction": None, "raw_tokens": False}
"""Source settings and their defaults. Manifests omit these defaults, so that older caches keep their manifest hash."""


def build_source(data: TextConfig, *, temporary_dir: Path, legacy: bool = False) -> DocumentSource:
    """Build the document source of a data config.

    Args:
        data: The data config.
        temporary_dir: Folder for files that are needed only while the corpus is read.
        legacy: Select and split files as older llama_c4 versions did; see `provenance.is_legacy`.
    Raises:
        DataError: Local files are missing.
    """
    if isinstance(data, C4Config):
        return HubDataset(data.dataset, data.dataset_config, revision=data.revision)
    if isinstance(data, HubConfig):
        return HubCorpus(data, legacy=legacy)
    if isinstance(data, C4FilesConfig):
        return find_c4_files(data.files, data.validation_files, legacy=legacy)
    if isinstance(data, FilesConfig):
        return FilesCorpus(data, legacy=legacy)
    if isinstance(data, CustomDataConfig):
        return CustomCorpus(data)
    return SampleCorpus(
        document_bytes=data.document_bytes, holdout_every=data.holdout_every, temporary_dir=temporary_dir
    )


def load_tokenizer(
    data: TextConfig, source: DocumentSource, *, vocab_size: int
) -> tuple[Tokenizer, dict[str, str | None]]:
    """Read, download or train the configured tokenizer.

    Args:
        data: The data config.
        source: The corpus. With `data.tokenizer=train`, its training split is used to train the tokenizer.
        vocab_size: The model's vocabulary size; see `Tokenizer.check_vocabulary`.
    Returns:
        The tokenizer, and its `origin` (`train`, `file` or a repository) and `revision` (a commit).
    Raises:
        DataError: The tokenizer is unavailable, unsupported, or too large for the model.
    """
    origin, revision = resolve_tokenizer_origin(data)
    if origin == "train":
        tokenizer = _train_on_corpus(source, data, vocab_size=vocab_size)
    elif origin == "file":
        tokenizer = read_tokenizer(Path(data.tokenizer).expanduser(), eos_token=data.eos_token)
    else:
        content, revision = download_tokenizer(origin, revision)
        tokenizer = Tokenizer(content, eos_token=data.eos_token, name=origin)
    tokenizer.check_vocabulary(vocab_size)
    return tokenizer, {"origin": origin, "revision": revision}


def resolve_tokenizer_origin(data: TextConfig) -> tuple[str, str | None]:
    """Return the tokenizer's origin (`train`, `file` or a Hub repository) and the requested Hub revision."""
    if data.tokenizer == "train":
        return "train", None
    if is_local_tokenizer(data.tokenizer):
        return "file", None
    return data.tokenizer, data.tokenizer_revision


def _train_on_corpus(source: DocumentSource, data: TextConfig, *, vocab_size: int) -> Tokenizer:
    with closing(sample_texts(source.documents("train", ReadProgress(data.max_skipped)))) as texts:
        first = next((text for text in texts if text), None)
        if first is None:
            raise build_empty_split_error(data, "train")
        return train_tokenizer(itertools.chain([first], texts), vocab_size=vocab_size, eos_token=data.eos_token)


def build_empty_split_error(data: TextConfig, split: str) -> DataError:
    """Build the error for a split without any text."""
    if isinstance(data, FilesConfig) and data.validation_files is None and data.holdout_fraction is None:
        hint = "At least two documents are required"
        hint += "" if data.separator is None else f", and data.separator='{data.separator}' did not produce them"
        hint += ". Hold out the end of a single text with data.holdout_fraction=0.1, or set data.validation_files."
        hint += " Files named test or eval are skipped unless data.split_by_name=false." if data.split_by_name else ""
        if data.separator not in ("\n", r"\n"):
            hint += r" For one document per line, use 'data.separator=\n'."
    else:
        hint = "The training and validation splits each need at least one document."
    setting = f"data.files={data.files}" if isinstance(data, C4FilesConfig | FilesConfig) else f"data={data.name}"
    return DataError(f"{setting}: no document with text is left for the {split} split. {hint}")


def build_text_settings(data: TextConfig, source: DocumentSource, *, vocab_size: int) -> dict[str, Any]:
    """Build the manifest settings that determine a text cache's tokens, apart from the tokenizer and the files."""
    return {
        "dtype": format_token_dtype(vocab_size),
        "source": source.settings() | _select_optional_settings(data),
        "shuffle": {"documents": data.shuffle_documents, "seed": data.shuffle_seed},
        "shard_tokens": data.shard_tokens,
        "vocab_size": vocab_size,
    }


def _select_optional_settings(data: TextConfig | TokenFilesConfig) -> dict[str, Any]:
    values = {name: getattr(data, name, default) for name, default in OPTIONAL_SETTINGS.items()}
    return {name: value for name, value in values.items() if value != OPTIONAL_SETTINGS[name]}


def build_row_settings(data: TextConfig | TokenFilesConfig, *, context_length: int | None = None) -> dict[str, Any]:
    """Build the manifest's sequence packing settings. A cache without sequence packing omits them.

    Args:
        data: The data config.
        context_length: T, for rows of T + 1 tokens. If None, it is omitted and therefore not compared with the cache.
    """
    rows: dict[str, Any] = {"longest_document": data.longest_document}
    if context_length is not None:
        rows["context_length"] = None if data.longest_document is None else context_length
    return {"rows": rows}


def build_token_file_settings(data: TokenFilesConfig, *, vocab_size: int) -> dict[str, Any]:
    """Build the manifest settings that determine a token-file cache's tokens, apart from the files."""
    return {
        "dtype": format_token_dtype(vocab_size),
        "source": {"kind": data.name, "document_begin": data.document_begin, **_select_optional_settings(data)},
        "shuffle": None,
        "shard_tokens": data.shard_tokens,
        "vocab_size": vocab_size,
    }


def build_markov_settings(data: MarkovConfig, *, vocab_size: int) -> dict[str, Any]:
    """Build the manifest settings that determine a synthetic cache's tokens."""
    source = {
        "kind": "markov",
        "successors": data.successors,
        "chain_seed": data.chain_seed,
        "train_tokens": data.train_tokens,
        "validation_tokens": data.validation_tokens,
    }
    return {
        "dtype": format_token_dtype(vocab_size),
        "source": source,
        "shuffle": None,
        "shard_tokens": data.shard_tokens,
        "vocab_size": vocab_size,
    }
