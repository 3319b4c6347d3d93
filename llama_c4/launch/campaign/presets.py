"""Format a run's stored config as a preset: an experiment file that composes to the same recipe.

A preset selects built-in config files, and sets the values that the user chose or that differ from those files. It
needs none of the user's files, and all other values still follow a choice such as `model=50m`.
"""

import dataclasses
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from llama_c4.config.composition.cache_defaults import read_cache_settings
from llama_c4.config.composition.custom_sections import reads_size
from llama_c4.config.composition.hydra_compose import (
    compose_defaults,
    compose_hydra,
    get_selected_choices,
    merge_defaults,
    use_as_hydra_config,
)
from llama_c4.config.composition.hydra_files import GLOBAL_GROUPS
from llama_c4.config.composition.interpolation import escape_interpolations, map_text, resolve_settings
from llama_c4.config.composition.tokenizer_defaults import CACHE_KEY, DERIVED_KEYS
from llama_c4.config.conf_files import CONTROL_GROUP, SHAPE_FIELDS, get_model_names, group_choices, split_config_dirs
from llama_c4.config.dotted_keys import flatten_keys, get_dotted, set_dotted
from llama_c4.config.fields import CUSTOM_GROUPS, ENTRY_SCHEMAS, LLAMA_SUBCLASS, get_fields, get_variants, list_tagged
from llama_c4.config.formatting import escape_control_characters
from llama_c4.config.identity import parse_choices
from llama_c4.config.overrides.group_choices import find_variant_choice
from llama_c4.config.overrides.parser import Request, read_overrides
from llama_c4.config.schema import RunConfig
from llama_c4.config.validation.exclusive_keys import TOKENIZER_KEY
from llama_c4.config.validation.validate import VARS_KEY, Tree
from llama_c4.config.yaml_io import write_tree
from llama_c4.run.packed_budget import fits_model

_WANDB_GROUP_KEY = "logging.wandb.group"
_MICRO_BATCH_KEY = "training.micro_batch_size"


def format_preset(config: RunConfig, overrides: Sequence[str], *, comment: str) -> str:
    """Format a run's settings as the YAML text of a preset, without its seed and its folder.

    This reads none of the user's config files and runs none of their code.

    Args:
        config: The run's stored config, which provides the values.
        overrides: The run's overrides. Their keys are written even if they have the default value.
        comment: The text at the top of the file.
    """
    request = read_overrides(split_config_dirs(overrides)[1])
    settings = _spell_as_file(config)
    recorded = _read_built_in_choices(config, request)
    choices = _select_choices(settings, recorded)
    base_overrides = _format_choices(choices)
    if config.model.name == "custom":
        base_overrides.append(f"model._target_={settings['model']['_target_']}")
    base = compose_hydra(base_overrides)

    omitted = _list_omitted_keys(config, request)
    values: Tree = {}
    _copy_settings(settings, _list_chosen_keys(config, request, recorded) - omitted, values)
    _copy_variables_and_size_formulas(request, settings, values)
    # A new value can change a default that interpolates it, so compare again until nothing is added.
    while True:
        previous = write_tree(values)
        _add_differences(settings, _resolve(base, values), values, omitted)
        _copy_settings(settings, _list_rederived_keys(config, values), values)
        if write_tree(values) == previous:
            break

    tree: Tree = {"defaults": [{f"override /{group}": choice} for group, choice in choices.items()]}
    tree |= {name: values.get(name) for name in (*settings, VARS_KEY)}
    header = "".join(f"# {escape_control_characters(line)}\n" for line in comment.splitlines())
    body = write_tree({name: section for name, section in tree.items() if section})
    return f"# @package _global_\n{header}{body}"


def _spell_as_file(config: RunConfig) -> Tree:
    """Convert a config to the form in which users write it, with each `_target_` next to its arguments."""
    settings = map_text(dataclasses.asdict(config), str)  # tuples become lists
    for group in CUSTOM_GROUPS:
        _unfold_arguments(settings[group])
    for key in ENTRY_SCHEMAS:
        for entry in get_dotted(settings, key).values():
            unset_names = [name for name, value in entry.items() if value is None]
            _unfold_arguments(entry)
            for name in unset_names:
                del entry[name]
    return settings


