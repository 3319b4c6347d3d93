"""Give the classes that a run names the arguments that they had in its source.

The source's config is untrusted, so only plain values are copied. The caller has rejected interpolations.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from omegaconf import DictConfig, OmegaConf

from llama_c4.config.dotted_keys import get_dotted
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import CUSTOM_GROUPS, ENTRY_SCHEMAS
from llama_c4.config.formatting import format_value
from llama_c4.config.instantiate import TARGET_KEY
from llama_c4.storage.checkpoint.json_records import Origin

_CODE_ARGUMENT = re.compile(r"_target_|class_path|remote_code|auto_map|_implementation")
"""Names of arguments with which Hydra or transformers load code."""
_ABSENT: Any = object()


@dataclass(frozen=True)
class Selection:
    """The keys that a run's command sets, as users write them.

    Attributes:
        chosen: The keys and groups that the source must not replace.
        repeated: The keys that are set only by files that the source selected too.
    """

    chosen: set[str]
    repeated: set[str] = field(default_factory=set)


def read_class_path(section: object) -> object:
    """Return the class that a section of an unvalidated config names, or None."""
    if not isinstance(section, DictConfig):
        return None
    target = OmegaConf.select(section, TARGET_KEY, throw_on_resolution_failure=False)
    return target or OmegaConf.select(section, "class_path", throw_on_resolution_failure=False)


def inherit_arguments(config: DictConfig, origin: Origin, selection: Selection) -> list[str]:
    """Copy the arguments of each of the source's classes that the config names too, in place.

    Returns:
        The override for each class of the source that the run lacks only because of a repeated file.

    Raises:
        ConfigError: An argument selects code, and the user has neither repeated nor replaced it.
    """
    if origin.kind == "branch":
        _remove_disabled_entries(config, origin, selection)
    merger = _ArgumentMerger(selection)
    lost_classes = []
    for stored_key, stored in _list_sections(origin):
        key = _find_written_key(config, stored_key)
        section = OmegaConf.select(config, key, throw_on_resolution_failure=False)
        if isinstance(section, DictConfig) and read_class_path(section) == stored["class_path"]:
            written: Any = OmegaConf.to_container(section)
            OmegaConf.update(config, key, merger.merge_section(key, written, stored), merge=False)
        elif stored["class_path"] and selection.chosen.isdisjoint([f"{key}.{TARGET_KEY}", f"{key}.name"]):
            is_disabled = key not in CUSTOM_GROUPS and key in selection.chosen
            if not is_disabled and _has_key_below(key.partition(".")[0], selection.repeated):
                lost_classes.append(f"{key}.{TARGET_KEY}={stored['class_path']}")
    if merger.missing:
        raise ConfigError(
            f"training.{origin.kind}_from={origin.source}: the source was trained with {', '.join(merger.missing)}. A "
            "stored config never runs code, so repeat these arguments, or set them to other values such as null."
        )
    return lost_classes


def _list_sections(origin: Origin) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the key and the stored settings of each inherited section or entry that has arguments."""
    for group in CUSTOM_GROUPS if origin.kind == "branch" else ("model",):
        if "class_path" in origin.config[group]:
            yield group, origin.config[group]
    if origin.kind == "branch":
        for key in ENTRY_SCHEMAS:
            for name, entry in get_dotted(origin.config, key).items():
                yield f"{key}.{name}", entry


def _find_written_key(config: DictConfig, key: str) -> str:
    """Find a stored entry in the config. A file with a single entry omits its name, which is that of its class."""
    parent_key, _, name = key.rpartition(".")
    if parent_key not in ENTRY_SCHEMAS:
        return key
    class_path = read_class_path(OmegaConf.select(config, parent_key, throw_on_resolution_failure=False))
    return parent_key if class_path and str(class_path).rpartition(".")[2].lower() == name else key


def _remove_disabled_entries(config: DictConfig, origin: Origin, selection: Selection) -> None:
    """Remove the entries of repeated files that the source has turned off, as with `optim.groups.head=null`."""
    for key in ENTRY_SCHEMAS:
        entries = OmegaConf.select(config, key, throw_on_resolution_failure=False)
        if not isinstance(entries, DictConfig) or read_class_path(entries):
            continue
        for name in set(map(str, entries)) - get_dotted(origin.config, key).keys():
            entry_key = f"{key}.{name}"
            is_chosen = entry_key in selection.chosen or _has_key_below(entry_key, selection.chosen)
            if not is_chosen and _has_key_below(entry_key, selection.repeated):
                entries[name] = None


def _has_key_below(key: str, keys: Collection[str]) -> bool:
    return any(other.startswith(f"{key}.") for other in keys)


def _selects_code(name: str, value: Any) -> bool:
    if value and _CODE_ARGUMENT.search(name):
        return True
    if isinstance(value, Mapping):
        return any(_selects_code(str(inner_name), item) for inner_name, item in value.items())
    return isinstance(value, list | tuple) and any(_selects_code("", item) for item in value)


@dataclass
class _ArgumentMerger:
    """Merge the source's *stored* arguments into the *written* arguments of a command. Either may be `_ABSENT`.

    Attributes:
        missing: The stored arguments that select code, and that the command does not provide.
    """

    selection: Selection
    missing: list[str] = field(default_factory=list)

    def merge_section(self, key: str, written: dict[str, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
        """Merge a section, whose arguments may be written next to its settings or in `init_args`."""
        if key in self.selection.chosen and stored["class_path"] is None:  # a parameter group that is replaced whole
            return written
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
        if isinstance(nested, dict) and f"{key}.init_args" not in self.selection.chosen:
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
        if self._are_mergeable(key, written, stored):
            return self._merge_items(key, written, stored)
        if key in self.selection.chosen or written == stored:
            return written
        if isinstance(stored, list) and isinstance(written, list | dict) and _has_key_below(key, self.selection.chosen):
            return self._merge_elements(key, written, stored)
        if written is not _ABSENT and not self._is_repeated(key):
            return written
        if stored is _ABSENT or not _selects_code(key.rpartition(".")[2], stored):
            return stored
        if "${" not in str(written):  # the user's interpolation may select the same code
            self.missing.append(f"{key.replace('.init_args', '', 1)}={format_value(stored)}")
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
