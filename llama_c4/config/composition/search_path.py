"""The user's config directories, which are passed in the override list as `--config-dir=DIR` or `hydra.searchpath`.

Such a directory is laid out like `conf/`: `experiment=mine` selects `DIR/experiment/mine.yaml`, and `sweep=mine`
selects `DIR/sweep/mine.yaml`. Campaign (multi-stage sweep) files are in `DIR` itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from importlib import import_module
from pathlib import Path

from llama_c4.config.errors import ConfigError

CONFIG_DIR = "--config-dir"
SEARCH_PATH = "hydra.searchpath"


def is_config_dir_arg(text: str) -> bool:
    """Check whether an argument names config directories."""
    return text.lstrip("+").startswith((f"{CONFIG_DIR}=", f"{SEARCH_PATH}="))


def join_config_dir_args(args: Iterable[str]) -> list[str]:
    """Merge each `--config-dir DIR` pair into the single argument `--config-dir=DIR`."""
    joined_args: list[str] = []
    for arg in args:
        if joined_args and joined_args[-1] in (CONFIG_DIR, "-cd"):
            joined_args[-1] = f"{CONFIG_DIR}={arg}"
        else:
            joined_args.append(arg)
    return joined_args


def split_config_dirs(args: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split arguments into the ones that name config directories and the rest."""
    return [arg for arg in args if is_config_dir_arg(arg)], [arg for arg in args if not is_config_dir_arg(arg)]


def parse_config_dirs(text: str) -> list[Path]:
    """Return the absolute directories that a `--config-dir=` or `hydra.searchpath=` argument names.

    Raises:
        ConfigError: A directory does not exist.
    """
    key, _, value = text.partition("=")
    if key == CONFIG_DIR:
        folders = [Path(value).expanduser()]
    else:
        entries = (entry.strip().strip("'\"") for entry in value.strip().strip("[]").split(","))
        folders = [_resolve_entry(entry) for entry in entries if entry]
    for folder in folders:
        if not folder.is_dir():
            hint = "Pass a directory laid out like conf/, with files such as DIR/experiment/mine.yaml."
            raise ConfigError(f"{text}: {folder.absolute()} is not a directory. {hint}")
    return [folder.absolute() for folder in folders]


def _resolve_entry(entry: str) -> Path:
    """Resolve an entry of Hydra's search path: a path, `file://PATH` or `pkg://PACKAGE`."""
    scheme, _, location = entry.rpartition("://")
    if scheme != "pkg":
        return Path(location).expanduser()
    try:
        spec = import_module(location.replace("/", ".")).__spec__  # as in Hydra: importing may redirect a package
    except (ImportError, TypeError, ValueError):
        spec = None
    return Path(next(iter(spec.submodule_search_locations or ()), entry)) if spec is not None else Path(entry)
