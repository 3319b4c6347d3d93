"""Derive the settings that depend on the tokenizer, so that `data.tokenizer` is enough to choose one.

These are the commit, the EOS token, the vocabulary size and the default cache folder. A token cache that was prepared
with the tokenizer provides them, so training needs neither the network nor the tokenizer's files.
"""

import glob
import os
import re
from collections.abc import Collection
from functools import lru_cache
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from llama_c4.config.composition.cache_defaults import read_cache_settings
from llama_c4.config.composition.interpolation import escape_interpolations, read_unresolved
from llama_c4.config.errors import ConfigError, DataError
from llama_c4.config.pretrained.hub import parse_hub_name
from llama_c4.config.pretrained.tokenizer_files import (
    TOKENIZER_JSON,
    download_tokenizer_file,
    find_run_tokenizer,
    read_eos_token,
    read_tokens,
)
from llama_c4.config.validation.exclusive_keys import REVISION_KEY, TOKENIZER_KEY, is_local_tokenizer
from llama_c4.log import get_logger, log_once

logger = get_logger(__name__)

EOS_KEY = "data.eos_token"
VOCAB_KEY = "model.vocab_size"
CACHE_KEY = "data.cache_dir"
DERIVED_KEYS = {TOKENIZER_KEY, REVISION_KEY, EOS_KEY, VOCAB_KEY, CACHE_KEY}
_USUAL_EOS_TOKENS = ("<|endoftext|>", "</s>")
_VOCAB_IN_NAME = "${model.vocab_size}"


def apply_tokenizer_defaults(config: DictConfig, explicit: Collection[str]) -> None:
    """Fill in the settings that depend on `data.tokenizer`, in place, before interpolations are resolved.

    Args:
        config: The composed config.
        explicit: The keys that the user has chosen, which keep their values. Only a branch or tag in
            `data.tokenizer_revision` is replaced, by its commit.
    Raises:
        ConfigError: The tokenizer cannot be downloaded, or its configuration cannot be read.
    """
    if TOKENIZER_KEY not in explicit and REVISION_KEY not in explicit:
        return
    tokenizer = _select(config, TOKENIZER_KEY)
    revision = _select(config, REVISION_KEY)
    if not isinstance(tokenizer, str) or tokenizer in ("", "train") or _select(config, EOS_KEY) is None:
        return
    revision = str(revision) if revision is not None and REVISION_KEY in explicit else None

    try:
        if is_local_tokenizer(tokenizer) or (revision is None and Path(tokenizer).is_dir()):
            settings = _derive_from_path(config, tokenizer, explicit) if TOKENIZER_KEY in explicit else {}
        else:
            settings = _derive_from_hub(config, tokenizer, revision, explicit)
    except DataError as error:
        raise ConfigError(str(error)) from error
    for key, value in settings.items():
        names_tokenizer = key in (TOKENIZER_KEY, REVISION_KEY)
        is_left_to_derive = key in DERIVED_KEYS and key not in explicit
        if names_tokenizer or is_left_to_derive:
            OmegaConf.update(config, key, escape_interpolations(value))  # a file's text must never reach a resolver


def _derive_from_path(config: DictConfig, tokenizer: str, explicit: Collection[str]) -> dict[str, Any]:
    """Derive dotted key → value from a local tokenizer: its file, its folder or a run that used it."""
    path = Path(os.path.expanduser(tokenizer))  # noqa: PTH111 - Path raises for an unknown user
    settings: dict[str, Any] = {} if REVISION_KEY in explicit else {REVISION_KEY: None}
    if (run_tokenizer := find_run_tokenizer(path)) is not None:
        path = run_tokenizer
        settings[TOKENIZER_KEY] = str(path)
    elif not is_local_tokenizer(tokenizer):
        tokenizer = f"{tokenizer}/"  # the slash distinguishes a folder from a Hub name
        settings[TOKENIZER_KEY] = tokenizer

    file = path / TOKENIZER_JSON if path.is_dir() else path
    if read_tokens(file):
        if not _fits(config, file):
            settings |= _read_from_files(config, file, None, explicit)
        return settings

    # Without the file, look for a cache of any vocabulary size that was prepared with it.
    placeholder = "\0"
    pattern = glob.escape(_format_cache_dir(config, placeholder)).replace(placeholder, "[0-9]*")
    for folder in sorted(glob.glob(pattern)):  # noqa: PTH207
        cached = read_cache_settings(folder)
        if cached.get(TOKENIZER_KEY) == os.path.expanduser(tokenizer):  # noqa: PTH111
            return settings | {EOS_KEY: cached[EOS_KEY], VOCAB_KEY: cached[VOCAB_KEY], CACHE_KEY: folder}
    return settings  # `prepare` reports the missing or invalid file


