"""Turn a section that has a `_target_` into the group's `custom` variant, before interpolations are resolved.

A user's file may contain only `_target_` and arguments, and `optim._target_=X` may be given without `optim=custom`.
The settings of the built-in model that a custom model replaces move to `preset.model`. A subclass of Llama takes them
back, and other models may interpolate them.
"""

import re
from collections.abc import Collection, Mapping
from functools import cache
from typing import Any

from omegaconf import MISSING, DictConfig, OmegaConf

from llama_c4.config.composition.hydra_files import LoadedFile, read_package
from llama_c4.config.composition.interpolation import read_unresolved
from llama_c4.config.conf_files import SHAPE_FIELDS, conf_dir, group_choices, sweeps_dir
from llama_c4.config.custom_model import needs_llama_config
from llama_c4.config.dotted_keys import flatten_keys, get_dotted
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import (
    CUSTOM_GROUPS,
    CUSTOM_VARIANTS,
    LLAMA_SUBCLASS,
    RULE_KEY,
    get_fields,
    get_sections,
    get_variants,
    leaves,
)
from llama_c4.config.formatting import format_value
from llama_c4.config.instantiate import rejects_argument
from llama_c4.config.schema import IMPORT_PATH, LlamaConfig, RunConfig, SpeedrunConfig
from llama_c4.config.validation.custom_arguments import is_unset_setting
from llama_c4.config.yaml_io import read_text
from llama_c4.log import get_logger, log_once

logger = get_logger(__name__)

SIZE_KEY = "preset.model"
"""The settings of the selected size, except for the vocabulary size and context length, which stay in `model`."""
_SIZE_PRESET_KEY = "preset.for_llama"
"""The hyperparameters of the default size, if no size is selected. Only a subclass of Llama takes them."""
_TARGET_NAMES = ("_target_", "class_path")
"""The two keys that name a class: users write `_target_`, and a saved config has `class_path`."""


def complete_custom_sections(config: DictConfig, *, explicit: Collection[str], requested: Collection[str] = ()) -> None:
    """Add the defaults of `GROUP=custom` to each section that names a target, in place.

    Built-in values that belong to another variant are removed, such as AdamW's betas or the demo's `model.init_std`.
    Otherwise they would be passed to the target. A model keeps the vocabulary size, context length and preset of the
    selected size, and an optimizer keeps the learning rate.

    Args:
        explicit: Dotted keys that the user's files set.
        requested: Groups whose target is set by an override that has not been applied yet.
    """
    for group in CUSTOM_GROUPS:
        node = read_unresolved(config, group)
        if not isinstance(node, DictConfig):
            continue
        section: Any = OmegaConf.to_container(node)
        if not isinstance(section, dict):  # null, ??? or an interpolation
            continue
        has_target = any(name in section for name in _TARGET_NAMES)
        if not has_target and group not in requested:
            continue

        user_names = {key.split(".")[1] for key in explicit if key.startswith(f"{group}.")}
        config[group] = _complete_section(group, section, user_names)
        if group == "model":
            preset = OmegaConf.load(conf_dir() / "model" / "_recipe" / "custom.yaml")
            config["preset"] = OmegaConf.merge(preset, config.get("preset") or {})
            _keep_size(config, section)

    rule = OmegaConf.select(config, RULE_KEY, throw_on_resolution_failure=False)
    if isinstance(rule, DictConfig) and "class_path" in rule and OmegaConf.is_missing(rule, "_target_"):
        del rule["_target_"]  # a file gives the rule of topology=custom in its stored form


def _keep_size(config: DictConfig, section: dict[str, Any]) -> None:
    """Store the settings of the built-in model whose files are part of a `model` section, if there is one."""
    for name, schema in {"llama": LlamaConfig, "speedrun": SpeedrunConfig}.items():
        fields = get_fields(schema)
        required = [key for key, info in fields.items() if info.is_required() and key not in SHAPE_FIELDS]
        if all(key in section for key in required):
            size_keys = section.keys() - {"vocab_size", "context_length"}
            size = {key: section[key] for key in fields if key in size_keys}
            OmegaConf.update(config, SIZE_KEY, size | {"name": name}, merge=False, force_add=True)


def restore_size(config: DictConfig, files: Collection[LoadedFile]) -> None:
    """Restore the settings of the size that a file has overwritten, as with `num_layers: ${preset.model.num_layers}`.

    If the other files disagree on a value, the interpolation stays recursive and is reported.
    """
    size: Any = OmegaConf.to_container(OmegaConf.select(config, SIZE_KEY, default=OmegaConf.create()))
    for name, merged_value in size.items():
        if not reads_size(merged_value):
            continue
        key = f"model.{name}"
        values = [file.settings[key] for file in files if key in file.settings]
        plain_values = [value for value in values if not reads_size(value)]
        if plain_values and plain_values.count(plain_values[0]) == len(plain_values):
            OmegaConf.update(config, f"{SIZE_KEY}.{name}", plain_values[0])


