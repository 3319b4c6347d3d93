"""Read the values of settings, and find those that vary between runs."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

from llama_c4.config.dotted_keys import flatten_elements
from llama_c4.config.fields import get_legacy_defaults, to_stored_key
from llama_c4.config.formatting import MISSING_VALUE_TEXT, format_setting

Settings = Mapping[str, Any]


def add_neutral_values(settings: Settings) -> dict[str, Any]:
    """Add the options that a run's variants or program do not have, with the values that turn them off.

    A single model thus has `topology.local_steps=1`, so that it can be compared with packed workers.
    """
    return {**get_legacy_defaults(), **settings}


def get_setting_value(settings: Settings, key: str) -> Any:
    """Return a setting's value, as in `add_neutral_values`, or `...` if it is unknown."""
    return settings[key] if key in settings else get_legacy_defaults().get(key, ...)


def format_setting_value(settings: Settings, key: str) -> str:
    value = get_setting_value(settings, key)
    return MISSING_VALUE_TEXT if value is ... else format_setting(value)


def find_differing_keys(runs: Sequence[Settings]) -> list[str]:
    """List the dotted keys, except `run.*`, whose values differ between runs, in config order."""
    if len(runs) < 2:
        return []
    all_keys = dict.fromkeys(chain.from_iterable(runs))
    differing = []
    for key in all_keys:
        if key.startswith("run."):
            continue
        # Compare raw values first: most are equal, and formatting them is much slower.
        first_value = get_setting_value(runs[0], key)
        if all(get_setting_value(settings, key) == first_value for settings in runs):
            continue
        texts = {format_setting_value(settings, key) for settings in runs}
        if len(texts) > 1:
            differing.append(key)
    return differing


def count_distinct(runs: Sequence[Settings], keys: Sequence[str]) -> int:
    """Count the combinations of values that the keys take in the runs."""
    combinations = set()
    for settings in runs:
        combinations.add(tuple(format_setting_value(settings, key) for key in keys))
    return len(combinations)


def determines(runs: Sequence[Settings], causes: Sequence[str], key: str) -> bool:
    """Check whether runs that agree in `causes` also agree in `key`."""
    return count_distinct(runs, [*causes, key]) == count_distinct(runs, causes)


def list_elements(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return stored key → value for the elements of all arguments that are lists."""
    return flatten_elements({key: value for key, value in settings.items() if ".init_args." in key})


def split_lists(settings: Mapping[str, Any], keys: Iterable[str]) -> dict[str, Any]:
    """Replace a list with its elements if one of `keys`, as typed or stored, is an element of that list."""
    list_keys = set()
    for key in keys:
        list_key, _, index = key.rpartition(".")
        if index.isdecimal():
            list_keys.add(to_stored_key(list_key, settings))
    split: dict[str, Any] = {}
    for key, value in settings.items():
        elements = list_elements({key: value}) if key in list_keys else {}
        split |= elements or {key: value}
    return split