def _derive_from_hub(config: DictConfig, name: str, revision: str | None, explicit: Collection[str]) -> dict[str, Any]:
    """Derive dotted key → value for `ORG/NAME[@REVISION]`, from a prepared cache or else from a download.

    Args:
        name: `data.tokenizer`, such as `openai-community/gpt2@main`.
        revision: `data.tokenizer_revision`, if the user has set it: a branch, a tag, or a commit, which pins the files.
        explicit: The keys that the user has chosen.
    """
    repository, named_revision = parse_hub_name(name) or (name, None)
    if named_revision is not None and revision not in (None, named_revision):
        raise DataError(f"data.tokenizer={name} and data.tokenizer_revision={revision} both set the revision.")
    revision = named_revision or revision
    is_pinned = re.fullmatch(r"[0-9a-f]{40}", revision or "") is not None
    if is_pinned and TOKENIZER_KEY not in explicit:
        return {}

    # A cache that was prepared with this tokenizer has all settings, so nothing is downloaded.
    tag = None if is_pinned or revision == "main" else revision
    tagged_name = repository if tag is None else f"{repository}@{tag}"
    label = re.sub(r"[^\w.@-]", "--", tagged_name)
    shared_dir = str(_select(config, CACHE_KEY))
    labeled_dir = _format_cache_dir(config, label, append=True)
    folders = []
    if tag is None:  # a cache records only the commit, so a tag is known to match only in the folder named for it
        folders.append(shared_dir)
    if CACHE_KEY not in explicit:
        folders.append(labeled_dir)
    for folder in folders:
        cached = read_cache_settings(folder)
        if cached.get(TOKENIZER_KEY) != repository:
            continue
        if not is_pinned or cached[REVISION_KEY] == revision:
            return cached | {CACHE_KEY: folder}

    settings = {TOKENIZER_KEY: repository, REVISION_KEY: revision}
    keeps_cache_dir = CACHE_KEY in explicit or not named_revision
    has_nothing_to_derive = is_pinned and EOS_KEY in explicit and VOCAB_KEY in explicit and keeps_cache_dir
    if has_nothing_to_derive:
        return settings

    # With a commit in data.tokenizer_revision, the configured values stay unless the download contradicts them.
    is_pinned_by_key = is_pinned and not named_revision
    try:
        file = _download_once(repository, revision)
    except DataError as error:
        if revision is None and "/" in name and Path(name).parent.is_dir():
            raise DataError(f"{error} If you meant a folder: {name} does not exist.") from error
        if not is_pinned_by_key:
            raise
        log_once(logger.warning, f"{error} data.eos_token and model.vocab_size were not derived from the tokenizer.")
        return settings
    if is_pinned_by_key and _fits(config, file):
        return settings
    derived = _read_from_files(config, file, repository, explicit)
    commit = file.parent.name
    return settings | derived | {REVISION_KEY: commit, CACHE_KEY: labeled_dir}


def _fits(config: DictConfig, file: Path) -> bool:
    """Check whether the configured size and EOS token already describe the tokenizer, so that nothing is derived."""
    tokens = read_tokens(file)
    return len(tokens) == _select(config, VOCAB_KEY) and _select(config, EOS_KEY) in tokens.values()


def _read_from_files(
    config: DictConfig, file: Path, repository: str | None, explicit: Collection[str]
) -> dict[str, Any]:
    """Read the vocabulary size and the EOS token. `prepare` reports an invalid file or an unknown EOS token."""
    tokens = read_tokens(file)
    if not tokens:
        return {}
    declared = None if EOS_KEY in explicit else read_eos_token(file, repository)
    configured = _select(config, EOS_KEY)
    eos_token = declared
    if not eos_token:
        known = [token for token in (configured, *_USUAL_EOS_TOKENS) if token in tokens.values()]
        eos_token = known[0] if known else configured
    return {EOS_KEY: eos_token, VOCAB_KEY: len(tokens)}


def _format_cache_dir(config: DictConfig, label: str, *, append: bool = False) -> str:
    """Resolve `data.cache_dir` with `label` in place of the vocabulary size or else, with `append`, at its end."""
    template = read_unresolved(config.data, "cache_dir")
    if _VOCAB_IN_NAME not in str(template):
        cache_dir = str(_select(config, CACHE_KEY))
        return f"{cache_dir}-{label}" if append else cache_dir
    config.data.cache_dir = template.replace(_VOCAB_IN_NAME, "<label>")
    try:
        return str(_select(config, CACHE_KEY)).replace("<label>", label)
    finally:
        config.data.cache_dir = template


def _select(config: DictConfig, key: str) -> Any:
    """Resolve a setting. Return None if it cannot be resolved, which validation reports."""
    return OmegaConf.select(config, key, throw_on_resolution_failure=False)


@lru_cache(maxsize=8)  # all jobs of a sweep get the same commit, from one request
def _download_once(repository: str, revision: str | None) -> Path:
    return download_tokenizer_file(repository, revision)