def reads_size(value: object) -> bool:
    """Check whether an unresolved value interpolates a setting of the selected size."""
    return f"${{{SIZE_KEY}." in str(value)


def _complete_section(group: str, section: dict[str, Any], user_names: set[str]) -> dict[str, Any]:
    """Merge a section over the defaults of `GROUP=custom`, and drop what belongs to a built-in variant.

    For example, `optim: {name: adamw, beta1: 0.9, _target_: my.Lion, rank: 4}`, of which the user wrote the last two
    keys, becomes the content of optim/custom.yaml with `_target_: my.Lion` and `rank: 4`.

    Args:
        group: The section's name, such as `optim`.
        section: The unresolved values of all files, both built-in and the user's.
        user_names: The keys of `section` that the user's files set.
    """
    schemas = get_variants(get_fields(RunConfig)[group])
    old_variant = section.get("name")
    was_custom = old_variant in CUSTOM_VARIANTS and old_variant in schemas
    new_variant = old_variant if was_custom else "custom"
    defaults = _read_custom_defaults(group)
    custom_fields = get_fields(schemas[new_variant])

    # If only the command line names the target, the user's files were written for the old variant. Their values for
    # that variant's own settings, such as AdamW's beta1, are not arguments of the target.
    files_name_target = any(name in section for name in _TARGET_NAMES)
    if not files_name_target and old_variant in schemas:
        dropped_fields = get_fields(schemas[old_variant]).keys() - custom_fields.keys()
        ignored_names = user_names & dropped_fields
        if group != "model":  # a subclass of Llama takes them back, so `follow_size` warns for models
            _warn_of_ignored(group, section, ignored_names)
        user_names = user_names - ignored_names - {"name"}

    # Keep all that the user wrote. Of the built-in files' values, keep only settings that the custom variant has too.
    completed = dict(defaults)
    for name, value in section.items():
        if name in user_names or name in _TARGET_NAMES:
            completed[name] = value
        elif name in custom_fields:
            is_reset = not was_custom and _prefers_custom_default(group, name, value)
            if not is_reset:
                completed[name] = value
    completed["name"] = new_variant

    # class_path must stay an interpolation of _target_, so a class that a file gives as class_path moves to _target_.
    if completed["class_path"] != defaults["class_path"]:
        if completed["_target_"] == MISSING:
            completed["_target_"] = completed["class_path"]
        completed["class_path"] = defaults["class_path"]

    # In a user's `{_target_: my.Lion, name: fast}`, `name` is an argument of the target, not a variant.
    name_argument = section.get("name") if "name" in user_names else None
    if name_argument is not None and not was_custom:
        other_arguments = completed["init_args"] or {}
        completed["init_args"] = {"name": name_argument, **other_arguments}
    return completed


def _prefers_custom_default(group: str, name: str, value: Any) -> bool:
    """Check whether the default of `GROUP=custom` replaces a value that was merged for a built-in variant.

    It replaces a value that occurs in the group's own files, such as AdamW's weight decay. Any other value, such as a
    learning rate that only an experiment sets, is kept.
    """
    if group == "model":  # a custom model keeps the vocabulary size and context length of the selected size
        return False
    has_custom_default = _read_custom_defaults(group).get(name, MISSING) != MISSING
    is_group_default = (f"{group}.{name}", format_value(value)) in list_built_in_values(group)
    return has_custom_default and is_group_default


def _warn_of_ignored(group: str, section: dict[str, Any], names: Collection[str]) -> None:
    ignored_keys = sorted(f"{group}.{name}" for name in names if section[name] is not None)
    if ignored_keys:
        ignored = ", ".join(ignored_keys)
        log_once(logger.warning, f"{group}._target_ replaces {group}={section['name']}, so it ignores {ignored}")


def inherit_model_defaults(
    config: DictConfig, replaced: DictConfig, explicit: Collection[str], *, is_selected: bool
) -> None:
    """Give a custom model's file the size and preset of the model that it replaces, in place.

    Otherwise `experiment=demo model=mine` would train on another tokenization than its baseline.

    Args:
        is_selected: Whether an experiment selects the replaced model, which is otherwise the default size.
    """
    container: Any = OmegaConf.to_container(replaced)
    preset = container.get("preset", {})
    size = preset.pop("model", None)
    default_preset = preset.pop("for_llama", None)
    if not default_preset and not is_selected:
        default_preset = preset

    if OmegaConf.select(config, SIZE_KEY) is None:
        _keep_size(config, container["model"])
        if size:
            OmegaConf.update(config, SIZE_KEY, size, merge=False, force_add=True)
        if default_preset:
            OmegaConf.update(config, _SIZE_PRESET_KEY, default_preset, merge=False, force_add=True)

    if not is_selected:
        return
    for key, value in flatten_keys({"model": container["model"], "preset": preset}).items():
        if key not in explicit and key.startswith(("model.vocab_size", "model.context_length", "preset.")):
            OmegaConf.update(config, key, value, force_add=True)


