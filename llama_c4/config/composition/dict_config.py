"""Turn a `DictConfig` that the user's own Hydra application composed into a `RunConfig`.

A merged config does not record where its values came from, so their origins are reconstructed. A value counts as an
override if the running application overrides its key, or if no built-in file sets the key to that value. Weaker
evidence is Hydra's record of the application's files, and every difference from the defaults. A source or a tokenizer
replaces the remaining values, with a warning.
"""

import copy
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, OmegaConf

from llama_c4.config.composition.choice_record import record_choices
from llama_c4.config.composition.custom_sections import complete_custom_sections, list_built_in_values
from llama_c4.config.composition.draft import Draft
from llama_c4.config.composition.hydra_compose import (
    Composition,
    compose_command,
    compose_defaults,
    compose_hydra,
    get_selected_choices,
)
from llama_c4.config.composition.hydra_files import list_selected_groups, read_package
from llama_c4.config.composition.interpolation import register_resolver, resolve_settings
from llama_c4.config.composition.origins import SetBy, ValueOrigin, list_file_origins, list_keys
from llama_c4.config.composition.tokenizer_defaults import CACHE_KEY, EOS_KEY, VOCAB_KEY
from llama_c4.config.composition.user_variables import list_extra_nodes, resembles_section
from llama_c4.config.conf_files import CONTROL_GROUP, group_choices, is_built_in
from llama_c4.config.custom_model import with_parameter_counts
from llama_c4.config.dotted_keys import flatten_keys, get_dotted
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import ENTRY_SCHEMAS, get_fields
from llama_c4.config.formatting import format_value
from llama_c4.config.removed_settings import delete_removed_settings
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import restore_config
from llama_c4.config.validation.exclusive_keys import EXCLUSIVE_KEYS, REVISION_KEY, TOKENIZER_KEY, list_keys_to_unset
from llama_c4.config.validation.validate import Tree
from llama_c4.config.yaml_io import read_text
from llama_c4.log import get_logger, log_once

logger = get_logger(__name__)


def convert_dict_config(config: DictConfig, finish: Callable[[Callable[[], Draft]], RunConfig]) -> RunConfig:
    """Convert and validate a config without modifying it. Top-level keys that the application adds are ignored.

    Args:
        config: The application's config.
        finish: Completes the config, given a function that creates its draft.

    Raises:
        ConfigError: The config is invalid. The message lists every error.
    """
    register_resolver()
    sections = [name for name in get_fields(RunConfig) if isinstance(OmegaConf.select(config, name), DictConfig)]
    if "preset" not in config and {"model", "optim", "run"} <= {*sections}:  # a run's resolved config.yaml
        tree, unresolved = resolve_settings(config, sections)
        if not unresolved:
            return with_parameter_counts(restore_config(tree))
    if missing := [name for name in get_fields(RunConfig) if name not in (*sections, *ENTRY_SCHEMAS)]:
        raise ConfigError(
            f"the config lacks the sections {', '.join(missing)}. Add `train` to its defaults list and "
            "pkg://llama_c4.conf to hydra.searchpath; see docs/configuration.md."
        )
    return finish(partial(_ApplicationDraft, config, sections))


