"""Serialize a `RunConfig`, and load one that this or an older version has stored."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.composition.interpolation import expand_home
from llama_c4.config.conf_files import conf_dir, split_config_dirs
from llama_c4.config.custom_model import with_parameter_counts
from llama_c4.config.dotted_keys import get_dotted, set_dotted
from llama_c4.config.fields import find_leaf, get_legacy_defaults, select_recipe_keys
from llama_c4.config.identity import OVERRIDES_KEY
from llama_c4.config.overrides.parser import ONLY_VALUES, read_overrides, read_values
from llama_c4.config.schema import RunConfig
from llama_c4.config.validation.validate import Tree, TreeValidator
from llama_c4.config.world import assume_world_size
from llama_c4.config.yaml_io import parse_tree, read_tree, write_tree


def to_yaml(config: RunConfig) -> str:
    """Serialize the resolved configuration. `load_config` restores it exactly."""
    return write_tree(dataclasses.asdict(config))


def load_config(path: Path | str, overrides: Sequence[str] = ()) -> RunConfig:
    """Load a saved configuration from a file or a run folder, and apply value overrides.

    Raises:
        ConfigError: The file cannot be read, or the file or the overrides are invalid.
    """
    path = Path(path).expanduser()
    return restore_config(read_tree(path / "config.yaml" if path.is_dir() else path), overrides)


def parse_config(text: str, overrides: Sequence[str] = (), *, source: Path) -> RunConfig:
    """Parse a saved configuration from text, such as the copy in a checkpoint.

    Args:
        text: The configuration as YAML.
        overrides: Value overrides to apply.
        source: The file that the text comes from, for messages.

    Raises:
        ConfigError: The text or the overrides are invalid.
    """
    return restore_config(parse_tree(text, source=source), overrides)


@assume_world_size(1)  # a stored run may have had other ranks than this process
def restore_config(saved: Tree, overrides: Sequence[str] = ()) -> RunConfig:
    """Apply value overrides to a run's saved settings, which may come from an older version, and validate them.

    This runs no user code, unless an override changes a custom model, whose parameters must then be counted again.
    """
    request = read_overrides(overrides)
    errors = list(request.errors)
    for text in (*split_config_dirs(overrides)[0], *(o.text for o in (*request.choices.values(), *request.hydra))):
        errors.append(f"{text}: {ONLY_VALUES}")
    values, value_errors = read_values(request.values.values())
    saved = _add_new_settings(saved)
    tree = copy.deepcopy(saved)
    for key, value in (
        {key: None for key in request.keys_to_unset if get_dotted(tree, key) is not None} | values
    ).items():
        set_dotted(tree, key, value)
    expand_home(tree)
    if (keys := select_recipe_keys(values)) and isinstance(earlier := get_dotted(tree, OVERRIDES_KEY), list):
        set_dotted(tree, OVERRIDES_KEY, [*earlier, *(key for key in keys if key not in earlier)])
    applied = {key: request.values[key].value.strip() for key in values}
    invalid_keys = request.values.keys() - applied.keys()
    errors += value_errors
    run = TreeValidator(tree, applied, saved, is_saved=True, errors=errors, invalid_keys=invalid_keys).validate()
    return with_parameter_counts(run) if any(key.startswith("model.") for key in values) else run


def _add_new_settings(saved: Tree) -> Tree:
    """Return a copy of a saved tree with backward-compatible values for the settings added since it was saved."""
    tree = copy.deepcopy(saved)
    for key, value in get_legacy_defaults().items():
        parent, _, name = key.rpartition(".")
        if name == "name":  # a whole new group
            tree.setdefault(parent, {name: value})
        elif isinstance(section := get_dotted(tree, parent), dict) and find_leaf(
            key, get_dotted(tree, f"{key.split('.')[0]}.name")
        ):
            section.setdefault(name, copy.deepcopy(value))
    if "dynamics" not in tree:
        tree["dynamics"] = read_tree(conf_dir() / "dynamics" / "off.yaml")
    return tree