def follow_size(config: DictConfig, explicit: Collection[str], *, runs_user_code: bool) -> bool:
    """Give a subclass of Llama the settings of the selected size, in place. Return whether it needed them.

    Args:
        explicit: Dotted keys that the user has set.
        runs_user_code: Import the model's class. Otherwise only `model.name=llama_subclass` marks a subclass.

    Raises:
        ConfigError: The model is a subclass of Llama, but the selected size is not a Llama's.
    """
    model: Any = OmegaConf.to_container(config.model) if OmegaConf.is_dict(config.get("model")) else {}
    if model.get("name") not in CUSTOM_VARIANTS or "class_path" not in model:
        return False
    is_marked_subclass = model["name"] == LLAMA_SUBCLASS
    if is_marked_subclass and model.keys() >= {*SHAPE_FIELDS, "rope_theta"}:  # a saved config already has its size
        return False

    size: Any = OmegaConf.to_container(OmegaConf.select(config, SIZE_KEY, default=OmegaConf.create()))
    path = str(OmegaConf.select(config, "model.class_path", throw_on_resolution_failure=False))
    has_own_config = any(re.match(r"(init_args\.)?(config|_args_)\b", key) for key in flatten_keys(model))
    may_inspect_class = runs_user_code and not has_own_config and re.fullmatch(IMPORT_PATH, path)
    is_subclass = is_marked_subclass or (may_inspect_class and needs_llama_config(path))
    if not is_subclass:
        # Any other class gets only those settings of the size that its section contains or interpolates.
        unused = [name for name in size.keys() - model.keys() if f"{SIZE_KEY}.{name}" not in str(model)]
        _warn_of_ignored("model", size, [name for name in unused if f"model.{name}" in explicit])
        return False

    if size.get("name") != "llama":
        raise ConfigError(f"model._target_={path}: a subclass of Llama needs the size of a Llama. Select model=20m.")
    config.model = OmegaConf.merge(size, model, {"name": LLAMA_SUBCLASS})
    for name, value in OmegaConf.select(config, _SIZE_PRESET_KEY, default={}).items():
        if f"preset.{name}" not in explicit:
            config.preset[name] = value
    return True


def list_unknown_arguments(
    tree: dict[str, Any], applied: Mapping[str, str], files: Mapping[str, LoadedFile]
) -> list[str]:
    """List the built-in variants' settings that are left in a custom section whose target does not take them.

    This imports a target only if an override makes such a setting null, or a file that names no target sets it.

    Args:
        tree: The resolved settings.
        applied: Dotted key → unparsed value of the overrides.
        files: Dotted key → the file that sets it.
    """
    arguments = []
    for key in (*files, *applied):
        group, _, path = key.partition(".")
        name = path.partition(".")[0]
        is_setting = key in leaves() or key in get_sections()
        if group not in CUSTOM_GROUPS or not is_setting or get_dotted(tree, f"{group}.name") not in CUSTOM_VARIANTS:
            continue
        section = tree[group]
        schema = get_variants(get_fields(RunConfig)[group]).get(section["name"])
        if schema is None or name not in section or name in get_fields(schema):
            continue
        if is_unset_setting(f"{group}.{name}", section[name]):  # never passed to the target
            continue
        is_leftover = applied[key] == "null" if key in applied else f"{group}._target_" not in files[key].settings
        if is_leftover and rejects_argument(group, str(section.get("_target_")), name):
            arguments.append(f"{group}.{name}")
    return list(dict.fromkeys(arguments))


@cache
def _read_custom_defaults(group: str, name: str = "custom") -> dict[str, Any]:
    """Read a built-in file, merged over the files of its group that it includes."""
    settings: Any = OmegaConf.to_container(OmegaConf.load(conf_dir() / group / f"{name}.yaml"))
    included: dict[str, Any] = {}
    for entry in settings.pop("defaults", ()):
        if entry != "_self_":
            included |= _read_custom_defaults(group, entry)
    return included | settings


@cache
def list_built_in_values(only_group: str | None = None) -> set[tuple[str, str]]:
    """List the (dotted key, unresolved value) pairs of all built-in files, or of one group's files."""
    pairs = set()
    groups = list(group_choices()) if only_group is None else [only_group]
    for group in groups:
        paths = [*(conf_dir() / group).glob("*.yaml"), *(sweeps_dir() / group).glob("*.yaml")]
        preset_paths = list((conf_dir() / group).glob("_recipe/*.yaml"))
        for path in paths + preset_paths:
            text = read_text(path)
            default_package = "preset" if path in preset_paths else group
            package = (read_package(text) or default_package).removeprefix("_global_")
            tree: Any = OmegaConf.to_container(OmegaConf.create(text))
            prefix = f"{package}.".lstrip(".")
            for key, value in flatten_keys(tree, prefix).items():
                pairs.add((key, format_value(value)))
    return pairs
