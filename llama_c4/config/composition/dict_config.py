"""Turn a `DictConfig` that the user's own Hydra application composed into a `RunConfig`.

Some keys are mutually exclusive: setting one clears the other's default. For example, setting `training.total_tokens`
unsets the default `training.tokens_per_parameter`. A merged config does not record where its values came from, so a
value counts as explicit if the running application overrides its key or if no built-in file sets the key to that value.
"""

from __future__ import annotations

import copy
from collections.abc import Collection
from typing import Any, cast

from hydra.core.hydra_config import HydraConfig
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf

from llama_c4.config.compose import apply_cache_defaults, apply_presets, compose_defaults, expand_home, restore_config
from llama_c4.config.composition.custom_sections import complete_custom_sections, list_built_in_values
from llama_c4.config.composition.hydra_compose import compose_hydra
from llama_c4.config.composition.interpolation import resolve_settings
from llama_c4.config.composition.source_defaults import apply_source_defaults
from llama_c4.config.composition.tokenizer_defaults import apply_tokenizer_defaults
from llama_c4.config.composition.user_variables import list_extra_nodes, resembles_section
from llama_c4.config.conf_files import CONTROL_GROUP
from llama_c4.config.custom_model import with_parameter_counts
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import ENTRY_SCHEMAS, get_fields
from llama_c4.config.formatting import format_value
from llama_c4.config.schema import RunConfig
from llama_c4.config.validation.exclusive_keys import EXCLUSIVE_KEYS, list_keys_to_unset
from llama_c4.config.validation.validate import TreeValidator
from llama_c4.log import get_logger

logger = get_logger(__name__)


def convert_dict_config(config: DictConfig) -> RunConfig:
    """Convert and validate a config without modifying it. Top-level keys that the application adds are ignored.

    Raises:
        ConfigError: The config is invalid. The message lists every error.
    """
    sections = [name for name in get_fields(RunConfig) if isinstance(OmegaConf.select(config, name), DictConfig)]
    if "preset" not in config and {"model", "optim", "run"} <= {*sections}:  # a run's resolved config.yaml
        tree, unresolved = resolve_settings(config, sections)
        if not unresolved:
            return with_parameter_counts(restore_config(tree))
    if missing := [name for name in get_fields(RunConfig) if name not in (*sections, *ENTRY_SCHEMAS)]:
        raise ConfigError(
            f"the config lacks the sections {', '.join(missing)}. Add `train` to its defaults list and "
            "pkg://llama_c4.conf to hydra.searchpath; see docs/hydra.md."
        )
    original, config = config, copy.deepcopy(config)
    OmegaConf.set_readonly(config, False)
    OmegaConf.set_struct(config, False)
    container: Any = OmegaConf.to_container(config)
    values = flatten_keys({name: container[name] for name in sections})
    hydra = config.get("hydra") or (HydraConfig.get() if HydraConfig.initialized() else None)
    overridden = {text.lstrip("+~").partition("=")[0] for text in hydra.overrides.task} if hydra else set()
    explicit = overridden | {
        key for key, value in values.items() if (key, format_value(value)) not in list_built_in_values()
    }
    _unset_replaced_defaults(config, values, explicit)
    complete_custom_sections(config, explicit=explicit)
    inherited = apply_source_defaults(
        config, lambda: explicit | _list_selected_groups(values), lambda: resolve_settings(config.run, prefix="run.")[0]
    )
    explicit.update(inherited.keys)
    apply_tokenizer_defaults(config, explicit)

    names = [*sections, *filter(resembles_section, list_extra_nodes(config))]
    tree, unresolved = resolve_settings(config, names)
    expand_home(tree)
    if values.get("data.name") != "c4":  # not the default corpus
        explicit.add("data")
    if corpus := apply_cache_defaults(tree, unresolved, explicit):
        default_data = flatten_keys(cast("Any", OmegaConf.to_container(compose_hydra([]).data)))
        changed_data = {name: value for name, value in container["data"].items() if value != default_data.get(name)}
        corpus_defaults: Any = OmegaConf.to_container(compose_hydra([f"data={corpus}"]).data)
        if inherited.keys:  # inherit again, for the new corpus
            config = copy.deepcopy(original)
            OmegaConf.set_readonly(config, False)
            OmegaConf.set_struct(config, False)
        config.data = corpus_defaults | changed_data
        return convert_dict_config(config)
    is_archive = tree["dynamics"].get("gradients") is not None  # only dynamics=archive stores gradients
    choices = {
        CONTROL_GROUP: "NAME",  # a placeholder for messages, if Hydra does not provide the choice
        "dynamics": "archive" if is_archive else "",
        **(hydra.runtime.choices if hydra else {}),
    }
    errors = apply_presets(config, tree, explicit, choices)
    errors += [f"{key} has no value: {reason}" for key, reason in unresolved.items()]
    fallback = copy.deepcopy(tree) | dict(inherited.sections)
    validator = TreeValidator(tree, {}, fallback, is_saved=False, errors=errors, invalid_keys=set(unresolved))
    run = with_parameter_counts(validator.validate())
    inherited.check(run)
    return run


def _list_selected_groups(values: dict[str, Any]) -> set[str]:
    """List the groups whose variant is not the default, which the user must therefore have selected."""
    defaults = flatten_keys(compose_defaults([]))
    return {group for group in get_fields(RunConfig) if values.get(f"{group}.name") != defaults.get(f"{group}.name")}


def is_multirun_job() -> bool:
    """Check whether the caller is a job of a Hydra multirun."""
    return HydraConfig.initialized() and HydraConfig.get().mode == RunMode.MULTIRUN


def _unset_replaced_defaults(config: DictConfig, values: dict[str, Any], explicit: Collection[str]) -> None:
    """Set a default to null if an explicit setting is mutually exclusive with it.

    This logs a warning, because the user may have set that key deliberately, to a value that equals a built-in one.
    """
    values = {key: value for key, value in values.items() if value is not None}
    for key in sorted(values.keys() & explicit):
        for default in list_keys_to_unset({key: values[key]}):
            if default in values and default not in explicit:
                logger.warning(f"{key}={values[key]} replaces {default}={values.pop(default)}")
                OmegaConf.update(config, default, None)
    for quantity, keys in EXCLUSIVE_KEYS.items():
        if len(given := [f"{key}={values[key]}" for key in keys if key in values]) > 1:
            raise ConfigError(f"{' and '.join(given)} each set {quantity}. Set all but one to null.")
