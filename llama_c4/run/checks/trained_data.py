"""Refuse the outcome of a run that was trained on other data than a command names. Does not import torch.

The paths of a corpus and of its token cache are not part of a recipe, so other data leads to the same run folder.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from llama_c4.config.composition.cache_defaults import read_cache_settings
from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.config.formatting import format_value
from llama_c4.config.schema import DataConfig, RunConfig
from llama_c4.data.cache import TokenCache, hash_training_prefix, identify_validation, read_cache_sizes
from llama_c4.data.cache_match import compare_cache, find_source_changes
from llama_c4.storage.checkpoint.paths import ENVIRONMENT_FILE, RESULT_FILE
from llama_c4.storage.metrics.records import read_json

_PATH_SETTINGS = ("files", "validation_files")
_RETRAIN_HINT = (
    "To train on the requested data, choose another run.output_dir (a campaign or study needs another --folder "
    "instead), or add run.on_finished=restart."
)


def check_trained_data(config: RunConfig, saved: RunConfig, folder: Path) -> None:
    """Raise CheckpointError if the ended run in `folder` has read other data. Its cache and corpus may be gone.

    The message names the parent folder, so that the runs of a sweep share one error.
    """
    data = config.data
    try:
        cache = TokenCache.open(data.cache_dir)
    except DataError:  # only the paths are left to compare
        cache = None

    record = read_json(folder / ENVIRONMENT_FILE, []) or read_json(folder / RESULT_FILE, [])
    if cache is not None and not _is_trained_cache(cache, record):
        raise CheckpointError(
            f"data.cache_dir={data.cache_dir}: a finished run in {folder.parent} was trained on another token cache, "
            f"which was in {saved.data.cache_dir}. {_RETRAIN_HINT} To keep its result, name its cache, or an unused "
            "data.cache_dir if that is gone. To add runs on the same tokens, remove the new cache and rebuild the "
            "old one with `llama-c4 prepare --config-path RUN`, where RUN is a finished run's folder."
        )

    paths = _select_paths(data)
    saved_paths = _select_paths(saved.data)
    if paths == saved_paths or (cache is not None and _has_same_corpus(cache, config)):
        return
    key = next(key for key in paths if paths[key] != saved_paths[key])
    raise CheckpointError(
        f"{key}={format_value(paths[key])}: a finished run in {folder.parent} was trained with "
        f"{key}={format_value(saved_paths[key])}. {_RETRAIN_HINT} To keep its result, restore that setting."
    )


def _is_trained_cache(cache: TokenCache, record: Mapping[str, Any]) -> bool:
    """Check for the recorded cache, an extension of it, or one that was prepared again in another size."""
    if record.get("cache_identity") in (None, cache.identity, *cache.ancestors):
        return True
    if record.get("cache_sizes") == read_cache_sizes(cache):  # the same corpus would have given the same identity
        return False
    has_same_validation = record.get("validation_identity") == identify_validation(cache)
    return has_same_validation and record.get("training_prefix") == hash_training_prefix(cache)


def _select_paths(data: DataConfig) -> dict[str, str | None]:
    return {f"data.{name}": getattr(data, name, None) for name in _PATH_SETTINGS}


def _has_same_corpus(cache: TokenCache, config: RunConfig) -> bool:
    """Check whether the config has the paths that the cache was prepared from, or those of a copy of that corpus."""
    cached = read_cache_settings(cache.path)
    if all(cached.get(key) == path for key, path in _select_paths(config.data).items()):
        return True
    differences = compare_cache(cache, config.data, vocab_size=config.model.vocab_size)
    return not differences and not find_source_changes(cache, config.data)
