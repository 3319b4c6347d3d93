"""The preset `runtime=tuned`: machine settings that were measured, and how to train a recipe with them."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from llama_c4.config.compose import compose_config
from llama_c4.config.conf_files import tuned_files
from llama_c4.config.errors import TrainingError
from llama_c4.config.identity import settings_of_kind
from llama_c4.config.overrides.from_config import override
from llama_c4.runtime.atomic_io import write_text
from llama_c4.tuning.records import Settings, machine_settings


def as_words(settings: Settings) -> list[str]:
    """The settings as they are typed."""
    return [override(key, value) for key, value in settings.items()]


def save_preset(settings: Settings, *, rate: float, command: str) -> Path:
    """Write `runtime/tuned.yaml` where this installation keeps it; a run that it does not fit refuses it.

    Args:
        settings: All machine settings of what was measured, those that were typed or came with another preset too.
        rate: Targets per second.
        command: Which has found them.
    Raises:
        TrainingError: The file cannot be written.
    """
    path = tuned_files()[0]
    tree: dict[str, dict[str, Any]] = {}
    for key, value in settings.items():
        group, name = key.split(".")
        tree.setdefault(group, {})[name] = value
    head = f"# @package _global_\n# Written by `{command}`: {rate:,.0f} targets per second.\n"
    defaults = "defaults:\n  - /runtime/auto@runtime\n  - _self_\n\n"
    with suppress(OSError):  # told by what follows
        path.parent.mkdir(parents=True, exist_ok=True)
    try:
        write_text(path, head + defaults + yaml.safe_dump(tree, sort_keys=False, width=1000))
    except TrainingError as error:
        raise TrainingError(f"{error}\nthe fastest settings are {' '.join(as_words(settings))}") from error
    return path


def words_with_preset(overrides: Sequence[str]) -> list[str]:
    """The overrides that train the same recipe with the preset: `runtime=cpu` had a part in it, its precision."""
    config = compose_config(overrides)
    ours = {"runtime", *machine_settings(config)}
    kept = [word for word in overrides if word.lstrip("+").partition("=")[0] not in ours]
    recipe, usual = (settings_of_kind(c, "recipe") for c in (config, compose_config([*kept, "runtime=auto"])))
    return [*kept, *(override(key, value) for key, value in recipe.items() if usual.get(key) != value), "runtime=tuned"]
