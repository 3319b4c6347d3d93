"""Turn a section that has a `_target_` into the group's `custom` variant, before interpolations are resolved.

A user's file may contain only `_target_` and arguments, and `optim._target_=X` may be given without `optim=custom`.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cache
from typing import Any

from omegaconf import MISSING, DictConfig, OmegaConf

from llama_c4.config.composition.hydra_files import read_package
from llama_c4.config.conf_files import conf_dir, group_choices, sweeps_dir
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.fields import CUSTOM_GROUPS, get_fields, get_variants
from llama_c4.config.formatting import format_value
from llama_c4.config.schema import RunConfig
from llama_c4.config.yaml_io import read_text
from llama_c4.log import get_logger

logger = get_logger(__name__)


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
        node = config._get_node(group, validate_access=False)
        if not isinstance(node, DictConfig) or node._is_none() or node._is_missing() or node._is_interpolation():
            continue
        section: Any = OmegaConf.to_container(node)
        if group in requested or {"_target_", "class_path"} & section.keys():
            user_names = {key.split(".")[1] for key in explicit if key.startswith(f"{group}.")}
            config[group] = _complete_section(group, section, user_names)
            if group == "model":
                preset = OmegaConf.load(conf_dir() / "model" / "_recipe" / "custom.yaml")
                config["preset"] = OmegaConf.merge(preset, config.get("preset") or {})


def _complete_section(group: str, section: dict[str, Any], user_names: set[str]) -> dict[str, Any]:
    variants = get_variants(get_fields(RunConfig)[group])
    defaults, settings = _read_custom_defaults(group), get_fields(variants["custom"])
    is_switched = section.get("name") != "custom"
    if not {"_target_", "class_path"} & section.keys() and section.get("name") in variants:
        # An override replaces the built-in variant for which the user's files were written.
        obsolete = user_names & get_fields(variants[section["name"]]).keys() - settings.keys()
        if ignored := sorted(f"{group}.{name}" for name in obsolete if section[name] is not None):
            logger.warning(f"{group}._target_ replaces {group}={section['name']}, so it ignores {', '.join(ignored)}")
        user_names = user_names - obsolete - {"name"}
    completed = dict(defaults)
    for name, value in section.items():
        is_group_default = (f"{group}.{name}", format_value(value)) in list_built_in_values(group)
        is_replaced = is_switched and is_group_default and group != "model" and defaults.get(name, MISSING) != MISSING
        if name in user_names or name in ("_target_", "class_path") or (name in settings and not is_replaced):
            completed[name] = value
    if completed["class_path"] != defaults["class_path"]:
        if completed["_target_"] == MISSING:
            completed["_target_"] = completed["class_path"]
        completed["class_path"] = defaults["class_path"]
    if is_switched and "name" in user_names and section.get("name") is not None:
        completed["init_args"] = {"name": section["name"], **(completed["init_args"] or {})}
    return completed | {"name": "custom"}


def inherit_model_defaults(config: DictConfig, replaced: DictConfig, explicit: Collection[str]) -> None:
    """Give a custom model the sizes and preset of the model that it replaces in an experiment, in place.

    Otherwise `experiment=demo model=mine` would train on another tokenization than its baseline.
    """
    container: Any = OmegaConf.to_container(replaced)
    for key, value in flatten_keys({name: container.get(name, {}) for name in ("model", "preset")}).items():
        if key not in explicit and key.startswith(("model.vocab_size", "model.context_length", "preset.")):
            OmegaConf.update(config, key, value, force_add=True)


@cache
def _read_custom_defaults(group: str, name: str = "custom") -> dict[str, Any]:
    """Read a built-in file, merged over the files of its group that it includes."""
    settings: Any = OmegaConf.to_container(OmegaConf.load(conf_dir() / group / f"{name}.yaml"))
    included = [_read_custom_defaults(group, entry) for entry in settings.pop("defaults", ()) if entry != "_self_"]
    return {key: value for file in (*included, settings) for key, value in file.items()}


@cache
def list_built_in_values(only_group: str | None = None) -> set[tuple[str, str]]:
    """List the (dotted key, unresolved value) pairs of all built-in files, or of one group's files."""
    pairs = set()
    for group in group_choices() if only_group is None else (only_group,):
        for path in (path for root in (conf_dir(), sweeps_dir()) for path in (root / group).glob("*.yaml")):
            text = read_text(path)
            package = (read_package(text) or group).removeprefix("_global_")
            tree: Any = OmegaConf.to_container(OmegaConf.create(text))
            pairs |= {
                (key, format_value(value)) for key, value in flatten_keys(tree, f"{package}.".lstrip(".")).items()
            }
    return pairs
