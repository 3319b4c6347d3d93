"""Read, write and flatten nested dictionaries and configs by dotted key."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, TypeVar, cast

T = TypeVar("T")


def flatten_keys(tree: Mapping[Any, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten a nested mapping to dotted key → value, keeping its order. An empty mapping counts as a value."""
    pairs: dict[str, Any] = {}
    for key, value in tree.items():
        is_section = isinstance(value, Mapping) and bool(value)
        pairs |= flatten_keys(value, f"{prefix}{key}.") if is_section else {f"{prefix}{key}": value}
    return pairs


def flatten_elements(tree: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the elements of a nested mapping's lists by their keys in an override, such as `optim.betas.1`."""
    lists = {key: value for key, value in flatten_keys(tree).items() if isinstance(value, list | tuple)}
    return {f"{key}.{index}": element for key, value in lists.items() for index, element in enumerate(value)}


def set_dotted(tree: dict[str, Any], key: str, value: Any) -> None:
    """Set a dotted key, creating missing sections. Do nothing if a parent key holds a value other than a section."""
    *path, name = key.split(".")
    for part in path:
        if tree.get(part) is None:  # a missing or nullable section
            tree[part] = {}
        tree = tree[part]
        if not isinstance(tree, dict):
            return
    tree[name] = value


def apply_settings(config: T, settings: Mapping[str, Any]) -> T:
    """Return a copy of a frozen config with new values at dotted keys. Each changed section is validated once."""
    changes = {key: value for key, value in settings.items() if "." not in key}
    for section in dict.fromkeys(key.partition(".")[0] for key in settings if "." in key):
        inner = {key.partition(".")[2]: value for key, value in settings.items() if key.startswith(f"{section}.")}
        changes[section] = apply_settings(changes.get(section, getattr(config, section)), inner)
    return replace(cast("Any", config), **changes)


def get_dotted(tree: Any, key: str) -> Any:
    """Return the value at a dotted key, or None if it is missing. An empty key returns the whole tree."""
    for part in key.split(".") if key else ():
        tree = tree.get(part) if isinstance(tree, dict) else None
    return tree
