"""The YAML files as Hydra sees them: the project's first, then a user's own, each read as people save it."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import hydra
from hydra.core.config_search_path import ConfigSearchPath, SearchPathQuery
from hydra.core.object_type import ObjectType
from hydra.core.plugins import Plugins
from hydra.core.singleton import Singleton
from hydra.plugins.config_source import ConfigResult, ConfigSource
from hydra.plugins.search_path_plugin import SearchPathPlugin
from omegaconf import DictConfig, OmegaConf
from yaml import YAMLError

from llama_c4.config.alternatives import displaced
from llama_c4.config.conf_files import LAUNCH, choice_file, conf_dir, is_choice, sweeps_dir
from llama_c4.config.dotted import at, flat, put
from llama_c4.config.errors import ConfigError
from llama_c4.config.own_words import misplaced, nest
from llama_c4.config.yaml_text import read_text, reason_of

EVERYWHERE = ("experiment", "sweep")
"""Groups whose files hold settings of any other one, and do so without a line `# @package _global_` as well."""
Names = list[str]
_PACKAGE = re.compile(r"\s*#\s*@package:?\s+(\S+)\s*")
_CACHE = "data.cache_dir"
_FOLLOWS = re.compile(r"\$\{(data|model)\.")
"""In the usual folders of caches, whose names follow from the settings that a cache would decide."""
_APPLICATION_STATE = ("GlobalHydra", "JobRuntime", "VersionBase")
"""The singletons that initializing Hydra changes."""
_own: ContextVar[Sequence[Path]] = ContextVar("own", default=())
_beside_cache: ContextVar[set[str] | None] = ContextVar("beside_cache", default=None)


class YamlFolder(ConfigSource):
    """A folder of YAML files. Hydra's own source knows a package only from the first line of a file."""

    @staticmethod
    def scheme() -> str:
        return "llama-c4"

    def available(self) -> bool:
        return Path(self.path).is_dir()

    def is_group(self, config_path: str) -> bool:
        return (Path(self.path) / config_path).is_dir()

    def is_config(self, config_path: str) -> bool:
        return self._file(config_path).is_file()

    def list(self, config_path: str, results_filter: ObjectType | None) -> Names:
        """The groups below a place and its choices, without the files that are part of others."""
        found = sorted((Path(self.path) / config_path).iterdir())
        groups = [path.name for path in found if path.is_dir() and path.name != LAUNCH and path.name[0] != "_"]
        choices = [path.stem for path in found if is_choice(path)]
        return (results_filter != ObjectType.CONFIG) * groups + (results_filter != ObjectType.GROUP) * choices

    def load_config(self, config_path: str) -> ConfigResult:
        """Raises ConfigError, which names the file, where it holds no settings."""
        path = self._file(config_path)
        text = read_text(path)
        try:
            config = OmegaConf.load(io.StringIO(text))
        except (YAMLError, RecursionError, ValueError) as error:
            raise ConfigError(f"{path}: is no YAML ({reason_of(error, text)}); write KEY: VALUE") from error
        if not text.strip() or not isinstance(config, DictConfig):
            raise ConfigError(f"{path}: holds no settings; write KEY: VALUE")
        package = _package_in(text) or ("_global_" if config_path.split("/")[0] in EVERYWHERE else None)
        group = config_path.rpartition("/")[0].partition("/")[0]
        home = "" if package == "_global_" else f"{package or group}.".lstrip(".")
        tree: Any = OmegaConf.to_container(config, resolve=False)
        faults = [f"{key} stands there twice; leave one of them out" for key in nest(tree)]
        faults += misplaced(tree, group, _own.get()) if group not in ("", "hydra") and not home else ()
        if faults:
            raise ConfigError(*(f"{path}: {fault}" for fault in faults))
        _say_once(tree, home)
        _note_cache(tree, home)
        config = OmegaConf.create(tree)
        # is_schema_source stops Hydra from validating a launcher file against an installed plugin's of the same name.
        is_launcher = config_path.startswith("hydra/launcher/submitit_")
        return ConfigResult(self.provider, self.full_path(), config, {"package": package}, is_schema_source=is_launcher)

    def _file(self, config_path: str) -> Path:
        name = config_path.removesuffix(".yaml")
        # Many labs already have a hydra/launcher/slurm.yaml, which replaces the built-in file.
        replacements = [folder / f"{name}.yaml" for folder in _own.get() if name.startswith("hydra/launcher/")]
        return next(filter(Path.is_file, replacements), None) or choice_file(Path(self.path), name)


