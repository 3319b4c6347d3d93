"""Give the classes that a run names the arguments that they had in its source.

The source's config is untrusted, so only plain values are copied. An interpolation counts as code.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from omegaconf import DictConfig, OmegaConf

from llama_c4.config.budget import BOUNDARY_KEY
from llama_c4.config.dotted_keys import flatten_keys, get_dotted
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import CUSTOM_GROUPS, ENTRY_SCHEMAS, RULE_KEY, has_tag
from llama_c4.config.formatting import format_value
from llama_c4.config.identity import select_settings
from llama_c4.config.instantiate import TARGET_KEY
from llama_c4.config.schema import CustomScheduleConfig, RunConfig
from llama_c4.run.checks.estimate import build_plan_without_schedule_checks
from llama_c4.storage.checkpoint.json_records import Origin
lazy from llama_c4.optim.custom.schedule import LENGTH_ARGUMENTS

_CODE_ARGUMENT = re.compile(r"_target_|class_path|remote_code|auto_map|_implementation")
"""Names of arguments with which Hydra or transformers load code."""
_ABSENT: Any = sentinel("_ABSENT")


@dataclass(frozen=True)
class Selection:
    """The keys that a run's command sets, as users write them.

    Attributes:
        chosen: The keys and groups that the source must not replace.
        repeated: The keys that are set only by repeated files; see `repeated_files`.
        in_files: The chosen keys that the user's files set.
    """

    chosen: set[str]
    repeated: set[str] = field(default_factory=set)
    in_files: set[str] = field(default_factory=set)


def _read_class_path(section: object) -> object:
    """Return the class that a section of an unvalidated config names, or None."""
    if not isinstance(section, DictConfig):
        return None
    target = OmegaConf.select(section, TARGET_KEY, throw_on_resolution_failure=False)
    return target or OmegaConf.select(section, "class_path", throw_on_resolution_failure=False)


def inherit_arguments(config: DictConfig, origin: Origin, parent: RunConfig, selection: Selection) -> list[str]:
    """Copy the arguments of each of the source's classes that the config names too, in place.

    Returns:
        A warning for each class whose new or edited file omits arguments, perhaps to get their defaults.

    Raises:
        ConfigError: An argument selects code, and the user has neither repeated nor replaced it.
    """
    if origin.kind == "branch":
        _remove_disabled_entries(config, origin, selection)
    merger = _ArgumentMerger(selection)
    warnings = []
    for stored_key, stored in list_sections(origin):
        key = _find_written_key(config, stored_key)
        section = OmegaConf.select(config, key, throw_on_resolution_failure=False)
        if not isinstance(section, DictConfig) or _read_class_path(section) != stored["class_path"]:
            continue
        arguments = stored["init_args"]
        if key == "lr_schedule":
            arguments = _drop_old_horizon(arguments, config, parent)
        written: Any = OmegaConf.to_container(section)
        merger.added.clear()
        merged = merger.merge_section(key, written, {**stored, "init_args": arguments})
        OmegaConf.update(config, key, merged, merge=False)
        if merger.added and selection.in_files & {f"{key}.{TARGET_KEY}", f"{key}.class_path"}:
            warnings.append(
                f"this run inherits {', '.join(merger.added)}, which your file for {stored['class_path']} omits. "
                f"To use the class's defaults instead, add '{key}.init_args={{}}'."
            )
    if merger.missing:
        raise ConfigError(
            f"training.{origin.kind}_from={origin.source}: the source was trained with {', '.join(merger.missing)}. A "
            "stored config never runs code or reads a variable, so repeat these arguments, or set them to other values "
            "such as null."
        )
    return warnings


def _drop_old_horizon(arguments: Mapping[str, Any], config: DictConfig, parent: RunConfig) -> Mapping[str, Any]:
    """Drop the parent's number of updates if the branch's may differ, so that the trainer provides that instead."""
    recipe = select_settings(parent, "recipe")
    keys = [key for key in recipe if key.startswith("training.") and not has_tag(key, "not_inherited")]
    if config.training.epoch_boundary == "auto":  # it continues the parent's batches
        keys = [key for key in keys if key != BOUNDARY_KEY]
    if all(OmegaConf.select(config, key, throw_on_resolution_failure=False) == recipe[key] for key in keys):
        return arguments

    num_updates = build_plan_without_schedule_checks(parent).num_updates
    return {name: value for name, value in arguments.items() if name not in LENGTH_ARGUMENTS or value != num_updates}


def describe_old_horizons(parent: RunConfig, run: RunConfig, chosen: Collection[str]) -> Iterator[str]:
    """Describe a branch's inherited schedule arguments that may be a horizon, but that the trainer cannot provide."""
    if run.training.branch_from is None or not isinstance(run.lr_schedule, CustomScheduleConfig):
        return
    old_count = build_plan_without_schedule_checks(parent).num_updates
    new_count = build_plan_without_schedule_checks(run).num_updates
    for name, value in flatten_keys(run.lr_schedule.init_args).items():
        is_chosen = f"lr_schedule.{name}" in chosen or f"lr_schedule.init_args.{name}" in chosen
        if value == old_count and value != new_count and not is_chosen:
            yield (
                f"this run inherits lr_schedule.{name}={value}, the parent's number of updates. If that is the "
                f"schedule's length, add lr_schedule.{name}={new_count}."
            )