class _ApplicationDraft(Draft):
    """The draft of an application's config, which has the given sections of `RunConfig`."""

    def __init__(self, original: DictConfig, sections: list[str]) -> None:
        self._original = original
        self._sections = sections
        config = _copy_writable(original)
        delete_removed_settings(config)  # Hydra itself has read the files, such as runtime/tuned.yaml
        container: Any = OmegaConf.to_container(config)
        values = flatten_keys({name: container[name] for name in sections})
        self._given_data = container["data"]

        hydra: Any = config.get("hydra")
        if not hydra:
            hydra = HydraConfig.get() if HydraConfig.initialized() else None
        self._hydra = hydra
        overrides = hydra.overrides.task if hydra else []
        overridden = {text.lstrip("+~").partition("=")[0] for text in overrides}

        explicit = set(overridden)
        for key, value in values.items():
            if (key, format_value(value)) not in list_built_in_values():
                explicit.add(key)
        _unset_replaced_defaults(config, values, explicit)
        complete_custom_sections(config, explicit=explicit)

        differences, selected = _find_differences(values, hydra, overridden)
        for key, value in flatten_keys(container.get("preset") or {}, "preset.").items():
            if key in differences or (key, format_value(value)) not in list_built_in_values():
                explicit.add(key)
        if values.get("data.padded_rows") and not explicit & {TOKENIZER_KEY, REVISION_KEY}:
            differences.discard(TOKENIZER_KEY)  # from a built-in experiment, whose vocabulary size must be kept
        if values.get("data.name") != "c4":  # not the default corpus
            explicit.add("data")
        origins = [ValueOrigin(SetBy.OVERRIDE, explicit), ValueOrigin(SetBy.DIFFERENCE, differences)]
        self._overridden = overridden
        self._files = selected.defaults.files
        super().__init__(config, origins + list_file_origins(selected), choices=selected.defaults.choices)

        tree, _ = resolve_settings(config, sections)
        self._given = self._derived = flatten_keys(tree)

    @property
    def _has_source(self) -> bool:
        return any(origin.set_by is SetBy.SOURCE for origin in self.origins)

    def resolve(self) -> tuple[Tree, dict[str, str]]:
        misspelled = filter(resembles_section, list_extra_nodes(self.config))
        tree, unresolved = resolve_settings(self.config, [*self._sections, *misspelled])
        self._derived = flatten_keys(tree)
        return tree, unresolved

    def with_corpus(self, corpus: str) -> Draft:
        default_section: Any = OmegaConf.to_container(compose_hydra([]).data)
        default_data = flatten_keys(default_section)
        changed_data = {name: value for name, value in self._given_data.items() if value != default_data.get(name)}
        corpus_defaults: Any = OmegaConf.to_container(compose_hydra([f"data={corpus}"]).data)
        # The source's settings are inherited again, for the new corpus.
        config = _copy_writable(self._original) if self._has_source else self.config
        config.data = corpus_defaults | changed_data
        return _ApplicationDraft(config, self._sections)

    def get_choices(self, tree: Tree) -> Mapping[str, str]:
        is_archive = tree["dynamics"].get("gradients") is not None  # only dynamics=archive stores gradients
        choices = {
            CONTROL_GROUP: "NAME",  # a placeholder for messages, if Hydra does not provide the choice
            "dynamics": "archive" if is_archive else "",
        }
        if self._hydra:
            choices.update(self._hydra.runtime.choices)
        return choices

    def record_choices(self, tree: Tree) -> Mapping[str, list[str]]:
        choices = self._hydra.runtime.choices if self._hydra else {}
        built_in = {group for group, choice in choices.items() if choice in group_choices().get(group, ())}
        files = [file for file in self._files if file.group in built_in]
        return record_choices(tree, choices, files, self._overridden)

    def get_fallback(self, tree: Tree) -> Tree:
        return copy.deepcopy(tree)

    def warn_of_replaced_values(self) -> None:
        given, derived = self._given, self._derived
        if self._has_source:
            provider = "source"
            keys = given.keys() - {"training.source_digest"}
        else:
            provider = "tokenizer"
            keys = given.keys() & {CACHE_KEY, EOS_KEY, VOCAB_KEY}
        keys -= list_keys(self.origins, SetBy.OVERRIDE, SetBy.DIFFERENCE)
        keys -= self.replaced_defaults.keys()

        changes = ""
        for key in sorted(keys):
            if derived.get(key, given[key]) != given[key]:
                changes += f"\n  {key}: {format_value(given[key])} → {format_value(derived[key])}"
        if changes:
            log_once(
                logger.warning,
                "these settings have their default values in the DictConfig, so they are taken from the "
                f"{provider}:{changes}\nTo keep a default, pass it as an "
                "override: on your application's command line, to hydra.compose(…, return_hydra_config=True) or to "
                "llama_c4.compose.",
            )


