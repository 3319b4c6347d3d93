"""Record where the values of a config came from, and decide which of them count as the user's choice.

A source run, a tokenizer, a token cache and the presets each replace the values that the user has not chosen. They
differ in what counts as a choice, and these rules determine run identities: changing one renames existing runs.
"""

import re
from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import NamedTuple

from llama_c4.config.composition.hydra_compose import Composition
from llama_c4.config.composition.hydra_files import GLOBAL_GROUPS, LoadedFile, list_selected_groups
from llama_c4.config.composition.interpolation import select_unresolved
from llama_c4.config.composition.tokenizer_defaults import CACHE_KEY, DERIVED_KEYS, EOS_KEY
from llama_c4.config.conf_files import PRIMARY_GROUP, SHAPE_FIELDS
from llama_c4.config.validation.exclusive_keys import REVISION_KEY, TOKENIZER_KEY

_GENERIC_KEYS = ("lr_schedule.warmup_steps", "runtime.seed", "data.cache_dir", "data.tokenizer", "data.eos_token")
"""Prefixes of settings that built-in files must set, but that are not the reason to select one of them."""
_MODEL_SIZE_KEYS = tuple(f"model.{name}" for name in ("name", "context_length", *SHAPE_FIELDS))


class SetBy(Enum):
    """The kinds of places that set values."""

    OVERRIDE = auto()
    """An override or, in a `DictConfig`, a value that no built-in file has."""
    SKIPPED_OVERRIDE = auto()
    """An override that deletes its key, has several values or is invalid."""
    DIFFERENCE = auto()
    """In a `DictConfig`: the application's files, and the differences from the built-in files that it seems to use."""
    DEFAULTS_LIST = auto()
    """The group choices of an experiment, of a sweep or of a file of an overridden group."""
    USER_FILE = auto()
    """An experiment, a sweep or a file from the user's config directories."""
    SELECTED_FILE = auto()
    """A built-in file that the user has selected."""
    DEFAULT_FILE = auto()
    """Any other built-in file, including one that a selected file only extends."""
    SOURCE = auto()
    """The run or model in `training.init_from` or `training.branch_from`."""


class ValueOrigin(NamedTuple):
    """A place that sets values, with the dotted keys and config groups that it sets."""

    set_by: SetBy
    keys: Collection[str]
    file: LoadedFile | None = None


def list_file_origins(composition: Composition) -> list[ValueOrigin]:
    """List the keys that each of a command's files sets, and whether it is the user's, selected or a default.

    With `optim=sgd`, optim/sgd.yaml is a `SELECTED_FILE`, and the files of other groups are each a `DEFAULT_FILE`. An
    experiment counts as a `USER_FILE` even if it is built in. The first entry has the groups that files select.
    """
    request = composition.request
    defaults = composition.defaults
    groups = set[str]()
    for file in defaults.files:
        if file.group in GLOBAL_GROUPS or file.group in request.choices:
            groups.update(group.partition("@")[0] for group in list_selected_groups(file.defaults))

    origins = [ValueOrigin(SetBy.DEFAULTS_LIST, groups)]
    chosen = {*request.values, *request.choices, *groups}
    for file in defaults.files:
        if file.group in GLOBAL_GROUPS or not file.is_built_in:
            set_by = SetBy.USER_FILE
            chosen.update(file.settings)  # an empty section counts as the choice of its group
        else:
            is_selected = file.group in chosen and file.path.stem == defaults.choices.get(file.group)
            set_by = SetBy.SELECTED_FILE if is_selected else SetBy.DEFAULT_FILE
        settings = file.settings
        if file.group == PRIMARY_GROUP:
            settings = {key: value for key, value in settings.items() if not _is_overruled(key, value, composition)}
        origins.append(ValueOrigin(set_by, settings, file))
    return origins


def _is_overruled(key: str, value: object, composition: Composition) -> bool:
    """Check whether another file has replaced a value, as with `_self_` before `train`."""
    rivals = [file.settings[key] for file in composition.defaults.files if file.settings.get(key, value) != value]
    return bool(rivals) and select_unresolved(composition.config, key) in rivals


def list_keys(origins: Sequence[ValueOrigin], *set_by: SetBy) -> set[str]:
    """List the keys and groups that the given kinds of places set."""
    keys = set[str]()
    for origin in origins:
        if origin.set_by in set_by:
            keys.update(origin.keys)
    return keys