def _unfold_arguments(section: Tree) -> None:
    arguments = section.get("init_args", {})
    for name in list(arguments):
        # Next to the target, a setting of that name would take the value, and null may delete the argument.
        if name not in section and arguments[name] is not None and "." not in name:
            section[name] = arguments.pop(name)
    if section.get("class_path") is not None:
        section["_target_"] = section.pop("class_path")


# --- the defaults list ------------------------------------------------------------------------------------------------


def _read_built_in_choices(config: RunConfig, request: Request) -> dict[str, str]:
    """Return config group → the run's file, for the files that every installation has."""
    choices = {group: override.value for group, override in request.choices.items()}  # older runs recorded none
    for group, (choice, _) in parse_choices(config.run.choices).items():
        choices[group] = choice
    if choices.get("runtime") == "tuned":
        del choices["runtime"]
    return {group: choices[group] for group, names in group_choices().items() if choices.get(group) in names}


def _select_choices(settings: Tree, recorded: Mapping[str, str]) -> dict[str, str]:
    """Select the built-in files to extend. Defaults are omitted, so that a later `recipe=modern` can replace them."""
    # The stored values already include the effects of experiments and controls.
    wanted = {group: choice for group, choice in recorded.items() if group not in (*GLOBAL_GROUPS, CONTROL_GROUP)}
    if "model" not in wanted:
        shape = tuple(settings["model"].get(field) for field in SHAPE_FIELDS)
        sizes = [name for size, name in get_model_names().items() if size == shape]
        experiment = {group: choice for group, choice in recorded.items() if group == "experiment"}
        default_size = get_selected_choices(_format_choices(experiment))["model"]
        wanted["model"] = sizes[0] if sizes else default_size

    defaults = get_selected_choices([])
    choices = {group: choice for group, choice in wanted.items() if choice != defaults.get(group)}
    # One file can select another, as an optimizer does its schedule, so a correction can make another necessary.
    while True:
        selected = get_selected_choices(_format_choices(choices))
        base = compose_defaults(_format_choices(choices))
        corrections = {group: choice for group, choice in wanted.items() if selected.get(group) != choice}
        if not corrections:
            corrections = _correct_variants(settings, base)
        if corrections.items() <= choices.items():
            return choices
        wanted |= corrections
        choices |= corrections


def _correct_variants(settings: Tree, base: Tree) -> dict[str, str]:
    """Select another file for each group whose file has keys that the run lacks, since a preset cannot delete keys."""
    corrections = {}
    for group, info in get_fields(RunConfig).items():
        variants = get_variants(info)
        if not variants or None in variants:
            continue
        name = settings[group]["name"]
        base_name = base[group]["name"]
        if group == "model":  # a custom model keeps the file of its size
            if name in ("llama", LLAMA_SUBCLASS) and base_name != "llama":
                corrections[group] = get_selected_choices([])[group]
            elif name == "speedrun" and base_name != name:
                corrections[group] = name
            continue
        extra_keys = base[group].keys() - settings[group].keys() - {"class_path"}
        if variants[name] is not variants[base_name] or extra_keys:
            corrections[group] = find_variant_choice(group, name)
    return corrections


def _format_choices(choices: Mapping[str, str]) -> list[str]:
    return [f"{group}={choice}" for group, choice in choices.items()]


# --- the values -------------------------------------------------------------------------------------------------------


def _list_omitted_keys(config: RunConfig, request: Request) -> set[str]:
    """List the keys that describe only this one run, or that composition fills in."""
    omitted = {"run", "runtime.seed", *list_tagged("derived")}
    omitted.update(f"{group}.class_path" for group in CUSTOM_GROUPS)
    if _WANDB_GROUP_KEY not in request.values:
        omitted.add(_WANDB_GROUP_KEY)
    splits_batch = getattr(config.topology, "streams", None) == "split"
    is_whole_share = splits_batch and config.training.micro_batch_size == config.model_batch_sequences
    if is_whole_share and _MICRO_BATCH_KEY not in request.values:
        omitted.add(_MICRO_BATCH_KEY)
    return omitted


