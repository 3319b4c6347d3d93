"""Explain how to rebuild the token cache of a stopped run.

A cache's identity depends on each size that it has had, so a cache prepared for the run's budget may be another one.
"""

import shlex
from pathlib import Path

from llama_c4.config.composition.cache_defaults import SOURCE_PATH_KEYS
from llama_c4.config.conf_files import CONFIG_PATH
from llama_c4.config.errors import DataError, LostCacheError, MissingCacheError
from llama_c4.config.overrides.from_config import format_override
from llama_c4.config.schema import DataConfig
from llama_c4.data.cache import (
    IN_ORDER_LAYOUT,
    MANIFEST_FILE,
    CacheSize,
    TokenCache,
    get_partial_path,
    is_extendable,
    read_cache_sizes,
)
from llama_c4.data.sources.source import build_source
from llama_c4.runtime.file_lookup import exists
from llama_c4.storage.checkpoint.paths import CONFIG_FILE, ENVIRONMENT_FILE
from llama_c4.storage.metrics.records import read_json, read_settings


def check_resumed_cache(data: DataConfig, folder: Path, cache: TokenCache | None) -> None:
    """Raise LostCacheError unless `data.cache_dir` holds the cache of the run in `folder`, or an extension of it.

    Args:
        cache: The cache in `data.cache_dir`, if it is open already.
    """
    if not build_source(data).is_extendable:  # the recipe determines such a cache
        return
    environment = read_json(folder / ENVIRONMENT_FILE, [])
    sizes = environment.get("cache_sizes", [])
    path = Path(data.cache_dir)
    first_step = f"move {path} away, and "
    try:
        cache = cache or TokenCache.open(path)
    except MissingCacheError:
        cwd_note = "" if path.is_absolute() else f" (in {Path.cwd()})"
        problem = f"data.cache_dir={path}: no token cache found{cwd_note}."
        if exists(get_partial_path(path)):
            problem = f"data.cache_dir={path}: preparation is incomplete."
        first_step = ""
    except DataError as error:
        has_manifest = exists(path / MANIFEST_FILE)
        problem = str(error) if has_manifest else f"data.cache_dir={path}: not a token cache (no {MANIFEST_FILE})."
    else:
        identities = {cache.identity, *cache.ancestors}
        if environment.get("cache_identity") in identities:
            return
        from llama_c4.storage.checkpoint.resume import read_latest_header  # imports torch

        _, header, _ = read_latest_header(folder)
        if header.cache_identity in identities:  # the latest attempt saved no checkpoint
            return
        problem = f"data.cache_dir={path}: the token cache is {cache.identity[:12]}, not {header.cache_identity[:12]}."
        current_sizes = read_cache_sizes(cache)
        has_same_layout = cache.layout == environment.get("cache_layout", IN_ORDER_LAYOUT)
        if has_same_layout and current_sizes and current_sizes == sizes[: len(current_sizes)] and is_extendable(cache):
            sizes = sizes[len(current_sizes) :]  # if none is left, the sizes do not explain the difference
            if sizes:
                first_step = ""

    advice = "repeat the original `llama-c4 prepare` commands in their order, with the same corpus and tokenizer."
    if sizes:
        commands = [_format_command(data, folder, size) for size in sizes]
        heading = "run:"
        if data.fixed_tokens is not None and len(sizes) > 1:  # `prepare` checks a fixed set against each size
            heading = "run all of these commands, even if one reports too few tokens:"
        advice = "\n  ".join([heading, *commands])
    directory_note = ""
    if not path.is_absolute():
        directory_note = " Relative paths need the working directory of the run's original command."
    raise LostCacheError(
        f"{problem}\n{folder} resumes only with the cache that it was trained on. If that still exists, set "
        f"data.cache_dir to it.{directory_note} To rebuild the cache, {first_step}{advice}"
    )


def _format_command(data: DataConfig, folder: Path, size: CacheSize) -> str:
    """Format the command that prepares one size from the run's saved config, with the paths that have changed since."""
    saved = read_settings(folder / CONFIG_FILE, [])
    overrides = [format_override(f"data.{name}", tokens) for name, tokens in size.items()]
    for key in (*SOURCE_PATH_KEYS, "data.cache_dir"):
        path = getattr(data, key.removeprefix("data."), None)
        if path not in (None, saved.get(key)):
            overrides.append(format_override(key, path))
    return shlex.join(["llama-c4", "prepare", CONFIG_PATH, str(folder), *overrides])