def find_setting_files(origins: Sequence[ValueOrigin]) -> dict[str, LoadedFile]:
    """Map keys to a file that sets them, except for the built-in files of a key's own group."""
    files = {}
    for set_by, keys, file in origins:
        for key in keys:
            if file and (set_by is SetBy.USER_FILE or not key.startswith(f"{file.group}.")):
                files[key] = file
    return files


def list_user_keys(origins: Sequence[ValueOrigin]) -> set[str]:
    """List the keys and groups that the user has set, in an override or in a file, even to their default values."""
    by_user = SetBy.OVERRIDE, SetBy.SKIPPED_OVERRIDE, SetBy.DIFFERENCE, SetBy.DEFAULTS_LIST, SetBy.USER_FILE
    return list_keys(origins, *by_user)


def list_written_keys(origins: Sequence[ValueOrigin]) -> set[str]:
    """List the keys that overrides and the user's own files set, without those of built-in experiments."""
    keys = list_keys(origins, SetBy.OVERRIDE)
    for origin in origins:
        if origin.file and not origin.file.is_built_in:
            keys.update(origin.file.settings)
    return keys


def list_kept_from_source(origins: Sequence[ValueOrigin]) -> set[str]:
    """List the keys and groups that a source run must not replace.

    These are all that the user has set, and the settings for which one selects a built-in file. For example,
    `lr_schedule=wsd optim.lr=0.01` keeps `optim.lr`, the group `lr_schedule`, and its `name` and `decay_fraction`.
    `lr_schedule.warmup_steps`, which every built-in schedule has, still comes from the source.
    """
    kept = list_user_keys(origins)
    for set_by, keys, file in origins:
        if file and set_by is SetBy.SELECTED_FILE:
            kept.update(key for key in keys if _is_reason_to_select(file, key))
    return kept


def _is_reason_to_select(file: LoadedFile, key: str) -> bool:
    value = file.settings[key]
    if value is None or "${preset." in str(value) or key.startswith(_GENERIC_KEYS):
        return False
    return file.group != "model" or key in _MODEL_SIZE_KEYS


def list_kept_from_tokenizer(origins: Sequence[ValueOrigin], tokenizer: object) -> set[str]:
    """List what a tokenizer must not replace. `tokenizer` is the unresolved value of `data.tokenizer`.

    The revision, EOS token and vocabulary size in a file that names a tokenizer apply only to that tokenizer.
    """
    kept = DERIVED_KEYS & list_keys(origins, SetBy.OVERRIDE, SetBy.DIFFERENCE, SetBy.SOURCE)
    files = [origin.file for origin in origins if origin.file]
    for file in files:
        keys = DERIVED_KEYS & file.settings.keys()
        if file.settings.get(TOKENIZER_KEY, tokenizer) != tokenizer:
            keys &= {CACHE_KEY}
        if file.is_built_in:
            keys &= {REVISION_KEY, EOS_KEY} if TOKENIZER_KEY in keys else set()
        kept |= keys
    return kept


def list_kept_from_cache(origins: Sequence[ValueOrigin]) -> set[str]:
    """List what a token cache must not replace: overrides, inherited settings, and the file that names the cache."""
    kept = list_keys(origins, SetBy.OVERRIDE, SetBy.SOURCE)
    kept |= _list_primary_keys(origins) - {CACHE_KEY}  # the loop below decides whether a file names the cache
    are_files_guessed = any(origin.set_by is SetBy.DIFFERENCE for origin in origins)
    if CACHE_KEY in kept or are_files_guessed:
        return kept
    files = [origin.file for origin in origins if origin.file]
    for file in files:
        cache_dir = file.settings.get(CACHE_KEY)
        # A folder name that interpolates data.* or model.* depends on those settings, so it cannot also provide them.
        if cache_dir is not None and not re.search(r"\$\{(data|model)\.", str(cache_dir)):
            kept.update(file.settings, list_selected_groups(file.defaults))
    return kept


def list_kept_from_presets(origins: Sequence[ValueOrigin]) -> set[str]:
    """List what a control run or a derived micro-batch size must not replace: overrides and inherited settings."""
    return list_keys(origins, SetBy.OVERRIDE, SetBy.SOURCE) | _list_primary_keys(origins)


def _list_primary_keys(origins: Sequence[ValueOrigin]) -> set[str]:
    """List the keys and groups of a user's primary config, which must give the same run as overrides would."""
    keys = set[str]()
    for origin in origins:
        if origin.file and origin.file.group == PRIMARY_GROUP:
            keys.update(origin.keys, list_selected_groups(origin.file.defaults))
    return keys
