"""What a shell offers for a half-typed override: groups and their choices, dotted keys, values that can be listed."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from llama_c4.config.composition.search_path import folders_of, split_folders
from llama_c4.config.conf_files import choices_of, group_choices
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import branches, leaves, nullable_branches


def complete_override(prefix: str, before: Sequence[str] = ()) -> list[str]:
    """All continuations of a half-typed override, whole words. The words before it may name a user's own folders.

    `mo` → `model=`, `model.`; `model=5` → `model=50m`, `model=500m`; `lr_schedule.w` → its keys with `=`;
    `runtime.compile=` → the values it takes.
    """
    plus = prefix[: len(prefix) - len(prefix.lstrip("+"))]
    word = prefix.removeprefix(plus)
    key, equals, _ = word.partition("=")
    words = [f"{key}={value}" for value in _values(key, before)] if equals else _keys(key)
    return [plus + w for w in words if w.startswith(word)]


def _values(key: str, before: Sequence[str]) -> list[str]:
    if key in group_choices():
        folders = []
        for argument in split_folders(before)[0]:
            with suppress(ConfigError):
                folders += folders_of(argument)
        return list(choices_of(key, folders))
    if key in nullable_branches():
        return ["null"]
    return list(dict.fromkeys(choice for leaf in leaves().get(key, ()) for choice in leaf.choices))


def _keys(word: str) -> list[str]:
    if "." in word:
        return [f"{key}=" for key in leaves()]
    return [f"{group}=" for group in group_choices()] + [
        f"{branch}." for branch in sorted(branches()) if "." not in branch
    ]
