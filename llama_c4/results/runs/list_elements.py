"""Treat the elements of a class's list argument, such as `optim.betas.2`, as settings."""

from collections.abc import Iterable, Mapping
from typing import Any

from llama_c4.config.dotted_keys import flatten_elements
from llama_c4.config.fields import to_stored_key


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
