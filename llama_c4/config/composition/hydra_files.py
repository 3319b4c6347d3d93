"""Hydra plugins that find and read the built-in and the user's config files."""

import io
import pickle
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

import hydra
from hydra.core.config_search_path import ConfigSearchPath, SearchPathQuery
from hydra.core.object_type import ObjectType
from hydra.core.plugins import Plugins
from hydra.plugins.config_source import ConfigResult, ConfigSource
from hydra.plugins.search_path_plugin import SearchPathPlugin
from omegaconf import MISSING, DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException
from yaml import YAMLError

from llama_c4.config.composition.hydra_internals import suspend_application
from llama_c4.config.composition.name_clashes import (
    USER_SUFFIX,
    find_clashing_file,
    find_user_file,
    is_reserved,
    prefer_user_defaults,
)
from llama_c4.config.composition.primary_config import find_primary_config, normalize_primary_config
from llama_c4.config.conf_files import (
    LAUNCH_KEY,
    PRIMARY_GROUP,
    TRAIN_CONFIG,
    conf_dir,
    find_choice_file,
    group_choices,
    is_built_in,
    is_choice,
    sweeps_dir,
)
from llama_c4.config.dotted_keys import flatten_keys, get_dotted, set_dotted
from llama_c4.config.errors import ConfigError
from llama_c4.config.fields import get_sections
from llama_c4.config.overrides.group_choices import explain_sections
from llama_c4.config.removed_settings import delete_removed_settings
from llama_c4.config.validation.exclusive_keys import list_keys_to_unset
from llama_c4.config.yaml_io import explain_yaml_error, read_text
from llama_c4.log import get_logger, log_once

logger = get_logger(__name__)

GLOBAL_GROUPS = ("experiment", "sweep", PRIMARY_GROUP)
"""Groups whose files default to `# @package _global_`."""
Names = list[str]
_PACKAGE_DIRECTIVE = re.compile(r"\s*#\s*@package:?\s+(\S+)\s*")


@dataclass(frozen=True)
class LoadedFile:
    """A YAML file that Hydra has read.

    Attributes:
        group: The file's top-level config group; `PRIMARY_GROUP` for a user's primary config and its bases.
        package: The dotted key under which its settings are merged; empty for `_global_`.
        defaults: The file's defaults list, not validated.
        settings: Full dotted key → unresolved value.
    """

    path: Path
    group: str
    package: str
    defaults: Any
    settings: dict[str, Any]

    @cached_property
    def is_built_in(self) -> bool:
        return is_built_in(self.path)

    @cached_property
    def choices(self) -> dict[str, Any]:
        """Config group → the choice in the file's defaults list."""
        choices: dict[str, Any] = {}
        for entry in self.defaults or ():
            if isinstance(entry, dict):
                groups = [group.partition("@")[0] for group in list_selected_groups([entry])]
                choices.update(zip(groups, entry.values(), strict=True))
        return choices

    @cached_property
    def values(self) -> dict[str, Any]:
        """The file's choices and settings, without placeholders and without those of Hydra itself."""
        settings = self.settings
        if self.path.parent.name == "_recipe" and self.package == "model":  # train.yaml merges it into `preset`
            settings = {key.replace("model.", "preset.", 1): value for key, value in settings.items()}
        pairs = (self.choices | settings).items()
        return {key: value for key, value in pairs if value not in (MISSING, {}) and not key.startswith("hydra")}

    @cached_property
    def written(self) -> dict[str, Any]:
        """The file's values, without the nulls that only make way for a mutually exclusive key."""
        unset_keys = list_keys_to_unset({key: value for key, value in self.values.items() if value is not None})
        return {key: value for key, value in self.values.items() if key not in unset_keys}

    def has_name(self, name: str) -> bool:
        """Check whether a name such as `optim/sgd` refers to this file."""
        return self.path.as_posix().endswith(f"/{name.strip('/').removesuffix('.yaml')}.yaml")

    def includes(self, other: LoadedFile) -> bool:
        """Check whether the file's defaults list names another file."""
        names = []
        for group, choice in self.choices.items():
            options = choice if isinstance(choice, list) else [choice]
            names += [f"{group}/{option}" for option in options]
        for entry in self.defaults or ():
            if isinstance(entry, str):
                name = entry.partition("@")[0]
                is_from_root = name.startswith("/") or self.group == PRIMARY_GROUP
                names.append(name if is_from_root else f"{self.path.parent.name}/{name}")
        return any(other.has_name(name) for name in names)


@dataclass
class FileLog:
    """The user's config folders and primary config, and the files that Hydra has looked for and read."""

    folders: Sequence[Path]
    requested: set[str] = field(default_factory=set)
    loaded: list[LoadedFile] = field(default_factory=list)
    config_name: str = TRAIN_CONFIG
    primary_file: Path | None = None


_log: ContextVar[FileLog | None] = ContextVar("file_log", default=None)