def list_sections(origin: Origin) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the key and the stored settings of each inherited section or entry that has arguments."""
    groups = CUSTOM_GROUPS if origin.kind == "branch" else ("model",)
    for group in groups:
        if "class_path" in origin.config[group]:
            yield group, origin.config[group]
    if origin.kind == "branch":
        for key in ENTRY_SCHEMAS:
            for name, entry in get_dotted(origin.config, key).items():
                yield f"{key}.{name}", entry
        if rule := get_dotted(origin.config, RULE_KEY):
            yield RULE_KEY, rule


def _find_written_key(config: DictConfig, key: str) -> str:
    """Find a stored entry in the config. A file with a single entry omits its name, which is that of its class."""
    parent_key, _, name = key.rpartition(".")
    if parent_key not in ENTRY_SCHEMAS:
        return key
    entries = OmegaConf.select(config, parent_key, throw_on_resolution_failure=False)
    class_path = _read_class_path(entries)
    if class_path and str(class_path).rpartition(".")[2].lower() == name:
        return parent_key
    return key


def _remove_disabled_entries(config: DictConfig, origin: Origin, selection: Selection) -> None:
    """Remove the entries of repeated files that the source has turned off, as with `optim.groups.head=null`."""
    for key in ENTRY_SCHEMAS:
        entries = OmegaConf.select(config, key, throw_on_resolution_failure=False)
        if not isinstance(entries, DictConfig) or _read_class_path(entries):
            continue
        for name in set(map(str, entries)) - get_dotted(origin.config, key).keys():
            entry_key = f"{key}.{name}"
            is_chosen = entry_key in selection.chosen or _has_key_below(entry_key, selection.chosen)
            if not is_chosen and _has_key_below(entry_key, selection.repeated):
                entries[name] = None


def _has_key_below(key: str, keys: Collection[str]) -> bool:
    return any(other.startswith(f"{key}.") for other in keys)


def _selects_code(name: str, value: Any) -> bool:
    if "${" in str(value) or (value and _CODE_ARGUMENT.search(name)):
        return True
    if isinstance(value, Mapping):
        return any(_selects_code(str(inner_name), item) for inner_name, item in value.items())
    return isinstance(value, list | tuple) and any(_selects_code("", item) for item in value)


@dataclass
class _ArgumentMerger:
    """Merge the source's *stored* arguments into the *written* arguments of a command. Either may be `_ABSENT`.

    Attributes:
        missing: The stored arguments that select code, and that the command does not provide.
        added: The stored arguments that were copied because the command omits them.
    """

    selection: Selection
    missing: list[str] = field(default_factory=list)
    added: list[str] = field(default_factory=list)

    def merge_section(self, key: str, written: dict[str, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
        """Merge a section, whose arguments may be written next to its settings or in `init_args`."""
        if key in self.selection.chosen and stored["class_path"] is None:  # a parameter group that is replaced whole
            return written
        if f"{key}.init_args" in self.selection.chosen:
            if "affects_training" in stored:
                return {"affects_training": stored["affects_training"], **written}
            return written

        # Merge each stored argument where the command has it: direct (optim.rho) or nested (optim.init_args.rho).
        settings = {*stored, TARGET_KEY, "_partial_", "_convert_"} - {"affects_training"}
        direct = {name: value for name, value in written.items() if name not in settings}
        stored_direct = {}
        stored_nested = {}
        for name, value in stored["init_args"].items():
            if name not in stored and (name in direct or f"{key}.{name}" in self.selection.chosen):
                stored_direct[name] = value
            else:
                stored_nested[name] = value
        if "affects_training" in stored:
            stored_direct["affects_training"] = stored["affects_training"]

        merged = {name: value for name, value in written.items() if name in settings}
        merged |= self._merge_items(key, direct, stored_direct)
        nested = written.get("init_args") or {}
        if isinstance(nested, dict):
            merged["init_args"] = self._merge_items(f"{key}.init_args", nested, stored_nested)
        return merged

    def _merge_items(self, key: str, written: Mapping[Any, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
        written = {str(name): value for name, value in written.items()}
        merged = {}
        for name in {**written, **stored}:
            value = self._merge_value(f"{key}.{name}", written.get(name, _ABSENT), stored.get(name, _ABSENT))
            if value is not _ABSENT:
                merged[name] = value
        return merged

    def _merge_value(self, key: str, written: Any, stored: Any) -> Any:
        """Return the written value if the user has chosen it, and else the stored value unless that selects code.

        Also record a copied argument in `added`, and a stored argument that selects code in `missing`.
        """
        if self._are_mergeable(key, written, stored):
            return self._merge_items(key, written, stored)
        if key in self.selection.chosen or written == stored:
            return written
        if isinstance(stored, list) and isinstance(written, list | dict) and _has_key_below(key, self.selection.chosen):
            return self._merge_elements(key, written, stored)
        # A written value yields to the source only if it comes from a repeated file.
        if written is not _ABSENT and not self._is_repeated(key):
            return written
        if stored is _ABSENT:
            return stored

        name = key.rpartition(".")[2]
        assignment = f"{key.replace('.init_args', '', 1)}={format_value(stored)}"
        if not _selects_code(name, stored):
            if written is _ABSENT and name != "affects_training":
                self.added.append(assignment)
            return stored
        if "${" not in str(written):  # the user's interpolation may select the same code
            self.missing.append(assignment)
        return written

    def _are_mergeable(self, key: str, written: Any, stored: Any) -> bool:
        """Check whether two mappings are the arguments of one class, or plain mappings that no override replaces."""
        if not isinstance(written, dict) or not isinstance(stored, dict):
            return False
        if TARGET_KEY not in written:
            return key not in self.selection.chosen
        # The argument of a function such as hydra.utils.get_class is an import path.
        return written[TARGET_KEY] == stored.get(TARGET_KEY) and not str(written[TARGET_KEY]).startswith("hydra.")

    def _merge_elements(self, key: str, written: list[Any] | dict[str, Any], stored: list[Any]) -> Any:
        """Apply overrides such as `optim.betas.1=0.99`, which make a mapping if no file has the list."""
        items = written.items() if isinstance(written, dict) else enumerate(written)
        elements = {str(index): value for index, value in items}
        stored_elements = {str(index): value for index, value in enumerate(stored)}
        if not elements.keys() <= stored_elements.keys():
            return written
        merged = self._merge_items(key, elements, stored_elements)
        return [merged[index] for index in stored_elements if index in merged]

    def _is_repeated(self, key: str) -> bool:
        """Check whether all of a written value comes from repeated files."""
        parts = key.split(".")
        enclosing = {".".join(parts[:length]) for length in range(2, len(parts) + 1)}
        if enclosing & self.selection.chosen or _has_key_below(key, self.selection.chosen):
            return False
        enclosing = {other for other in enclosing if not other.endswith(".init_args")}  # empty in custom.yaml
        return bool(enclosing & self.selection.repeated) or _has_key_below(key, self.selection.repeated)