def _copy_writable(config: DictConfig) -> DictConfig:
    config = copy.deepcopy(config)
    OmegaConf.set_readonly(config, False)
    OmegaConf.set_struct(config, False)
    return config


def _unset_replaced_defaults(config: DictConfig, values: dict[str, Any], explicit: Collection[str]) -> None:
    """Set a default to null if an explicit setting is mutually exclusive with it.

    This logs a warning, because the user may have set that key deliberately, to a value that equals a built-in one.
    """
    values = {key: value for key, value in values.items() if value is not None}
    for key in sorted(values.keys() & explicit):
        for default in list_keys_to_unset({key: values[key]}):
            if default in values and default not in explicit:
                default_value = values.pop(default)
                log_once(logger.warning, f"{key}={values[key]} replaces {default}={default_value}")
                OmegaConf.update(config, default, None)
    for quantity, keys in EXCLUSIVE_KEYS.items():
        given = [f"{key}={values[key]}" for key in keys if key in values]
        if len(given) > 1:
            raise ConfigError(f"{' and '.join(given)} each set {quantity}. Set all but one to null.")


def _find_differences(
    values: Mapping[str, Any], hydra: DictConfig | None, overridden: set[str]
) -> tuple[set[str], Composition]:
    """Find the keys and groups that the application sets, or that differ from the built-in files.

    Args:
        values: Dotted key → unresolved value.
        hydra: Hydra's own node, if it is available.
        overridden: The keys and groups on the application's command line.

    Returns:
        These keys and groups, and the composition of the built-in files that the user has selected.
    """
    chosen = set(overridden)
    if hydra:
        chosen.update(_list_file_keys(hydra))
    recorded = hydra.runtime.choices if hydra else {}
    default_choices = get_selected_choices([])
    defaults = compose_defaults([])

    choices = []
    for group, options in group_choices().items():
        if "/" in group or group == "sweep":
            continue
        choice = recorded.get(group)
        name = values.get(f"{group}.name")
        # Prefer the choice that Hydra recorded. Otherwise infer it from a changed variant, such as optim.name=sgd.
        is_selected = group in chosen or choice != default_choices.get(group)
        if choice is not None and is_selected:
            chosen.add(group)
        elif name != get_dotted(defaults, f"{group}.name"):
            chosen.add(group)
            choice = name
        if group in chosen and choice in options:
            choices.append(f"{group}={choice}")

    selected = compose_command(choices)
    selected_tree: Any = OmegaConf.to_container(selected.config)
    built_in = flatten_keys(selected_tree)
    differing = {key for key, value in values.items() if key not in built_in or built_in[key] != value}
    return chosen | differing, selected


def _list_file_keys(hydra: DictConfig) -> Iterator[str]:
    """Yield the keys and groups that are set in the application's primary config and in its selected group files."""
    names = [("", OmegaConf.select(hydra, "job.config_name"))]
    names += [(group, choice) for group, choice in hydra.runtime.choices.items() if not group.startswith("hydra/")]
    sources = hydra.runtime.get("config_sources") or ()
    folders = [Path(source.path) for source in sources if source.schema == "file"]

    for group, name in names:
        stem = str(name).removesuffix(".yaml")
        candidates = [folder / group / f"{stem}.yaml" for folder in folders]
        path = next(filter(Path.is_file, candidates), None)
        if path is None or is_built_in(path):
            continue
        text = read_text(path)
        tree: Any = OmegaConf.to_container(OmegaConf.create(text))
        if not isinstance(tree, dict):
            continue
        for selected_group in list_selected_groups(tree.pop("defaults", None)):
            yield selected_group.partition("@")[0]
        package = (read_package(text) or group.replace("/", ".")).removeprefix("_global_")
        yield from flatten_keys(tree, f"{package}.".lstrip("."))