def _list_chosen_keys(config: RunConfig, request: Request, recorded: Mapping[str, str]) -> set[str]:
    """List the keys to write even if they equal the defaults, which depend on choices such as the model size."""
    keys = {*request.values, *config.run.overrides} - get_fields(RunConfig).keys()
    if "experiment" in recorded:
        defaults, _ = merge_defaults(read_overrides([f"experiment={recorded['experiment']}"]))
        for file in defaults.files:
            if file.group == "experiment":
                keys.update(key for key, value in file.settings.items() if value is not None and "${" not in str(value))
    keys.add("model._target_")
    if config.optim.name == "custom":
        keys.add("optim.weight_decay")
    if config.model.name == "custom":
        keys.discard("model.name")  # next to a target, it would become an argument
    # A file cannot set one element of a list, such as optim.betas.1, so it gets the whole list.
    return {re.sub(r"\.\d+(\..*)?$", "", key) for key in keys if not key.startswith("run.")}


def _list_rederived_keys(config: RunConfig, values: Tree) -> set[str]:
    """List the keys that the model, the tokenizer or the token cache in `values` would otherwise replace."""
    keys = set()
    total_tokens = config.training.total_tokens
    if config.topology.is_packed and total_tokens is not None and not fits_model(total_tokens, config):
        keys.add("training.total_tokens")
    if get_dotted(values, TOKENIZER_KEY) not in (None, "train"):
        keys |= DERIVED_KEYS
    if get_dotted(values, CACHE_KEY) is not None:
        stored = flatten_keys(dataclasses.asdict(config))
        cached = read_cache_settings(config.data.cache_dir)
        keys.update(key for key, value in cached.items() if stored.get(key, value) != value)
    return keys


def _copy_settings(settings: Tree, keys: Collection[str], values: Tree) -> None:
    """Copy some dotted keys to `values`. Skip those that are not settings of the run, such as the user's variables."""
    for key in sorted(keys):
        parent, _, name = key.rpartition(".")
        section = get_dotted(settings, parent)
        if isinstance(section, dict) and name in section:
            set_dotted(values, key, escape_interpolations(section[name]))


def _copy_variables_and_size_formulas(request: Request, settings: Tree, values: Tree) -> None:
    """Copy the overrides of `vars`, and those that compute a setting from the size, so that it follows another size."""
    for key, override in request.values.items():
        if override.prefix == "~":
            continue
        # The overrides may come from someone else's folder, whose text must not reach a resolver such as oc.env.
        is_arithmetic = not re.search(r"\$\{(?!calc:|[\w.]+\})", override.value)
        is_formula = reads_size(override.value) and is_arithmetic and get_dotted(settings, key) is not None
        is_variable = key.startswith(f"{VARS_KEY}.") and "${" not in override.value
        if is_formula or is_variable:
            set_dotted(values, key, override.parse_value())


def _resolve(base: DictConfig, values: Tree) -> Tree:
    """Resolve the settings of the built-in files with `values` on top. Settings without a value are omitted."""
    sections = OmegaConf.masked_copy(base, [str(name) for name in base if name != "hydra"])
    merged: Any = OmegaConf.merge(sections, values)
    with use_as_hydra_config(base):
        return resolve_settings(merged, get_fields(RunConfig))[0]


def _add_differences(wanted: Tree, actual: Tree, values: Tree, omitted: Collection[str], prefix: str = "") -> None:
    """Add to `values` what turns `actual` into `wanted`. This recurses because names may contain dots."""
    for name in dict.fromkeys((*wanted, *actual)):
        key = f"{prefix}{name}"
        value = wanted.get(name)  # null disables an entry of a built-in file
        is_optional = key in ENTRY_SCHEMAS or name == "init_args"
        actual_value = actual.get(name, {} if is_optional else ...)  # `...` equals no value, not even null
        if key in omitted or _is_same(key, value, actual_value):
            continue
        if not isinstance(value, dict):
            values[name] = escape_interpolations(value)
            continue
        is_section = isinstance(actual_value, dict)
        section = values[name] if isinstance(values.get(name), dict) else {}
        _add_differences(value, actual_value if is_section else {}, section, omitted, f"{key}.")
        if section or not is_section:
            values[name] = section


def _is_same(key: str, stored: Any, composed: Any) -> bool:
    if key == CACHE_KEY and isinstance(composed, str):  # a campaign stores the absolute path
        return Path(stored).absolute() == Path(composed).absolute()
    if isinstance(stored, dict):  # the caller compares a section key by key
        return False
    return stored == composed and isinstance(stored, bool) == isinstance(composed, bool)  # because True == 1
