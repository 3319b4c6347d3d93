"""Shell completion of overrides: config groups and their choices, dotted keys and enumerable values."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from llama_c4.config.conf_files import group_choices, list_choices, parse_config_dirs, split_config_dirs
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import get_nullable_sections, get_sections, leaves


def complete_override(prefix: str, previous_args: Sequence[str] = ()) -> list[str]:
    """List the completions of a partial override. The arguments in `previous_args` may name user config directories.

    `mo` → `model=`, `model.`; `model=5` → `model=50m`, `model=500m`; `lr_schedule.w` → the matching keys with `=`;
    `runtime.compile=` → its valid values.
    """
    plus_signs = prefix[: len(prefix) - len(prefix.lstrip("+"))]
    partial = prefix.removeprefix(plus_signs)
    key, equals, _ = partial.partition("=")
    candidates = [f"{key}={value}" for value in _list_values(key, previous_args)] if equals else _list_keys(key)
    return [plus_signs + candidate for candidate in candidates if candidate.startswith(partial)]


def _list_values(key: str, previous_args: Sequence[str]) -> list[str]:
    if key in group_choices():
        folders = []
        for argument in split_config_dirs(previous_args)[0]:
            with suppress(ConfigError):
                folders += parse_config_dirs(argument)
        return list(list_choices(key, folders))
    if key in get_nullable_sections():
        return ["null"]
    return list(dict.fromkeys(choice for leaf in leaves().get(key, ()) for choice in leaf.choices))


def _list_keys(partial: str) -> list[str]:
    if "." in partial:
        return [f"{key}=" for key in leaves()]
    return [f"{group}=" for group in group_choices()] + [
        f"{section}." for section in sorted(get_sections()) if "." not in section
    ]
