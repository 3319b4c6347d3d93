"""Turn a `DictConfig` that the user's own Hydra application composed into a `RunConfig`.

Some keys are mutually exclusive: setting one clears the other's default. For example, setting `training.total_tokens`
unsets the default `training.tokens_per_parameter`. A merged config does not record where its values came from, so a
value counts as explicit if the running application overrides its key or if no built-in file sets the key to that value.
A source or a tokenizer replaces only the values that `user_choices.py` cannot attribute to the user, with a warning.

Reconstruct which settings of a `DictConfig` the user has chosen, so that derived defaults do not replace them.

The evidence is Hydra's record of the overrides and files, if there is one, and every difference from the defaults.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from hydra.core.hydra_config import HydraConfig
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf

from llama_c4.config.compose import (
    apply_cache_defaults,
    apply_presets,
    compose_defaults,
    expand_home,
    get_selected_choices,
    restore_config,
)
from llama_c4.config.composition.custom_sections import complete_custom_sections, list_built_in_values
from llama_c4.config.composition.hydra_compose import Composition, compose_command, compose_hydra, is_built_in
from llama_c4.config.composition.hydra_files import read_package
from llama_c4.config.composition.interpolation import resolve_settings
from llama_c4.config.composition.source_defaults import Inherited, apply_source_defaults, list_chosen_settings
from llama_c4.config.composition.tokenizer_defaults import (
    CACHE_KEY,
    EOS_KEY,
    VOCAB_KEY,
    apply_tokenizer_defaults,
    list_chosen_keys,
)
from llama_c4.config.composition.user_variables import list_extra_nodes, resembles_section
from llama_c4.config.conf_files import CONTROL_GROUP, group_choices
from llama_c4.config.custom_model import with_parameter_counts
from llama_c4.config.dotted_keys import flatten_keys, get_dotted
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import ENTRY_SCHEMAS, get_fields
from llama_c4.config.formatting import format_value
from llama_c4.config.schema import RunConfig
from llama_c4.config.validation.exclusive_keys import EXCLUSIVE_KEYS, REVISION_KEY, TOKENIZER_KEY, list_keys_to_unset
from llama_c4.config.validation.validate import TreeValidator
from llama_c4.config.yaml_io import read_text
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
    hydra: Any = config.get("hydra") or (HydraConfig.get() if HydraConfig.initialized() else None)
    explicit = list_overridden(hydra) | {
        key for key, value in values.items() if (key, format_value(value)) not in list_built_in_values()
    }
    _unset_replaced_defaults(config, values, explicit)
    complete_custom_sections(config, explicit=explicit)
    chosen, selected = find_user_choices(values, hydra)
    if values.get("data.padded_rows") and not explicit & {TOKENIZER_KEY, REVISION_KEY}:
        chosen.discard(TOKENIZER_KEY)  # it comes from a built-in experiment, whose vocabulary size must be kept
    chosen |= explicit
    given = flatten_keys(resolve_settings(config, sections)[0])
    inherited = apply_source_defaults(
        config, lambda: chosen | list_chosen_settings(selected), lambda: resolve_settings(config.run, prefix="run.")[0]
    )
    has_source = inherited != Inherited()
    explicit.update(inherited.keys)
    apply_tokenizer_defaults(config, list_chosen_keys(config, {*chosen, *inherited.keys}, selected.defaults.files))

    names = [*sections, *filter(resembles_section, list_extra_nodes(config))]
    tree, unresolved = resolve_settings(config, names)
    derived = flatten_keys(tree)
    expand_home(tree)
    if values.get("data.name") != "c4":  # not the default corpus
        explicit.add("data")
    if corpus := apply_cache_defaults(tree, unresolved, explicit):
        default_data = flatten_keys(cast("Any", OmegaConf.to_container(compose_hydra([]).data)))
        changed_data = {name: value for name, value in container["data"].items() if value != default_data.get(name)}
        corpus_defaults: Any = OmegaConf.to_container(compose_hydra([f"data={corpus}"]).data)
        if has_source:  # inherit again, for the new corpus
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
    _report_replaced_values(given, derived, chosen, has_source=has_source)
    return run


def _report_replaced_values(
    given: dict[str, Any], derived: dict[str, Any], chosen: Collection[str], *, has_source: bool
) -> None:
    """Warn of the values that a source or a tokenizer has replaced, because the user may have meant a default."""
    keys = given.keys() - {"training.source_digest"} if has_source else given.keys() & {CACHE_KEY, EOS_KEY, VOCAB_KEY}
    changes = [
        f"\n  {key}: {format_value(given[key])} → {format_value(derived[key])}"
        for key in sorted(keys)
        if key not in chosen and derived.get(key, given[key]) != given[key]
    ]
    if changes:
        logger.warning(
            f"these settings have their default values in the DictConfig, so they are taken from the "
            f"{'source' if has_source else 'tokenizer'}:{''.join(changes)}\nTo keep a default, pass it as an override: "
            "on your application's command line, to hydra.compose(…, return_hydra_config=True) or to llama_c4.compose."
        )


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


def list_overridden(hydra: DictConfig | None) -> set[str]:
    """List the keys and groups on the application's command line."""
    return {text.lstrip("+~").partition("=")[0] for text in hydra.overrides.task} if hydra else set()


def find_user_choices(values: Mapping[str, Any], hydra: DictConfig | None) -> tuple[set[str], Composition]:
    """Find the keys and groups that the user has set.

    Args:
        values: Dotted key → unresolved value.
        hydra: Hydra's own node, if it is available.
    Returns:
        These keys and groups, and the composition of the built-in files that the user has selected.
    """
    chosen = list_overridden(hydra) | set(_list_file_keys(hydra) if hydra else ())
    recorded = hydra.runtime.choices if hydra else {}
    default_choices, defaults = get_selected_choices([]), compose_defaults([])
    choices = []
    for group, options in group_choices().items():
        if "/" in group or group == "sweep":
            continue
        choice, name = recorded.get(group), values.get(f"{group}.name")
        if choice is not None and (group in chosen or choice != default_choices.get(group)):
            chosen.add(group)
        elif name != get_dotted(defaults, f"{group}.name"):
            chosen.add(group)
            choice = name
        if group in chosen and choice in options:
            choices.append(f"{group}={choice}")
    selected = compose_command(choices)
    built_in = flatten_keys(cast("Any", OmegaConf.to_container(selected.config)))
    return chosen | {key for key, value in values.items() if key not in built_in or built_in[key] != value}, selected


def _list_file_keys(hydra: DictConfig) -> Iterator[str]:
    """Yield the keys and groups that are set in the application's primary config and in its selected group files."""
    names = [("", OmegaConf.select(hydra, "job.config_name"))]
    names += [(group, choice) for group, choice in hydra.runtime.choices.items() if not group.startswith("hydra/")]
    folders = [Path(source.path) for source in hydra.runtime.get("config_sources") or () if source.schema == "file"]
    for group, name in names:
        paths = (folder / group / f"{str(name).removesuffix('.yaml')}.yaml" for folder in folders)
        if (path := next(filter(Path.is_file, paths), None)) is None or is_built_in(path):
            continue
        text = read_text(path)
        tree: Any = OmegaConf.to_container(OmegaConf.create(text))
        if not isinstance(tree, dict):
            continue
        entries = (key for entry in tree.pop("defaults", None) or () if isinstance(entry, dict) for key in entry)
        yield from (entry.split()[-1].strip("/").partition("@")[0] for entry in entries)
        package = (read_package(text) or group.replace("/", ".")).removeprefix("_global_")
        yield from flatten_keys(tree, f"{package}.".lstrip("."))
