"""Read, write and flatten nested dictionaries and configs by dotted key."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast


def flatten_keys(tree: Mapping[Any, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten a nested mapping to dotted key → value, keeping its order. An empty mapping counts as a value."""
    pairs: dict[str, Any] = {}
    for key, value in tree.items():
        if isinstance(value, Mapping) and value:
            pairs |= flatten_keys(value, f"{prefix}{key}.")
        else:
            pairs[f"{prefix}{key}"] = value
    return pairs


def flatten_elements(tree: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the elements of a nested mapping's lists by their keys in an override, such as `optim.betas.1`."""
    elements = {}
    for key, value in flatten_keys(tree).items():
        if isinstance(value, list | tuple):
            for index, element in enumerate(value):
                elements[f"{key}.{index}"] = element
    return elements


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


def apply_settings[T](config: T, settings: Mapping[str, Any]) -> T:
    """Return a copy of a frozen config with new values at dotted keys. Each changed section is validated once."""
    changes = {}
    settings_by_section: dict[str, dict[str, Any]] = {}
    for key, value in settings.items():
        if "." in key:
            name, _, inner_key = key.partition(".")
            settings_by_section.setdefault(name, {})[inner_key] = value
        else:
            changes[key] = value

    for name, section_settings in settings_by_section.items():
        old_section = config[name] if isinstance(config, dict) else getattr(config, name)
        changes[name] = apply_settings(changes.get(name, old_section), section_settings)
    if isinstance(config, dict):  # such as optim.groups
        return cast("T", config | changes)
    return replace(cast("Any", config), **changes)


def get_dotted(tree: Any, key: str) -> Any:
    """Return the value at a dotted key, or None if it is missing. An empty key returns the whole tree."""
    if not key:
        return tree
    for part in key.split("."):
        tree = tree.get(part) if isinstance(tree, dict) else None
    return tree
