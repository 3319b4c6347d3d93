"""From the configuration to a corpus and a tokenizer, and to the settings that a manifest records of them."""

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
from llama_c4.data.cache import DTYPE
from llama_c4.data.sources.c4_files import find_c4_files
from llama_c4.data.sources.custom import CustomCorpus
from llama_c4.data.sources.documents import DocumentSource, Reading
from llama_c4.data.sources.hub import HubDataset, download_tokenizer
from llama_c4.data.sources.hub_corpus import HubCorpus
from llama_c4.data.sources.local_corpus import FilesCorpus
from llama_c4.data.sources.sample_corpus import SampleCorpus
from llama_c4.data.tokenization.tokenizer import Tokenizer, read_tokenizer, train_tokenizer
from llama_c4.data.tokenization.training_sample import sample_texts

OPTIONAL_SETTINGS = {"split_by_name": True, "holdout_fraction": None, "raw_tokens": False}
"""Source settings that a manifest omits at these values, which keeps cache identities stable across versions."""


def build_source(data: TextConfig, *, working: Path, legacy: bool = False) -> DocumentSource:
    """The corpus of a configuration.

    Args:
        data: The configuration.
        working: Folder for files that exist only while the corpus is read.
        legacy: See `provenance.is_legacy`.
    Raises:
        DataError: Local files that are not there.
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
    return SampleCorpus(document_bytes=data.document_bytes, holdout_every=data.holdout_every, working=working)


def load_tokenizer(
    data: TextConfig, source: DocumentSource, *, vocab_size: int
) -> tuple[Tokenizer, dict[str, str | None]]:
    """Read, download or train the tokenizer of a configuration.

    Args:
        data: The configuration.
        source: The corpus, whose training text a tokenizer is trained on.
        vocab_size: V of the model; the tokenizer must have exactly as many entries.
    Returns:
        The tokenizer, and where it comes from: `origin` (`train`, `file` or a repository) and `revision` (a commit).
    Raises:
        DataError: It cannot be had, is none that can be used, or has another vocabulary size.
    """
    origin, revision = tokenizer_origin(data)
    if origin == "train":
        tokenizer = _train(source, data, vocab_size=vocab_size)
    elif origin == "file":
        tokenizer = read_tokenizer(Path(data.tokenizer).expanduser(), eos_token=data.eos_token)
    else:
        content, revision = download_tokenizer(origin, revision)
        tokenizer = Tokenizer(content, eos_token=data.eos_token, name=origin)
    tokenizer.check_vocabulary(vocab_size)
    return tokenizer, {"origin": origin, "revision": revision}


def tokenizer_origin(data: TextConfig) -> tuple[str, str | None]:
    """Where a tokenizer comes from: `train`, `file`, or a hub repository, and the revision asked for there."""
    if data.tokenizer == "train":
        return "train", None
    if is_local_tokenizer(data.tokenizer):
        return "file", None
    return data.tokenizer, data.tokenizer_revision


def _train(source: DocumentSource, data: TextConfig, *, vocab_size: int) -> Tokenizer:
    with closing(sample_texts(source.documents("train", Reading(data.max_skipped)))) as texts:
        first = next((text for text in texts if text), None)
        if first is None:
            raise no_document(data, "train")
        return train_tokenizer(itertools.chain([first], texts), vocab_size=vocab_size, eos_token=data.eos_token)


def no_document(data: TextConfig, split: str) -> DataError:
    """What is said about a split without any text."""
    if isinstance(data, FilesConfig) and data.validation_files is None and data.holdout_fraction is None:
        way = "it takes two documents at least"
        way += "" if data.separator is None else f", and data.separator='{data.separator}' did not produce them"
        way += ". Hold out the end of a single text with data.holdout_fraction=0.1, or set data.validation_files."
        way += " Files named test or eval are skipped unless data.split_by_name=false." if data.split_by_name else ""
        if data.separator not in ("\n", r"\n"):
            way += r" For one document per line, use 'data.separator=\n'."
    else:
        way = "it needs some in both splits"
    place = f"data.files={data.files}" if isinstance(data, C4FilesConfig | FilesConfig) else f"data={data.name}"
    return DataError(f"{place}: no document with a text in the {split} split; {way}")


def text_settings(data: TextConfig, source: DocumentSource, *, vocab_size: int) -> dict[str, Any]:
    """What decides the tokens of a text cache, but for the tokenizer and the files; part of the manifest."""
    return {
        "dtype": DTYPE,
        "source": source.settings() | _optional_settings(data),
        "shuffle": {"documents": data.shuffle_documents, "seed": data.shuffle_seed},
        "shard_tokens": data.shard_tokens,
        "vocab_size": vocab_size,
    }


def _optional_settings(data: TextConfig | TokenFilesConfig) -> dict[str, Any]:
    values = {name: getattr(data, name, default) for name, default in OPTIONAL_SETTINGS.items()}
    return {name: value for name, value in values.items() if value != OPTIONAL_SETTINGS[name]}


def row_settings(data: TextConfig | TokenFilesConfig, *, context_length: int | None = None) -> dict[str, Any]:
    """How the training tokens are packed, as the manifest of a cache of rows has it; another one lacks it.

    Args:
        context_length: T of a row; None does not compare it.
    """
    rows: dict[str, Any] = {"longest_document": data.longest_document}
    if context_length is not None:
        rows["context_length"] = None if data.longest_document is None else context_length
    return {"rows": rows}


def token_file_settings(data: TokenFilesConfig, *, vocab_size: int) -> dict[str, Any]:
    """What decides the tokens of a cache of token files, but for the files; part of the manifest."""
    return {
        "dtype": DTYPE,
        "source": {"kind": data.name, "document_begin": data.document_begin, **_optional_settings(data)},
        "shuffle": None,
        "shard_tokens": data.shard_tokens,
        "vocab_size": vocab_size,
    }


def markov_settings(data: MarkovConfig, *, vocab_size: int) -> dict[str, Any]:
    """What decides the tokens of a synthetic cache; part of the manifest."""
    source = {
        "kind": "markov",
        "successors": data.successors,
        "chain_seed": data.chain_seed,
        "train_tokens": data.train_tokens,
        "validation_tokens": data.validation_tokens,
    }
    return {
        "dtype": DTYPE,
        "source": source,
        "shuffle": None,
        "shard_tokens": data.shard_tokens,
        "vocab_size": vocab_size,
    }
