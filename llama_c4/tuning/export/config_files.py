"""Export the overrides of a study and the user's config files that they select, without the author's cluster."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from llama_c4.config.composition.choice_record import hash_files, list_references
from llama_c4.config.composition.hydra_compose import compose_command
from llama_c4.config.composition.hydra_files import LoadedFile, read_package
from llama_c4.config.conf_files import CONFIG_DIR, CONFIG_PATH, conf_dir, group_choices, split_config_dirs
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
from llama_c4.tuning.size_lists import split_size_list
from llama_c4.tuning.storage import ComposedStudy
from llama_c4.tuning.templates import Template

_CONF_FOLDER = Path("conf")
_SAVED_CONFIG = Path("saved.yaml")
_WORD = re.compile(r"[^\W_]+")
_RUN_ROOTS = (*get_fields(RunConfig), "preset", "control")


class ConfigFiles:
    """The config files of a study, as they are now.

    A *variable* is a key outside the run's settings, such as `cluster.account`. It may serve the launcher or W&B, or be
    part of a path. An interpolated path is therefore replaced by its result, and a variable is exported only if another
    setting interpolates it and the cleaned configs have the words of its value.

    Attributes:
        problems: Why the exported files may not give the stored configs.
    """

    def __init__(self, study: ComposedStudy) -> None:
        self.problems: set[str] = set()
        self._files: dict[Path, LoadedFile] = {}  # by their paths below a config directory
        self._saved_config: Path | None = None
        self._groups = set(group_choices())
        self._paths: dict[tuple[str, str], Any] = {}  # key and interpolation → the private path that it has given
        self._public_words: set[str] = set()
        settings = []
        for template in study.templates.values():
            self._groups.update(parse_choices(template.start.run.choices))
            own_settings = self._read_settings(template)
            self._add_results(template.start, own_settings)
            settings += own_settings

        self._references: set[str] = set()
        while references := self._list_references(settings) - self._references:
            self._references |= references
            table_keys = [key for key, _ in settings if self._is_used(key)]  # a variable may select one of them
            self._public_words.update(_WORD.findall(" ".join(table_keys)))

    def _read_settings(self, template: Template) -> list[tuple[str, Any]]:
        """List the unresolved settings of a template's files and overrides."""
        settings: list[tuple[str, Any]] = []
        try:
            for file in self._add_files(template):
                settings += file.settings.items()
        except UserError:
            self.problems.add("some config files of the study are missing or invalid, so the export omits them")
        for override in self._parse_values(split_config_dirs(template.overrides)[1]):
            settings += flatten_keys({override.key: override.parse_value()}).items()
        return settings

    def _add_results(self, config: RunConfig, settings: Iterable[tuple[str, Any]]) -> None:
        """Note the public words of a resolved config, and the private paths that its interpolations have given."""
        tree = asdict(config)
        self._public_words.update(_WORD.findall(str(remove_private_data(tree))))
        results = {key.replace(".init_args.", "."): value for key, value in flatten_keys(tree).items()}
        for key, value in settings:
            result = results.get(key.replace(".init_args.", "."))
            exported = remove_private_data(result, key=key)
            if "${" in str(value) and exported != result:
                first_result = self._paths.setdefault((key, str(value)), result)
                if first_result != result and not key.startswith(("data.", "logging.")):  # the script sets the data
                    self.problems.add(f"{key} gives several paths, but its exported config has only the first")

    def _add_files(self, template: Template) -> list[LoadedFile]:
        """Add and return the user's files that a template selects. Raises UserError if they cannot be composed."""
        composition = compose_command(template.overrides)
        if composition.errors:
            raise ConfigError(*composition.errors)
        self._saved_config = composition.request.saved_config
        choices = parse_choices(template.start.run.choices)
        files = []
        for file in composition.defaults.files:
            is_added = is_new_conf_file(file.path)
            folders = [conf_dir()] if is_added else composition.request.folders
            parent = next(filter(file.path.is_relative_to, folders), None)
            if parent is None or (file.is_built_in and not is_added) or file.group in ("", "hydra"):
                continue
            self._files[file.path.relative_to(parent)] = file
            files.append(file)
            group_files = [other for other in composition.defaults.files if other.group == file.group]
            if file.group in choices and hash_files(group_files) != choices[file.group][1]:
                choice = f"{file.group}={choices[file.group][0]}"
                self.problems.add(f"the files of {choice} have changed since the study has composed them")
        return files

    def _parse_values(self, texts: Iterable[str]) -> list[Override]:
        """Parse the overrides that assign a value, and so neither select a file nor delete a key."""
        overrides = []
        for override in map(split_override, texts):
            key = resolve_alias(override.key)
            is_group = "/" in key or not self._groups.isdisjoint({key, override.key, key.partition("@")[0]})
            if override.prefix != "~" and (not is_group or override.value.startswith("{")):
                overrides.append(replace(override, key=key))
        return overrides

    def _list_references(self, settings: Iterable[tuple[str, Any]]) -> set[str]:
        """List the keys that the exported settings interpolate."""
        references = set()
        for key, value in settings:
            if self._is_exported(key, value):
                exported_value = remove_private_data(self._paths.get((key, str(value)), value), key=key)
                references.update(list_references(key, str(exported_value)))
        return references

    def _is_used(self, key: str) -> bool:
        """Check whether an exported setting interpolates a key, its section or one of its elements."""
        return any(f"{key}.".startswith(f"{other}.") or other.startswith(f"{key}.") for other in self._references)

    def _is_exported(self, key: str, value: Any) -> bool:
        root = re.split("[./]", key)[0]
        if root in (*_RUN_ROOTS, "hydra"):
            return root in _RUN_ROOTS
        is_text = isinstance(value, str) and "${" not in value
        return self._is_used(key) and (not is_text or self._public_words.issuperset(_WORD.findall(value)))

    def _clean_tree(self, tree: Mapping[str, Any], prefix: str) -> dict[str, Any]:
        """Clean the settings that are exported, and omit the others. `prefix` completes their keys."""
        cleaned = {}
        for name, value in tree.items():
            key = f"{prefix}{name}"
            if isinstance(value, dict) and value:
                if children := self._clean_tree(value, f"{key}."):
                    cleaned[name] = children
            elif self._is_exported(key, value):
                cleaned[name] = clean(self._paths.get((key, str(value)), value), key=key)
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

    def clean_arm(self, texts: Iterable[str]) -> list[str]:
        """Clean an arm's overrides, including each value of a list with one per size."""
        cleaned = []
        for text in texts:
            if items := self.clean_overrides(split_size_list(text)):
                later_values = [split_override(item).value for item in items[1:]]
                cleaned.append(",".join([items[0], *later_values]))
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