class _SchemaFreeResult(ConfigResult):
    """A file that Hydra must not validate against an installed plugin's schema of the same name."""

    def __setattr__(self, name: str, value: Any) -> None:
        # Hydra skips schema validation if is_schema_source is true, but resets the flag after loading, so force it.
        super().__setattr__(name, True if name == "is_schema_source" else value)


class YamlFolder(ConfigSource):
    """A config source that also accepts byte-order marks, dotted keys and comments above `# @package`."""

    def __init__(self, provider: str, path: str) -> None:
        super().__init__(provider, path)
        log = _log.get()
        self.folders = log.folders if log else ()
        self.config_name = log.config_name if log else TRAIN_CONFIG
        self.primary_file = log.primary_file if log else None

    @staticmethod
    def scheme() -> str:
        return "llama-c4"

    def available(self) -> bool:
        return Path(self.path).is_dir()

    def is_group(self, config_path: str) -> bool:
        return (Path(self.path) / config_path).is_dir()

    def is_config(self, config_path: str) -> bool:
        if log := _log.get():
            log.requested.add(_read_name(config_path))
        return self._find(config_path).is_file()

    def list(self, config_path: str, results_filter: ObjectType | None) -> Names:
        """List groups and choices, except those whose names start with an underscore."""
        paths = sorted((Path(self.path) / config_path).iterdir())
        not_groups = (Path(self.path) / LAUNCH_KEY, sweeps_dir() / "wandb")
        groups = [path.name for path in paths if path.is_dir() and path not in not_groups and path.name[0] not in "_."]
        choices = [path.stem for path in paths if is_choice(path)]
        if results_filter == ObjectType.GROUP:
            return groups
        if results_filter == ObjectType.CONFIG:
            return choices
        return groups + choices

    def load_config(self, config_path: str) -> ConfigResult:
        """Read a file for Hydra, normalize its keys, and add it to the active file log.

        Raises:
            ConfigError: The file is invalid. The message names it.
        """
        path = self._find(config_path)
        name = _read_name(config_path)
        self._report_name_clash(path, name)
        subfolder = config_path.rpartition("/")[0]
        group = PRIMARY_GROUP if path == self.primary_file else subfolder.partition("/")[0]
        try:
            text = read_text(path)
            config = pickle.loads(_parse_yaml(text))
        except OSError as error:
            raise ConfigError(f"{path} cannot be read ({error.strerror or error})") from error
        except (YAMLError, OmegaConfBaseException, RecursionError, ValueError) as error:
            raise ConfigError(f"{path}: invalid YAML ({explain_yaml_error(error, text)}). Write KEY: VALUE.") from error
        if not isinstance(config, DictConfig) or (not text.strip() and group in group_choices()):
            raise ConfigError(f"{path} contains no settings. Write KEY: VALUE.")

        # The package is the section that receives the keys: "optim" for optim/sgd.yaml, and "" for an experiment.
        package_directive = read_package(text)
        if package_directive is None and group in GLOBAL_GROUPS:
            package_directive = "_global_"
        default_package = subfolder.replace("/", ".") if group == "hydra" else group
        package = (package_directive or default_package).removeprefix("_global_").lstrip(".")
        prefix = f"{package}." if package else ""

        tree: Any = OmegaConf.to_container(config, resolve=False)
        duplicate_keys = _nest_dotted_keys(tree)  # changes the tree in place
        errors = [f"{key} is set twice. Remove one." for key in duplicate_keys]
        delete_removed_settings(tree, prefix)  # `benchmark`, campaigns and studies write config files
        if path == self.primary_file:
            normalize_primary_config(tree, path)
        if group and not package:
            errors += explain_sections(tree, group, self.folders)
        if errors:
            raise ConfigError(*(f"{path}: {error}" for error in errors))

        defaults = tree.get("defaults", [])
        if isinstance(defaults, list):
            for entry in defaults:
                if isinstance(entry, dict):  # YAML reads the choice `off` as false
                    entry.update({key: "off" for key, value in entry.items() if value is False})
        # Unset mutually exclusive keys, so that a file can give the budget in a different unit than a file it extends.
        given = {key: value for key, value in flatten_keys(tree, prefix).items() if value is not None}
        for key in list_keys_to_unset(given):
            set_dotted(tree, key.removeprefix(prefix), None)

        if log := _log.get():
            settings = flatten_keys({key: value for key, value in tree.items() if key != "defaults"}, prefix)
            log.loaded.append(LoadedFile(path, group, package, defaults, settings))
        if "defaults" in tree and isinstance(defaults, list) and not is_built_in(path):
            tree["defaults"] = prefer_user_defaults(defaults, name, self.folders)
        if tree != OmegaConf.to_container(config, resolve=False):
            config = OmegaConf.create(tree)
        result_class = _SchemaFreeResult if config_path.startswith("hydra/launcher/submitit_") else ConfigResult
        return result_class(self.provider, self.full_path(), config, {"package": package_directive})

    def _find(self, config_path: str) -> Path:
        name = config_path.removesuffix(".yaml")
        if self.primary_file and name == self.config_name:
            return self.primary_file
        if USER_SUFFIX in name and (chosen_file := find_user_file(_read_name(name), self.folders)):
            return chosen_file
        # A user's launcher file, such as an existing hydra/launcher/slurm.yaml, replaces a built-in file of that name.
        if name.startswith("hydra/launcher/"):
            for folder in self.folders:
                user_file = folder / f"{name}.yaml"
                if user_file.is_file():
                    return user_file
        return find_choice_file(Path(self.path), name)

    def _report_name_clash(self, path: Path, name: str) -> None:
        """Log which file is read if the user has one with a built-in name. Raises ConfigError if that is reserved."""
        user_file = find_clashing_file(name, self.folders)
        if user_file is None:
            return
        if is_reserved(name):
            raise ConfigError(f"{user_file} would never be read, because a built-in file has that name. Rename it.")
        if path == user_file:
            log_once(logger.warning, f"using {user_file} instead of the built-in {name}.yaml")
            return
        log = _log.get()
        extends_built_in = log is not None and any(file.path == user_file for file in log.loaded)
        if not extends_built_in:
            log_once(logger.warning, f"not using {user_file}: built-in files include the built-in {name}.yaml")


