"""Derive data settings from a prepared token cache, so that `data.cache_dir` is enough to train on it.

The manifest (see `data/cache.py`) records the corpus, tokenizer, shuffle, vocabulary size and shard size. The paths of
the source texts and the tokenizer do not affect the tokens, so they are stored separately in `places.json`.
"""

import copy
import json
import os
from collections.abc import Collection, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from llama_c4.config.dotted_keys import get_dotted
from llama_c4.config.errors import raise_if_disk_failure
from llama_c4.config.fields import find_leaf
from llama_c4.config.validation.exclusive_keys import is_local_tokenizer

MANIFEST_FILE = "manifest.json"
SOURCE_PATHS_FILE = "places.json"
SOURCE_PATH_KEYS = ("data.files", "data.validation_files", "data.tokenizer")
"""Settings that hold paths on the machine that prepared the cache."""
SHARD_TOKENS = "data.shard_tokens"
"""The shard size is a property of the cache's files, so the cached value takes precedence even over an override."""


def read_cache_defaults(tree: dict[str, Any], explicit: Collection[str]) -> dict[str, Any]:
    """Read the settings that the cache in `data.cache_dir` determines.

    A missing or corrupt cache provides no settings. That error is reported later, when the cache is opened.

    Args:
        tree: The nested settings.
        explicit: Keys set by an override or by the config file that sets `data.cache_dir`. These keep the user's value,
            which is checked against the cache later.

    Returns:
        Dotted key → value. If `data.cache_dir` is in `explicit`, this includes every setting that the cache records,
        such as `data.name`. Otherwise it includes only the shard size.
    """
    settings = read_cache_settings(get_dotted(tree, "data.cache_dir"))
    if "data.cache_dir" not in explicit:
        settings = {key: value for key, value in settings.items() if key == SHARD_TOKENS}
    user_keys = {key for key in SOURCE_PATH_KEYS if _is_local_path(key, get_dotted(tree, key))}
    user_keys |= set(explicit) - {SHARD_TOKENS}
    if "data.tokenizer" in user_keys:  # the cached revision applies only to the cached tokenizer
        user_keys.add("data.tokenizer_revision")
    if any(key.startswith("data.init_args.") for key in user_keys):
        user_keys.add("data.init_args")
    if "data.class_path" in settings:
        settings = settings | {"data._target_": settings["data.class_path"]}
    return {key: copy.deepcopy(value) for key, value in settings.items() if key not in user_keys}


def read_cache_settings(cache_dir: Any) -> dict[str, Any]:
    """Read dotted key → value for all settings that a cache records; empty if there is no valid cache.

    Do not modify the result.
    """
    try:
        folder = Path(os.path.expanduser(cache_dir))  # noqa: PTH111 - Path raises for an unknown user
        return _read_settings(folder, (folder / MANIFEST_FILE).stat().st_mtime_ns)
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        raise_if_disk_failure(error, cache_dir)
        return {}


def _is_local_path(key: str, value: Any) -> bool:
    """Check whether a setting points to local texts or to a local tokenizer, whose fingerprint is checked later."""
    return is_local_tokenizer(str(value)) if key == "data.tokenizer" else value is not None


@lru_cache(maxsize=8)
def _read_settings(folder: Path, _mtime_ns: int) -> dict[str, Any]:
    manifest = json.loads((folder / MANIFEST_FILE).read_bytes())
    source = dict(manifest["source"])
    shuffle = manifest["shuffle"]
    tokenizer = manifest["tokenizer"]

    corpus_name = source.pop("kind")
    data = {"name": corpus_name, "shard_tokens": manifest["shard_tokens"], **source}
    if isinstance(data.get("init_args"), str):
        data["init_args"] = json.loads(data["init_args"])
    if shuffle is not None:
        data |= {"shuffle_documents": shuffle["documents"], "shuffle_seed": shuffle["seed"]}
    if tokenizer is not None:
        origin = str(folder / "tokenizer.json") if tokenizer["origin"] == "file" else tokenizer["origin"]
        data |= {"tokenizer": origin, "tokenizer_revision": tokenizer["revision"], "eos_token": tokenizer["eos_token"]}
    has_tokenizer_file = tokenizer is not None and tokenizer["origin"] == "file"
    data |= _read_source_paths(folder, manifest, has_tokenizer_file=has_tokenizer_file)
    packing = manifest.get("rows", {})  # present only with sequence packing
    data["longest_document"] = packing.get("longest_document")
    data["padded_rows"] = "padded_rows" in manifest

    settings = {}
    for name, value in data.items():
        if find_leaf(f"data.{name}", corpus_name) is not None:
            settings[f"data.{name}"] = value
    rows = packing or manifest.get("padded_rows")
    if rows:
        settings["model.context_length"] = rows["context_length"]
    settings["model.vocab_size"] = manifest["vocab_size"]
    return settings


def _read_source_paths(folder: Path, manifest: Mapping[str, Any], *, has_tokenizer_file: bool) -> dict[str, Any]:
    """Read the source paths as originally given. Without `places.json`, use the name of the first training file."""
    try:
        paths = json.loads((folder / SOURCE_PATHS_FILE).read_bytes())
    except (OSError, ValueError) as error:
        raise_if_disk_failure(error, folder / SOURCE_PATHS_FILE)
        files = get_dotted(manifest, "splits.train.files")
        return {"files": files[0]["name"]} if files else {}
    return {key: value for key, value in paths.items() if key != "tokenizer" or has_tokenizer_file}
