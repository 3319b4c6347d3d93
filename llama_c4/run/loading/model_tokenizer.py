"""Find the tokenizer of a trained model, and store it in a run folder or an export."""

import hashlib
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.config.formatting import format_value
from llama_c4.config.schema import RunConfig, TextConfig, TokenFilesConfig
from llama_c4.config.validation.exclusive_keys import is_local_tokenizer, is_on_hub
from llama_c4.data.cache import CACHE_TOKENIZER_FILE, TokenCache
from llama_c4.data.cache_match import check_same_ids
from llama_c4.data.preparation.cache_tokenizer import compare_tokenizer
from llama_c4.data.sources.hub_streaming import download_tokenizer
from llama_c4.data.tokenization.tokenizer import (
    UNUSED_PREFIX,
    Tokenizer,
    compute_file_fingerprint,
    load_cached_tokenizer,
    read_tokenizer,
)
from llama_c4.data.tokenization.tokenizer_json import as_utf8, parse, read_vocabulary
from llama_c4.log import get_logger
from llama_c4.run.build import open_trained_cache
from llama_c4.runtime.atomic_io import atomic_write_files, explain_write_errors, format_strict_json
from llama_c4.storage.checkpoint.paths import TOKENIZER_FILE, TOKENIZER_INFO_FILE
from llama_c4.storage.checkpoint.run_folder import ENVIRONMENT_FILE
from llama_c4.storage.checkpoint.weights import Weights
from llama_c4.storage.metrics.records import read_json

logger = get_logger(__name__)

GPT2 = "openai-community/gpt2"
GPT2_REVISION = "607a30d783dfa663caf39e06633721c8d4cfcd7e"
GPT2_END_OF_TEXT = 50256
EOS_TOKENS = ("<|endoftext|>", "</s>")


def find_tokenizer(config: RunConfig, weights: Weights) -> Tokenizer:
    """Load the tokenizer that was stored with the weights, or else the one in the token cache.

    Pre-tokenized data (token files) comes without a tokenizer. In that case, use the tokenizer.json in the run folder.
    If there is none and documents begin with GPT-2's end-of-text token, download GPT-2's tokenizer.

    Without the training cache, a file with the fingerprint that the run has recorded is used: the one in
    `data.cache_dir`, or a local `data.tokenizer`. Another program's run gets the Hub tokenizer that it names.

    Raises:
        DataError: The model was not trained on text, or its tokenizer is missing or corrupt.
        CheckpointError: The token cache is not the one that the model was trained on.
    """
    if (tokenizer := weights.read_own_tokenizer(config.model.vocab_size)) is not None:
        return tokenizer

    data = config.data
    identity = weights.cache_identity
    folder = weights.tokenizer_folder
    if (folder / TOKENIZER_INFO_FILE).is_file():
        return _read_exported(folder)
    if isinstance(data, TokenFilesConfig):
        return _load_for_token_files(data, folder / TOKENIZER_FILE, vocab_size=config.model.vocab_size)
    if not isinstance(data, TextConfig):
        raise DataError(
            f"{weights.path} was trained on data={data.name}, which has no text or tokenizer. "
            "Use a model that was trained on text."
        )
    if identity is None and (folder / TOKENIZER_FILE).is_file():
        return read_tokenizer(folder, eos_token=data.eos_token)

    try:
        cache = open_trained_cache(config, identity, checkpoint=weights.path)
    except CheckpointError, DataError:
        if not weights.has_recipe and is_on_hub(data.tokenizer):
            return _load_from_hub(data, vocab_size=config.model.vocab_size, model=weights.path)
        if (tokenizer_copy := _find_identical_tokenizer(data, read_tokenizer_record(weights))) is None:
            raise
        return tokenizer_copy
    return load_cached_tokenizer(cache.path, cache.manifest["tokenizer"])