def _read_name(config_path: str) -> str:
    """Return the name of the file that Hydra asks for, such as `optim/soap`."""
    return config_path.removesuffix(".yaml").replace(USER_SUFFIX, "")


@lru_cache(maxsize=256)  # a sweep over config groups reads most files once per combination
def _parse_yaml(text: str) -> bytes:
    """Parse YAML to a pickled config, from which each caller gets its own copy."""
    return pickle.dumps(OmegaConf.load(io.StringIO(text)))


def _nest_dotted_keys(tree: dict[str, Any]) -> list[str]:
    """Move values with dotted keys into their sections, in place; return the keys that were set in both forms."""
    duplicates = []
    subsections = [tree[name] for name in get_sections() if isinstance(tree.get(name), dict)]
    for section in (tree, *subsections):
        dotted_keys = [key for key in section if isinstance(key, str) and "." in key]
        for key in dotted_keys:
            value = section.pop(key)
            if get_dotted(section, key) is not None:
                duplicates.append(key)
            set_dotted(section, key, value)
    return duplicates


def list_selected_groups(defaults: Any) -> list[str]:
    """List the groups for which a defaults list selects a file, each as `GROUP` or `GROUP@PACKAGE`.

    For example, `["_self_", {"override /model": "tiny"}]` gives `["model"]`.
    """
    groups = []
    for entry in defaults or ():
        if isinstance(entry, dict):
            groups += [str(key).split()[-1].strip("/") for key in entry]
    return groups


def read_package(text: str) -> str | None:
    """Return NAME from a `# @package NAME` line above a file's settings."""
    for line in text.splitlines():
        if match := _PACKAGE_DIRECTIVE.fullmatch(line):
            return match[1]
        if line.strip() and not line.lstrip().startswith(("#", "---", "%")):
            return None
    return None


class SearchPath(SearchPathPlugin):
    """Extend the search path of any Hydra application whose primary config folder is this package's `conf/`."""

    def manipulate_search_path(self, search_path: ConfigSearchPath) -> None:
        log = _log.get()
        folders = (sweeps_dir(), *log.folders, conf_dir() / "_plugins") if log else (sweeps_dir(),)
        for element in search_path.get_path():
            if element.path == str(conf_dir()):
                element.path = f"{YamlFolder.scheme()}://{element.path}"
                for folder in reversed(folders):
                    url = f"{YamlFolder.scheme()}://{folder}"
                    search_path.append("llama-c4", url, anchor=SearchPathQuery(provider=element.provider))
                return


def get_version_base_kwargs() -> dict[str, str]:
    """Return the `version_base` argument that Hydra 1.3 needs and Hydra 1.4 warns about."""
    return {"version_base": "1.3"} if hydra.__version__.startswith("1.3.") else {}


@contextmanager
def initialize_hydra(folders: Sequence[Path], config_name: str | None = None) -> Iterator[FileLog]:
    """Initialize Hydra with the built-in and the user's config folders, and restore the caller's Hydra afterwards."""
    # Register on every call: launchers call Singleton.set_state, which discards registered plugins.
    for plugin in (YamlFolder, SearchPath):
        Plugins.instance().register(plugin)
    primary_file = find_primary_config(config_name, folders)
    log = FileLog(folders, config_name=config_name or TRAIN_CONFIG, primary_file=primary_file)
    with (
        _log.set(log),
        suspend_application(),
        hydra.initialize_config_dir(str(conf_dir()), **get_version_base_kwargs()),
    ):
        yield log
