"""Read the vocabulary and the EOS token of a tokenizer, from a local folder or the Hugging Face Hub."""

import filecmp
import json
import os
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from llama_c4.config.dotted_keys import get_dotted
from llama_c4.config.errors import ConfigError, DataError, raise_if_disk_failure
from llama_c4.config.pretrained.hub import HubError, download_file
from llama_c4.config.yaml_io import read_tree

TOKENIZER_JSON = "tokenizer.json"
# File → key of the EOS token or its id, in order of precedence.
_EOS_KEYS = {
    "tokenizer_config.json": "eos_token",
    "config.json": "eos_token_id",
    "special_tokens_map.json": "eos_token",
    "generation_config.json": "eos_token_id",
}
_LOCAL_EOS_KEYS = {"manifest.json": "tokenizer.eos_token", "tokenizer_info.json": "eos_token"}  # caches and exports


def download_tokenizer_file(repository: str, revision: str | None) -> Path:
    """Download a repository's tokenizer.json, or find it in the Hub cache. Its folder is named for the commit.

    Raises:
        DataError: The Hub has no such file (404), denies access (401, 403) or cannot be reached.
    """
    if (file := _download(repository, TOKENIZER_JSON, revision)) is not None:
        return file
    at_revision = "" if revision is None else f" at data.tokenizer_revision={revision}"
    raise DataError(
        f"data.tokenizer={repository}: the Hugging Face Hub has no such repository with a {TOKENIZER_JSON}"
        f"{at_revision} (HTTP 404). Check the spelling, or give the path of a local file or folder."
    )


def _download(repository: str, filename: str, revision: str | None) -> Path | None:
    try:
        return download_file(repository, filename, revision)
    except HubError as error:
        raise DataError(f"data.tokenizer={repository}: {error}") from error


def find_run_tokenizer(path: Path) -> Path | None:
    """Find the tokenizer of a run, given its folder or a checkpoint. Return None for other paths.

    The file in the token cache is preferred to the run's copy, because the path is part of a new run's identity.

    Raises:
        DataError: The run has no copy, and its cache has no tokenizer or is not on this machine.
    """
    run_dir = path.parent.parent if path.parent.name == "checkpoints" else path
    has_config = os.access(run_dir / "config.yaml", os.F_OK)
    if not has_config:
        return None
    has_copy = all(os.access(run_dir / name, os.F_OK) for name in ("status.json", "tokenizer_info.json"))
    copy = run_dir / TOKENIZER_JSON if has_copy else None
    if copy is None and (path / TOKENIZER_JSON).is_file():
        return None

    with suppress(ConfigError, OSError):
        cache_dir = str(get_dotted(read_tree(run_dir / "config.yaml"), "data.cache_dir"))
        # The cache's path may be relative to the directory in which the run was launched.
        for launch_dir in (Path(), *run_dir.absolute().parents):
            file = launch_dir / cache_dir / TOKENIZER_JSON
            is_usable = "${" not in str(file) and file.is_file()  # stored text must never reach a resolver
            if is_usable and (copy is None or filecmp.cmp(file, copy, shallow=False)):
                return file
    if copy is not None:
        return copy
    raise DataError(
        f"data.tokenizer={path}: the token cache of this run is missing or has no {TOKENIZER_JSON}. Set data.tokenizer "
        "to the folder of that cache, or to the tokenizer's file."
    )


def read_tokens(file: Path) -> dict[int, str]:
    """Read id → token from a tokenizer.json. A missing or invalid file, which `prepare` reports, gives no tokens."""
    try:
        return _read_tokens(file.absolute(), file.stat().st_mtime_ns)
    except (OSError, ValueError, RecursionError, LookupError, TypeError, AttributeError) as error:
        raise_if_disk_failure(error, file)
        return {}


@lru_cache(maxsize=2)  # a sweep composes many configs
def _read_tokens(file: Path, _mtime_ns: int) -> dict[int, str]:
    settings = json.loads(file.read_bytes())
    vocab = settings["model"]["vocab"]  # Unigram lists [piece, score]
    ids = vocab if isinstance(vocab, dict) else {entry[0]: index for index, entry in enumerate(vocab)}
    ids = ids | {token["content"]: token["id"] for token in settings.get("added_tokens") or ()}
    return {index: token for token, index in ids.items()}


@lru_cache(maxsize=8)
def _download_once(repository: str, filename: str, commit: str) -> Path | None:
    return _download(repository, filename, commit)


def read_eos_token(
    file: Path, repository: str | None, *, download: Callable[[str], Path | None] | None = None
) -> str | None:
    """Read the EOS token from the configuration files next to a tokenizer.json. Return None if they name none.

    Args:
        file: The tokenizer.json.
        repository: The Hub repository from which `file` was downloaded; None for a local file.
        download: Replaces the default download of a file of that repository, given its name.
    Raises:
        DataError: A configuration file cannot be downloaded or read.
    """
    if file.name != TOKENIZER_JSON:  # the files next to it describe another tokenizer
        return None
    tokens = read_tokens(file)
    download = download or (lambda name: _download_once(str(repository), name, file.parent.name))
    keys_by_file = _EOS_KEYS if repository else _LOCAL_EOS_KEYS | _EOS_KEYS

    unknown_token = None
    for name, key in keys_by_file.items():
        path = download(name) if repository else file.with_name(name)
        if path is None:
            continue
        try:
            content = json.loads(path.read_bytes())
        except FileNotFoundError:
            continue
        except (OSError, ValueError, RecursionError) as error:
            raise DataError(f"{path} cannot be read as JSON ({error}). Repair it, or set data.eos_token.") from error

        # The value is a token, its id, a mapping with the token as `content`, or a list of these.
        value: Any = get_dotted(content, key)
        if isinstance(value, list) and value:
            value = value[0]
        if isinstance(value, dict):
            value = value.get("content")
        token = tokens.get(value) if type(value) is int else value
        if isinstance(token, str):
            if token in tokens.values():
                return token
            unknown_token = unknown_token or token
    return unknown_token  # `Tokenizer` reports it
