"""Nested settings by dotted key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def flat(tree: Mapping[Any, Any], prefix: str = "") -> dict[str, Any]:
    """Dotted key → value of a nested mapping, in its order; an empty mapping is a value."""
    pairs: dict[str, Any] = {}
    for key, value in tree.items():
        is_branch = isinstance(value, Mapping) and bool(value)
        pairs |= flat(value, f"{prefix}{key}.") if is_branch else {f"{prefix}{key}": value}
    return pairs


def put(tree: dict[str, Any], key: str, value: Any) -> None:
    """Set what lies at a dotted key, and make the branches to it; a value that stands in the way stays."""
    *path, name = key.split(".")
    for part in path:
        if tree.get(part) is None:  # a branch that may be null
            tree[part] = {}
        tree = tree[part]
        if not isinstance(tree, dict):
            return
    tree[name] = value


def at(tree: Any, key: str) -> Any:
    """What lies at a dotted key of nested dictionaries, the tree itself at an empty one; None where nothing lies."""
    for part in key.split(".") if key else ():
        tree = tree.get(part) if isinstance(tree, dict) else None
    return tree
