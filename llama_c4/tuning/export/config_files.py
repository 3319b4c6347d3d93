"""Export the overrides of a study and the user's config files that they select, without the author's cluster."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from llama_c4.config.composition.choice_record import hash_files
from llama_c4.config.composition.hydra_compose import compose_command
from llama_c4.config.composition.hydra_files import LoadedFile, read_package
from llama_c4.config.conf_files import CONFIG_DIR, CONFIG_PATH, LAUNCH_KEY, conf_dir, group_choices, split_config_dirs
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError, UserError
from llama_c4.config.fields import get_fields
from llama_c4.config.identity import parse_choices
from llama_c4.config.overrides.aliases import resolve_alias
from llama_c4.config.overrides.from_config import format_override
from llama_c4.config.overrides.parser import Override, split_override
from llama_c4.config.private_data import remove_private_data
from llama_c4.config.schema import RunConfig
from llama_c4.config.shipped_files import is_new_conf_file
from llama_c4.config.yaml_io import read_text, read_tree, write_tree
from llama_c4.run.published.cleaning import clean, clean_config
from llama_c4.tuning.storage import ComposedStudy
from llama_c4.tuning.templates import Template

_CONF_FOLDER = Path("conf")
_SAVED_CONFIG = Path("saved.yaml")
_RUN_ROOTS = (*get_fields(RunConfig), "preset", "control")
_LAUNCHER_ROOTS = ("hydra", LAUNCH_KEY)


class ConfigFiles:
    """The config files of a study, as they are now.

    A *variable* is a key outside the run's settings, such as `cluster.account`. It is exported only if an exported
    setting interpolates it, because it may otherwise serve the launcher or W&B.

    Attributes:
        problems: The files that are missing, or have changed since the study was composed.
    """

    def __init__(self, study: ComposedStudy) -> None:
        self.problems: set[str] = set()
        self._files: dict[Path, LoadedFile] = {}  # by their paths below a config directory
        self._saved_config: Path | None = None
        self._groups = set(group_choices())
        for template in study.templates.values():
            self._groups.update(parse_choices(template.start.run.choices))
            try:
                self._add_files(template)
            except UserError:
                self.problems.add("some config files of the study are missing or invalid, so the export omits them")

        settings = [pair for file in self._files.values() for pair in file.settings.items()]
        for template in study.templates.values():
            for override in self._parse_values(split_config_dirs(template.overrides)[1]):
                settings += flatten_keys({override.key: override.parse_value()}).items()
        self._interpolated_names: set[str] = set()
        while names := self._list_interpolated_names(settings) - self._interpolated_names:
            self._interpolated_names |= names

    def _add_files(self, template: Template) -> None:
        """Add the user's files that a template selects. Raises UserError if they cannot be composed."""
        composition = compose_command(template.overrides)
        if composition.errors:
            raise ConfigError(*composition.errors)
        self._saved_config = composition.request.saved_config
        choices = parse_choices(template.start.run.choices)
        for file in composition.defaults.files:
            is_added = is_new_conf_file(file.path)
            folders = [conf_dir()] if is_added else composition.request.folders
            parent = next(filter(file.path.is_relative_to, folders), None)
            if parent is None or (file.is_built_in and not is_added) or file.group in ("", "hydra"):
                continue
            self._files[file.path.relative_to(parent)] = file
            group_files = [other for other in composition.defaults.files if other.group == file.group]
            if file.group in choices and hash_files(group_files) != choices[file.group][1]:
                choice = f"{file.group}={choices[file.group][0]}"
                self.problems.add(f"the files of {choice} have changed since the study has composed them")

    def _parse_values(self, texts: Iterable[str]) -> list[Override]:
        """Parse the overrides that assign a value, and so neither select a file nor delete a key."""
        overrides = []
        for override in map(split_override, texts):
            key = resolve_alias(override.key)
            is_group = "/" in key or not self._groups.isdisjoint({key, override.key, key.partition("@")[0]})
            if override.prefix != "~" and (not is_group or override.value.startswith("{")):
                overrides.append(replace(override, key=key))
        return overrides

    def _list_interpolated_names(self, settings: Iterable[tuple[str, Any]]) -> set[str]:
        """List the last part of each key that the exported settings may interpolate."""
        names = set()
        for key, value in settings:
            text = str(remove_private_data(value, key=key))
            if self._is_exported(key) and "${" in text:
                names.update(re.findall(r"\w+(?![\w.])", text))
        return names

    def _is_exported(self, key: str) -> bool:
        parts = re.split("[./]", key)
        if parts[0] in _LAUNCHER_ROOTS:
            return False
        return parts[0] in _RUN_ROOTS or not self._interpolated_names.isdisjoint(parts)

    def _clean_tree(self, tree: Mapping[str, Any], prefix: str) -> dict[str, Any]:
        """Clean the settings that are exported, and omit the others. `prefix` completes their keys."""
        cleaned = {}
        for name, value in tree.items():
            key = f"{prefix}{name}"
            if self._is_exported(key):
                (cleaned[name],) = clean({key: value}).values()
            elif isinstance(value, dict) and (children := self._clean_tree(value, f"{key}.")):
                cleaned[name] = children
        return cleaned

    def clean_overrides(self, texts: Iterable[str]) -> list[str]:
        """Clean each override as the setting that it is, and omit the launcher's and the config directories."""
        _, own_texts = split_config_dirs(list(texts))
        values = {override.text: override for override in self._parse_values(own_texts)}
        cleaned = []
        for text in own_texts:
            override = values.get(text)
            if override is None:
                cleaned += [] if split_override(text).is_hydra else [text]
                continue
            value = override.parse_value()
            for key, new_value in self._clean_tree({override.key: value}, "").items():
                cleaned.append(text if new_value == value else format_override(override.prefix + key, new_value))
        return cleaned

    def list_arguments(self) -> list[str]:
        """List the arguments that find the files of `write`, from the folder that they are written to."""
        arguments = []
        if self._files:
            arguments.append(f"{CONFIG_DIR}={_CONF_FOLDER}")
        if self._saved_config:
            arguments.append(f"{CONFIG_PATH}={_SAVED_CONFIG}")
        return arguments

    def write(self, folder: Path) -> None:
        """Write the files without their comments, which are not cleaned."""
        if self._saved_config:
            text = clean_config(read_text(self._saved_config), source=self._saved_config)
            (folder / _SAVED_CONFIG).write_text(text, encoding="utf-8")
        for name, file in self._files.items():
            tree = read_tree(file.path)
            defaults = [entry for entry in tree.pop("defaults", ()) if not re.search(r"\bhydra/", str(entry))]
            cleaned = {"defaults": defaults} if defaults else {}
            cleaned |= self._clean_tree(tree, f"{file.package}." if file.package else "")
            package = read_package(read_text(file.path))
            header = f"# @package {package}\n" if package else ""
            target = folder / _CONF_FOLDER / name
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(header + write_tree(cleaned), encoding="utf-8")
