"""The `runtime=tuned` preset: save the fastest performance settings, and build the overrides that use them."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from llama_c4.config.compose import compose_config
from llama_c4.config.conf_files import list_tuned_paths
from llama_c4.config.errors import TrainingError
from llama_c4.config.identity import select_settings
from llama_c4.config.overrides.from_config import format_override
from llama_c4.runtime.atomic_io import write_text
from llama_c4.tools.profiling.records import Settings, get_machine_settings


def format_overrides(settings: Settings) -> list[str]:
    """Format settings as command-line overrides."""
    return [format_override(key, value) for key, value in settings.items()]


def save_preset(settings: Settings, *, rate: float, command: str) -> Path:
    """Write this installation's `runtime/tuned.yaml`.

    A run with different hardware or a different model shape rejects the preset.

    Args:
        settings: All performance settings of the measured run, including user overrides and values from other presets.
        rate: Throughput in tokens per second.
        command: The benchmark command, recorded in a comment.

    Raises:
        TrainingError: The file cannot be written.
    """
    path = list_tuned_paths()[0]
    nested_settings: dict[str, dict[str, Any]] = {}
    for key, value in settings.items():
        group, name = key.split(".")
        nested_settings.setdefault(group, {})[name] = value
    header = f"# @package _global_\n# Written by `{command}`: {rate:,.0f} targets per second.\n"
    defaults = "defaults:\n  - /runtime/auto@runtime\n  - _self_\n\n"
    with suppress(OSError):  # the write below reports the error
        path.parent.mkdir(parents=True, exist_ok=True)
    try:
        write_text(path, header + defaults + yaml.safe_dump(nested_settings, sort_keys=False, width=1000))
    except TrainingError as error:
        raise TrainingError(f"{error}\nthe fastest settings are {' '.join(format_overrides(settings))}") from error
    return path


def build_tuned_overrides(overrides: Sequence[str]) -> list[str]:
    """Build the overrides that train the same recipe (the settings that affect the result) with `runtime=tuned`.

    `runtime=tuned` replaces the previous runtime preset. Recipe settings from that preset, such as the precision of
    `runtime=cpu`, are therefore added as explicit overrides.
    """
    config = compose_config(overrides)
    preset_keys = {"runtime", *get_machine_settings(config)}
    non_preset_overrides = [item for item in overrides if item.lstrip("+").partition("=")[0] not in preset_keys]
    recipe, default_recipe = (
        select_settings(c, "recipe") for c in (config, compose_config([*non_preset_overrides, "runtime=auto"]))
    )
    return [
        *non_preset_overrides,
        *(format_override(key, value) for key, value in recipe.items() if default_recipe.get(key) != value),
        "runtime=tuned",
    ]
