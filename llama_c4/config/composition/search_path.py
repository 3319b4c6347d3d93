"""A user's own folders of YAML files, named among the overrides by `--config-dir=DIR` or Hydra's `hydra.searchpath`.

Such a folder has the form of `conf/`: `DIR/experiment/mine.yaml` is `experiment=mine`, `DIR/sweep/mine.yaml` is
`sweep=mine`, and a campaign lies in `DIR` itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from importlib import import_module
from pathlib import Path

from llama_c4.config.errors import ConfigError

CONFIG_DIR = "--config-dir"
SEARCH_PATH = "hydra.searchpath"


def is_folder_word(text: str) -> bool:
    """Whether a word among overrides names folders."""
    return text.lstrip("+").startswith((f"{CONFIG_DIR}=", f"{SEARCH_PATH}="))


def joined(words: Iterable[str]) -> list[str]:
    """Words as typed, with `--config-dir DIR` as the single word that it is here."""
    found: list[str] = []
    for word in words:
        if found and found[-1] in (CONFIG_DIR, "-cd"):
            found[-1] = f"{CONFIG_DIR}={word}"
        else:
            found.append(word)
    return found


def split_folders(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """The words that name folders, and the other ones."""
    return [word for word in words if is_folder_word(word)], [word for word in words if not is_folder_word(word)]


def folders_of(text: str) -> list[Path]:
    """The folders that a word names.

    Raises:
        ConfigError: A folder does not exist.
    """
    key, _, value = text.partition("=")
    if key == CONFIG_DIR:
        folders = [Path(value).expanduser()]
    else:
        places = (place.strip().strip("'\"") for place in value.strip().strip("[]").split(","))
        folders = [_folder_at(place) for place in places if place]
    for folder in folders:
        if not folder.is_dir():
            way = "name one that has your YAML files as conf/ has them, such as DIR/experiment/mine.yaml"
            raise ConfigError(f"{text}: {folder.absolute()} is no folder; {way}")
    return [folder.absolute() for folder in folders]


def _folder_at(place: str) -> Path:
    """A folder as Hydra writes it: a path, `file://PATH` or `pkg://PACKAGE`."""
    kind, _, rest = place.rpartition("://")
    if kind != "pkg":
        return Path(rest).expanduser()
    try:
        spec = import_module(rest.replace("/", ".")).__spec__  # as in Hydra: importing may redirect a package
    except (ImportError, TypeError, ValueError):
        spec = None
    return Path(next(iter(spec.submodule_search_locations or ()), place)) if spec is not None else Path(place)