def open_cache_for_named_tokenizer(config: RunConfig, model: Path) -> TokenCache:
    """Open `data.cache_dir` for another program's model, whose run only names its tokenizer on the Hub.

    If the tokenizers cannot be compared, a cache with the model's vocabulary size is accepted with a warning.

    Raises:
        DataError: The cache is missing or corrupt, or its token ids differ from the model's.
    """
    data = cast("TextConfig", config.data)
    vocab_size = config.model.vocab_size
    cache = TokenCache.open(Path(data.cache_dir))
    if not compare_tokenizer(cache.manifest, data, fetch=False):
        return cache

    reason = "the cache has no tokenizer"
    if cache.manifest["tokenizer"] is not None:
        try:
            tokenizer = _load_from_hub(data, vocab_size=vocab_size, model=model)
        except DataError as error:
            reason = f"that tokenizer cannot be used: {error}"
        else:
            check_same_ids(cache, tokenizer, vocab_size=vocab_size, model=data.tokenizer)
            return cache

    setting = f"data.cache_dir={cache.path}"
    if cache.vocab_size != vocab_size:
        raise DataError(
            f"{setting}: the cache has a vocabulary of {cache.vocab_size}, but {model} has {vocab_size}. Use a cache "
            f"with its tokenizer, {data.tokenizer}."
        )
    logger.warning(f"{setting}: assuming that its ids are those of the model's {data.tokenizer}, because {reason}")
    return cache


def _load_from_hub(data: TextConfig, *, vocab_size: int, model: Path) -> Tokenizer:
    content, _ = download_tokenizer(data.tokenizer, data.tokenizer_revision)
    tokenizer = Tokenizer(content, eos_token=data.eos_token, name=data.tokenizer)
    if tokenizer.vocab_size > vocab_size:
        raise DataError(
            f"{model} has a vocabulary of {vocab_size}, but its tokenizer {data.tokenizer} has {tokenizer.vocab_size} "
            "entries. Evaluate it on token files with its own ids."
        )
    return tokenizer


def read_tokenizer_record(weights: Weights) -> dict[str, Any]:
    """Read the result of `describe_tokenizer` from the run's environment.json; empty if the run has no such record."""
    if weights.cache_identity is None or (folder := weights.run_folder) is None:
        return {}
    environment = read_json(folder / ENVIRONMENT_FILE, [])
    record = environment.get("tokenizer")
    if not isinstance(record, dict) or environment.get("cache_identity") != weights.cache_identity:
        return {}
    types = {"fingerprint": str, "eos_token": str, "eos_id": int, "whole": bool}
    is_valid = all(type(record.get(key)) is expected_type for key, expected_type in types.items())
    return record if is_valid else {}


def describe_tokenizer(cache: TokenCache) -> dict[str, Any] | None:
    """Describe a cache's tokenizer for environment.json. Return None if it has none."""
    if (record := cache.manifest["tokenizer"]) is None:
        return None
    return {
        "fingerprint": record["fingerprint"],
        "eos_token": record["eos_token"],
        "eos_id": cache.eos_id,
        "whole": bool(record.get("whole")),
    }


def _find_identical_tokenizer(data: TextConfig, record: dict[str, Any]) -> Tokenizer | None:
    if not record:
        return None
    paths = [data.cache_dir]
    if is_local_tokenizer(data.tokenizer):
        paths.append(data.tokenizer)
    for path in paths:
        with suppress(OSError, RuntimeError, DataError):  # the missing cache is the error to report
            if compute_file_fingerprint(path, expected=record["fingerprint"]) == record["fingerprint"]:
                return read_tokenizer(Path(path).expanduser(), eos_token=record["eos_token"], whole=record["whole"])
    return None


def serialize_tokenizer(tokenizer: Tokenizer) -> dict[str, bytes]:
    """Serialize a tokenizer so that `find_tokenizer` restores exactly its encoding: file name → content."""
    whole = tokenizer.is_whole is not False  # how added tokens are matched; see `Tokenizer.is_whole`
    return _format_files(tokenizer.data, eos_token=tokenizer.eos_token, whole=whole)


def _format_files(content: bytes, *, eos_token: str, whole: bool) -> dict[str, bytes]:
    info = {"fingerprint": hashlib.sha256(content).hexdigest(), "eos_token": eos_token, "whole": whole}
    return {TOKENIZER_FILE: content, TOKENIZER_INFO_FILE: format_strict_json(info).encode()}


