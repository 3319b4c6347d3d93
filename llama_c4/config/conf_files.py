"""Where the YAML files lie and which choices a group offers."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path

import yaml

from llama_c4.config.dotted_keys import at
from llama_c4.config.errors import ConfigError

SHAPE = ("num_layers", "hidden_size", "num_heads", "intermediate_size")


@lru_cache(maxsize=1)
def conf_dir() -> Path:
    """The folder of the YAML files: inside an installed package, or `conf/` of the checkout."""
    return _folder("conf", "train.yaml")


@lru_cache(maxsize=1)
def sweeps_dir() -> Path:
    """The folder of campaign files and, in `sweep/`, of the sweeps that `sweep=NAME` chooses; placed as `conf`."""
    return _folder("sweeps", "sweep")


def _folder(name: str, content: str) -> Path:
    package = Path(__file__).resolve().parents[1]
    places = [package / name, package.parent / name]
    for place in places:
        if (place / content).exists():
            return place
    raise ConfigError(
        f"no configuration files: neither {places[0]} nor {places[1]} has a {content}; install the project again"
    )


LAUNCH = "launch"
"""The folder of what jobs are submitted with: no group, as it is no part of a run's configuration."""
WIDEN = "widen"
"""How often the grid of a sweep may grow: a word beside -m or a key in the sweep's file, and no setting of a run."""

CONTROL = "control"
"""The group that turns a full-batch run into one of its controls; what its files hold is no part of a run's either."""


TUNED = "runtime/tuned"
"""What `llama-c4 benchmark` writes."""


def tuned_files() -> tuple[Path, Path]:
    """Where `runtime=tuned` may lie, the place to which this installation writes it first.

    That is `conf/` of a checkout. In an installed package, or where `conf/` cannot be written, it is the user's folder.
    """
    package = Path(__file__).resolve().parents[1]
    own = Path(os.path.expanduser("~/.config/llama-c4")) / f"{TUNED}.yaml"  # noqa: PTH111 - Path raises without a home
    shared = conf_dir() / f"{TUNED}.yaml"
    is_own = conf_dir().parent == package or not os.access(shared.parent, os.W_OK)
    return (own, shared) if is_own else (shared, own)


def choice_file(folder: Path, name: str) -> Path:
    """The file of `GROUP/CHOICE` in a folder of such files."""
    places = tuned_files() if name == TUNED and folder == conf_dir() else (folder / f"{name}.yaml",)
    return next((place for place in places if place.is_file()), places[0])


def is_choice(path: Path) -> bool:
    """Whether a file of a group is one of its choices; one whose name begins with `_` is part of others."""
    return path.suffix == ".yaml" and not path.name.startswith("_")


@lru_cache(maxsize=1)
def group_choices() -> dict[str, tuple[str, ...]]:
    """Every group with the choices that the project has."""
    folders = sorted(folder for root in (conf_dir(), sweeps_dir()) for folder in root.iterdir() if folder.is_dir())
    choices = {
        f.name: {p.stem for p in f.iterdir() if is_choice(p)}
        for f in folders
        if f.name not in (LAUNCH, "hydra", "wandb") and f.name[0] != "_"
    }
    if choice_file(conf_dir(), TUNED).is_file():
        choices["runtime"].add("tuned")
    return {group: tuple(sorted(names, key=_natural)) for group, names in choices.items()}


def choices_of(group: str, own_folders: Iterable[Path]) -> tuple[str, ...]:
    """List a group's built-in choices, then the user's, including those in subfolders (`lr/high`)."""
    roots = [folder / group for folder in own_folders]
    files = [path.relative_to(root) for root in roots for path in sorted(root.rglob("*.yaml"))]
    own = [path.with_suffix("").as_posix() for path in files if not any(part[0] in "_." for part in path.parts)]
    return tuple(dict.fromkeys((*group_choices()[group], *own)))


def _natural(name: str) -> tuple[int, str]:
    """Order in which `50m` stands before `250m`."""
    digits = re.match(r"\d+", name)
    return (int(digits[0]) if digits else 10**9, name)


@lru_cache(maxsize=1)
def model_names() -> dict[tuple[int, ...], str]:
    """Shape (layers, hidden, heads, intermediate) of every published size with its name."""
    names: dict[tuple[int, ...], str] = {}
    for choice in group_choices()["model"]:
        shape = _shape_in(conf_dir() / "model" / f"{choice}.yaml")
        if shape is not None:
            names[shape] = choice
    return names


def _shape_in(path: Path) -> tuple[int, ...] | None:
    """The shape that a model's file gives; None where it gives none. Whoever chooses a faulty file is told why."""
    try:
        tree = yaml.safe_load(path.read_bytes())
    except yaml.YAMLError:
        return None
    shape = tuple(at(tree, f"model.{field}") for field in SHAPE)
    return shape if all(isinstance(size, int) for size in shape) else None