def _say_once(tree: dict[str, Any], home: str) -> None:
    """Null for what the file displaces, such as another way to say the budget: it wins over those that it builds on.

    Args:
        tree: What the file holds; changed in place.
        home: Where its keys belong, such as `training.`.
    """
    given = {key: value for key, value in flat(tree, home).items() if value is not None}
    for key in displaced(given):
        put(tree, key.removeprefix(home), None)


def _note_cache(tree: dict[str, Any], home: str) -> None:
    """Note what the file says, if it names a token cache; see `noting_cache`."""
    noted = _beside_cache.get()
    place = at(tree, _CACHE.removeprefix(home)) if _CACHE.startswith(home) else None
    if noted is None or place is None or _FOLLOWS.search(str(place)):
        return
    choices = [
        str(key).split()[-1].strip("/") for one in tree.get("defaults", []) if isinstance(one, dict) for key in one
    ]
    noted.update(choices, flat({key: value for key, value in tree.items() if key != "defaults"}, home))


@contextmanager
def noting_cache() -> Iterator[set[str]]:
    """The keys and groups of the files, read in here, that name a token cache: they were typed there, so to speak."""
    noted = set[str]()
    token = _beside_cache.set(noted)
    try:
        yield noted
    finally:
        _beside_cache.reset(token)


def _package_in(text: str) -> str | None:
    """Where the settings of a file belong, by a line `# @package NAME` above them."""
    for line in text.splitlines():
        if found := _PACKAGE.fullmatch(line):
            return found[1]
        if line.strip() and not line.lstrip().startswith(("#", "---", "%")):
            return None
    return None


class SearchPath(SearchPathPlugin):
    """Puts the folders of this program where it told Hydra its main one; other programs keep theirs."""

    def manipulate_search_path(self, search_path: ConfigSearchPath) -> None:
        for element in search_path.get_path():
            if element.path == str(conf_dir()):
                element.path = f"{YamlFolder.scheme()}://{element.path}"
                for folder in reversed((sweeps_dir(), *_own.get(), conf_dir() / "_plugins")):
                    place = f"{YamlFolder.scheme()}://{folder}"
                    search_path.append("llama-c4", place, anchor=SearchPathQuery(provider=element.provider))
                return


for _plugin in (YamlFolder, SearchPath):
    Plugins.instance().register(_plugin)


def behaviour() -> dict[str, str]:
    """What Hydra has to be told: 1.3 behaves as 1.1 did unless it is asked for its own ways, and 1.4 warns of that."""
    return {"version_base": "1.3"} if hydra.__version__.startswith("1.3.") else {}


@contextmanager
def hydra_finds(folders: Sequence[Path]) -> Iterator[None]:
    """Hydra, when it starts in here, finds a user's own files as well."""
    token = _own.set(folders)
    try:
        yield
    finally:
        _own.reset(token)


@contextmanager
def hydra_started(folders: Sequence[Path]) -> Iterator[None]:
    """Initialize Hydra with the built-in and the user's config folders, and restore the caller's Hydra afterwards."""
    # Hydra has no public way to nest: Singleton.set_state would rediscover plugins and forget those registered by hand.
    instances = Singleton._instances

    def detach() -> dict[type, Any]:
        return {cls: instances.pop(cls) for cls in list(instances) if cls.__name__ in _APPLICATION_STATE}

    saved = detach()
    try:
        with hydra_finds(folders), hydra.initialize_config_dir(str(conf_dir()), **behaviour()):
            yield
    finally:
        detach()
        instances.update(saved)
