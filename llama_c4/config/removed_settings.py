"""Drop the settings that no longer exist from stored files. Each file's reader calls one of these functions."""

from collections.abc import Iterable, Mapping, MutableMapping
from typing import Any

REMOVED_KEYS = ("runtime.mkl",)
"""Machine settings that earlier versions have stored. They are in no run identity, so dropping them changes none."""


def drop_removed_keys(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings with dotted keys, without the removed settings."""
    return {key: value for key, value in settings.items() if key not in REMOVED_KEYS}


def drop_removed_overrides(overrides: Iterable[str]) -> list[str]:
    """Return the overrides that do not refer to a removed setting."""
    return [text for text in overrides if text.partition("=")[0].lstrip("+~") not in REMOVED_KEYS]


def delete_removed_settings(tree: MutableMapping[Any, Any], prefix: str = "") -> None:
    """Delete the removed settings from nested settings, in place.

    Args:
        prefix: Completes the keys, such as "runtime." for the contents of runtime/auto.yaml.
    """
    for name in list(tree):
        key = f"{prefix}{name}"
        is_parent = any(removed.startswith(f"{key}.") for removed in REMOVED_KEYS)
        if key in REMOVED_KEYS:
            del tree[name]
        elif is_parent and isinstance(tree[name], MutableMapping):
            delete_removed_settings(tree[name], f"{key}.")
