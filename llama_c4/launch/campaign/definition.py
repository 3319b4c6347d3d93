"""Find, load and compare the files that define campaigns (sequences of sweeps). `schema.py` describes their keys."""

from __future__ import annotations

import dataclasses
import json
import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from pydantic import TypeAdapter, ValidationError

from llama_c4.config.composition.search_path import CONFIG_DIR
from llama_c4.config.conf_files import sweeps_dir
from llama_c4.config.dotted_keys import flatten_keys, set_dotted
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_value
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.validation.sweep_limit import check_sweep_size
from llama_c4.config.yaml_io import keep_as_typed, read_as_text, read_tree
from llama_c4.launch.campaign.schema import CampaignDefinition
from llama_c4.launch.campaign.validation import check_command_line, check_rules, format_schema_error

_FILE_HINT = "see sweeps/campaign_demo.yaml for an example"
_RESOURCES_KEY_PATTERN = re.compile(r"(stages\.[^.]+\.)?(select_)?resources\b")


def find_and_load_definition(path: Path, config_dir_overrides: Sequence[str] = ()) -> CampaignDefinition:
    """Load a campaign from a file, or by name from the built-in sweeps or a custom config directory.

    Args:
        path: A file, or a name with or without extension.
        config_dir_overrides: The `--config-dir` arguments. They are added to the overrides of all runs.
    Raises:
        ConfigError: The campaign does not exist or is invalid.
    """
    parsed = read_overrides(config_dir_overrides)
    if parsed.errors:
        raise ConfigError(*parsed.errors)
    definition = load_definition(find_definition(path, parsed.folders), check_size=True)
    config_dirs = (f"{CONFIG_DIR}={folder}" for folder in parsed.folders)
    return dataclasses.replace(cast("Any", definition), overrides=(*config_dirs, *definition.overrides))


def add_overrides(definition: CampaignDefinition, overrides: Sequence[str]) -> CampaignDefinition:
    """Apply command-line overrides to all runs. They take precedence over the file's top-level `overrides`.

    Raises:
        ConfigError: An override is malformed, or sets what a stage sets or varies.
    """
    if errors := dict.fromkeys(check_command_line(definition, tuple(overrides))):
        raise ConfigError(*errors)
    # A budget in updates replaces the file's budget in tokens, as it replaces the budget of an experiment file.
    unset = read_overrides(overrides).keys_to_unset
    kept = [text for text in definition.overrides if text.partition("=")[0].lstrip("+") not in unset]
    return dataclasses.replace(cast("Any", definition), overrides=(*kept, *overrides))


def find_definition(path: Path, config_dirs: Sequence[Path] = ()) -> Path:
    """Return the file of a campaign, given its path or name. Raises ConfigError if there is none."""
    by_name = (folder / f"{path.stem}.yaml" for folder in (sweeps_dir(), *config_dirs))
    match = next((candidate for candidate in (path, *by_name) if candidate.is_file()), None)
    if match is None:
        custom_files = (file for folder in config_dirs for file in folder.glob("*.yaml"))
        available = ", ".join(sorted(file.stem for file in (*sweeps_dir().glob("campaign_*.yaml"), *custom_files)))
        raise ConfigError(f"{path}: no such campaign file. Pass a YAML file, or one of {available}.")
    return match


def load_definition(path: Path, *, check_size: bool = False) -> CampaignDefinition:
    """Read and validate a campaign file, without composing its runs.

    Args:
        check_size: Enforce the limit on a sweep's size. Leave it off for submitted campaigns, which must always load.
    Raises:
        ConfigError: The file is invalid. There is one message per error, with its dotted key.
    """
    tree, typed_resources = read_tree(path, hint=_FILE_HINT), dict[str, Any]()
    for key, text in flatten_keys(read_as_text(path)).items():
        if _RESOURCES_KEY_PATTERN.match(key):
            set_dotted(typed_resources, key, text)
    return parse_definition(keep_as_typed(tree, typed_resources), source=path, check_size=check_size)


def parse_definition(tree: Mapping[str, Any], *, source: Path, check_size: bool = False) -> CampaignDefinition:
    """Validate a campaign's parsed YAML. `source` is its file, for error messages; see also `load_definition`."""
    try:
        definition = TypeAdapter(CampaignDefinition).validate_json(json.dumps(tree))
    except ValidationError as error:
        messages = map(format_schema_error, error.errors(include_url=False))
        raise ConfigError(*(f"{source}: {message}" for message in messages)) from error
    if check_size:
        _check_size(definition, source)
    if errors := dict.fromkeys(check_rules(definition)):
        raise ConfigError(*(f"{source}: {message}" for message in errors))
    return definition


def _check_size(campaign: CampaignDefinition, source: Path) -> None:
    """Reject a stage with more candidate runs than a sweep may have. The runs are counted, not enumerated."""
    axis_sizes: dict[str, int] = {}
    for name, stage in campaign.stages.items():
        axis_sizes |= {key: len(values) for key, values in stage.axes.items()}
        race_seeds = (stage.promote.seeds or ()) if stage.promote else ()
        num_seeds = max(1, len(stage.seeds or campaign.seeds or ()), *race_seeds)
        num_recipes = math.prod(axis_sizes[key] for key in campaign.recipe_keys(name))
        check_sweep_size(num_recipes * num_seeds, f"{source}: stages.{name}")


def diff_definitions(stored: CampaignDefinition, current: CampaignDefinition) -> list[str]:
    """List the differences other than resources, such as `stages.20m.axes.optim.lr: [0.001] → [0.003]`."""
    old, new = flatten_keys(stored.to_dict()), flatten_keys(current.to_dict())
    # Ignore config directories: a new one may just add a launcher file, and the caller compares the composed runs.
    for settings in (old, new):
        # Compare the overrides key by key, so that neither their order nor the spelling of a number matters.
        parsed = read_overrides(settings.pop("overrides", []))
        for override in (*parsed.choices.values(), *parsed.values.values(), *parsed.hydra):
            settings[f"overrides: {override.key}"] = override.parse_value()
    keys = (key for key in dict.fromkeys((*old, *new)) if not _RESOURCES_KEY_PATTERN.match(key))
    changed = [key for key in keys if old.get(key) != new.get(key)]
    lines = [f"{key}: {_format_value(old, key)} → {_format_value(new, key)}" for key in changed]
    if not lines and list(stored.stages) != list(current.stages):
        lines = [f"stages: {', '.join(stored.stages)} → {', '.join(current.stages)}"]
    return lines


def _format_value(settings: Mapping[str, Any], key: str) -> str:
    return format_value(settings[key]) if key in settings else "absent"