def copy_tokenizer(cache: TokenCache, run_dir: Path) -> None:
    """Copy a cache's tokenizer, if any, to a run folder that does not have it yet.

    The copy is not a hard link, because overwriting one file would then change the cache and all of its runs.

    Raises:
        TrainingError: The files cannot be written.
    """
    file = cache.path / CACHE_TOKENIZER_FILE
    record = describe_tokenizer(cache)
    # Training does not need the file. If it is missing or corrupt, `find_tokenizer` reports that.
    if record is None or compute_file_fingerprint(file, expected=record["fingerprint"]) != record["fingerprint"]:
        return
    files = _format_files(as_utf8(file.read_bytes()), eos_token=record["eos_token"], whole=record["whole"])
    contents = {run_dir / name: content for name, content in files.items()}
    if not all(path.is_file() and path.read_bytes() == content for path, content in contents.items()):
        with explain_write_errors(run_dir / TOKENIZER_FILE):
            atomic_write_files(contents)


def _read_exported(folder: Path) -> Tokenizer:
    path = (folder / TOKENIZER_INFO_FILE).resolve()
    info = read_json(path, [])
    if {"fingerprint", "eos_token", "whole"} <= info.keys() and (folder / TOKENIZER_FILE).is_file():
        tokenizer = read_tokenizer(folder, eos_token=str(info["eos_token"]), whole=bool(info["whole"]))
        if tokenizer.fingerprint == info["fingerprint"]:
            return tokenizer
    raise DataError(
        f"{path}: the {TOKENIZER_FILE} next to this file is missing or does not match it. "
        "Copy or download both files again."
    )


def _load_for_token_files(data: TokenFilesConfig, file: Path, *, vocab_size: int) -> Tokenizer:
    """Load the tokenizer of pretokenized data from `file`, or else GPT-2's if the data has its document separator."""
    if file.is_file():
        name = str(file)
        content = file.read_bytes()
    elif data.document_begin == GPT2_END_OF_TEXT:
        name = GPT2
        try:
            content = download_tokenizer(GPT2, GPT2_REVISION)[0]
        except DataError as error:
            reason = type(error.__cause__ or error).__name__
            raise DataError(f"{GPT2}: cannot download its {TOKENIZER_FILE} ({reason}); copy it to {file}") from error
    else:
        raise DataError(
            f"data.document_begin={format_value(data.document_begin)}: the tokenizer of these token files is unknown "
            f"(GPT-2's is assumed only for data.document_begin={GPT2_END_OF_TEXT}). "
            f"Copy the {TOKENIZER_FILE} that produced them to {file}"
        )

    settings = parse(as_utf8(content), name)
    tokens = {index: token for token, index in read_vocabulary(settings, name).items()}
    separator = data.document_begin
    if separator is None:
        separator = _guess_separator(settings, tokens)
    if separator is None:
        raise DataError(f"{name}: generation needs an end-of-text token; add the special token {EOS_TOKENS[0]}")

    hint = f"Copy the {TOKENIZER_FILE} that produced the token files to {file}"
    if len(tokens) > vocab_size:
        raise DataError(
            f"{name}: the vocabulary has {len(tokens)} entries, more than model.vocab_size={vocab_size}. {hint}"
        )
    if separator not in tokens:
        raise DataError(f"{name}: the token id data.document_begin={separator} is not in the vocabulary. {hint}")
    return Tokenizer(content, eos_token=tokens[separator], name=name)


def _guess_separator(settings: dict[str, Any], tokens: dict[int, str]) -> int | None:
    """Return the id of a tokenizer's only special token, or else of the first with a usual end-of-text name."""
    special_ids: list[int] = [token["id"] for token in settings.get("added_tokens") or () if token.get("special")]
    special_ids = [index for index in special_ids if not tokens[index].startswith(UNUSED_PREFIX)]
    if len(special_ids) == 1:
        return special_ids[0]
    eos_ids = [index for index in special_ids if tokens[index] in EOS_TOKENS]
    return eos_ids[0] if eos_ids else None
