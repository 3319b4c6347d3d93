"""What a prepared token cache says about itself, as settings: `data.cache_dir` alone is enough to train on it.

The manifest (see `data/cache.py`) names corpus, tokenizer, shuffle, vocabulary and shard size. `places.json` beside it
holds what a manifest leaves out, since it does not decide the tokens: where the texts and the tokenizer lay.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from llama_c4.config.dotted_keys import at
from llama_c4.config.fields import leaf_of
from llama_c4.config.validation.exclusive_keys import is_local_tokenizer

MANIFEST = "manifest.json"
PLACES = "places.json"
PLACE_KEYS = ("data.files", "data.validation_files", "data.tokenizer")
"""Settings that are paths of the machine on which a cache was prepared."""
CUT = "data.shard_tokens"
"""Says how the files of a cache were cut, so that of the cache counts whatever is typed."""


def described(tree: dict[str, Any], typed: Collection[str]) -> dict[str, Any]:
    """Dotted key → value of what the cache in the `data.cache_dir` of a configuration decides.

    Args:
        tree: The nested settings. No cache need be there, nor a sound one; that is told later.
        typed: Keys of the user, in words or beside the folder in a file, who is right or refused: they are left out.
    Returns:
        All settings where `data.cache_dir` is typed, else the shard size alone. The variant is `data.name`.
    """
    try:
        folder = Path(at(tree, "data.cache_dir"))
        stamp = (folder / MANIFEST).stat().st_mtime_ns
        settings = _settings(folder, stamp)
    except (OSError, ValueError, TypeError, KeyError, AttributeError):
        return {}
    if "data.cache_dir" not in typed:
        settings = {key: value for key, value in settings.items() if key == CUT}
    kept = {key for key in PLACE_KEYS if _is_place(key, at(tree, key))} | set(typed) - {CUT}
    if "data.tokenizer" in kept:  # a revision belongs to its tokenizer
        kept.add("data.tokenizer_revision")
    return {key: value for key, value in settings.items() if key not in kept}


def _is_place(key: str, value: Any) -> bool:
    """Whether a file of the user's own says where texts or tokenizer lie; the fingerprint decides about the latter."""
    return is_local_tokenizer(str(value)) if key == "data.tokenizer" else value is not None


@lru_cache(maxsize=8)
def _settings(folder: Path, _stamp: int) -> dict[str, Any]:
    manifest = json.loads((folder / MANIFEST).read_bytes())
    source, shuffle, tokenizer = dict(manifest["source"]), manifest["shuffle"], manifest["tokenizer"]
    kind = source.pop("kind")
    data = {"name": kind, "shard_tokens": manifest["shard_tokens"], **source}
    if isinstance(data.get("init_args"), str):
        data["init_args"] = json.loads(data["init_args"])
    if shuffle is not None:
        data |= {"shuffle_documents": shuffle["documents"], "shuffle_seed": shuffle["seed"]}
    if tokenizer is not None:
        data |= _tokenizer(folder, tokenizer)
    data |= _places(folder, manifest, is_in_files=tokenizer is not None and tokenizer["origin"] == "file")
    rows = manifest.get("rows", {})
    data["longest_document"] = rows.get("longest_document")
    known = {f"data.{key}": value for key, value in data.items() if leaf_of(f"data.{key}", kind) is not None}
    length = {"model.context_length": rows["context_length"]} if rows else {}
    return {**known, **length, "model.vocab_size": manifest["vocab_size"]}


def _tokenizer(folder: Path, record: Mapping[str, Any]) -> dict[str, Any]:
    own = str(folder / "tokenizer.json")
    origin = own if record["origin"] == "file" else record["origin"]
    return {"tokenizer": origin, "tokenizer_revision": record["revision"], "eos_token": record["eos_token"]}


def _places(folder: Path, manifest: Mapping[str, Any], *, is_in_files: bool) -> dict[str, Any]:
    """As they were typed; of a cache without the file, the name of its first text."""
    try:
        places = json.loads((folder / PLACES).read_bytes())
    except (OSError, ValueError):
        files = at(manifest, "splits.train.files")
        return {"files": files[0]["name"]} if files else {}
    return {key: value for key, value in places.items() if key != "tokenizer" or is_in_files}
