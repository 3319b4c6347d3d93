"""Refuse new work on a token cache whose earlier layout has kept some of the text out of training."""

from collections.abc import Sequence

from llama_c4.config.errors import DataError
from llama_c4.config.formatting import format_count
from llama_c4.config.overrides.aliases import read_override_key
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import DataConfig, FilesConfig, HubConfig, RunConfig
from llama_c4.data.cache import LATEST_LAYOUT, MIXED_LAYOUT, TokenCache
from llama_c4.data.sources.uneven import is_dominant
from llama_c4.run.cache_layout import read_cache_layout
from llama_c4.run.checks.data import format_prepare_command, suggest_cache_dir

_TEXT_KEYS = ("data.files", "data.validation_files", "data.dataset", "data.max_duplicates")


def check_earlier_cache(config: RunConfig, overrides: Sequence[str]) -> None:
    """Raise DataError if a new run names its text, and its cache lacks some. A branch needs its parent's tokens."""
    keys = {read_override_key(override) for override in overrides}
    if config.training.branch_from or ("data.cache_dir" in keys and keys.isdisjoint(_TEXT_KEYS)):
        return
    try:
        cache = TokenCache.open(config.data.cache_dir)
    except DataError:  # `open_run_cache` reports that
        return
    problem = _describe_missing_text(cache, config.data)
    if problem is None:
        return
    saved_config = read_overrides(overrides).saved_config
    if saved_config is not None and read_cache_layout(saved_config) < LATEST_LAYOUT:  # it repeats a run on its tokens
        return
    new_dir = suggest_cache_dir(config)
    command = format_prepare_command(config, overrides, {"data.cache_dir": new_dir})
    raise DataError(
        f"data.cache_dir={cache.path}: an earlier version {problem}. Run `{command}`, and train with "
        f"data.cache_dir={new_dir}. To train on the cache as it is, pass data.cache_dir={cache.path} without "
        f"{', '.join(_TEXT_KEYS)}."
    )


def _describe_missing_text(cache: TokenCache, data: DataConfig) -> str | None:
    """Describe the text that a cache prepared today would also train on, if the manifest proves that there is some."""
    train = cache.manifest["splits"]["train"]
    validation = cache.manifest["splits"]["validation"]
    num_skipped = train.get("duplicates", {}).get("skipped", 0)
    keeps_duplicates = isinstance(data, FilesConfig | HubConfig) and data.max_duplicates >= 1
    if cache.layout < MIXED_LAYOUT and keeps_duplicates and num_skipped:
        return f"dropped {format_count(num_skipped, 'duplicate')} despite data.max_duplicates=1"

    if cache.layout >= LATEST_LAYOUT or not isinstance(data, FilesConfig) or data.holdout_fraction is not None:
        return None
    has_all_text = train["complete"] and validation["complete"] and not num_skipped
    if not has_all_text or not train["files"] or train["files"] != validation["files"]:
        return None
    num_documents = train["documents"] + validation["documents"]
    if cache.layout < MIXED_LAYOUT and num_documents == len(train["files"]) < data.holdout_every:
        return f"held out the first of its {num_documents} files as all of validation, so training lacks it"
    if cache.train.text_bytes is None or cache.validation.text_bytes is None:  # rows truncate a long document anyway
        return None
    corpus_bytes = cache.train.text_bytes + cache.validation.text_bytes
    mean_bytes = cache.validation.text_bytes / cache.validation.num_documents
    if is_dominant(mean_bytes, corpus_bytes, data.holdout_every):
        return "held out a document with over a tenth of the text, so training lacks it"
    return None
