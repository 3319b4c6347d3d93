"""Let a user's config file keep working after a built-in file has taken its name.

Hydra finds a file by its name alone, whichever file asks for it. Wherever an override or one of the user's files
selects such a name, the name therefore gets a suffix that only the user's folders resolve. Built-in files never have
the suffix in their defaults lists, so they still include each other.

A *name* is a file's path below a config folder, without `.yaml`, such as `optim/soap`.
"""

import posixpath
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from llama_c4.config.conf_files import conf_dir, find_choice_file, group_choices, sweeps_dir
from llama_c4.config.formatting import to_hydra_value
from llama_c4.config.overrides.parser import Override

USER_SUFFIX = "--user-file"
_RESERVED_CHOICES = {
    "control": "compute_matched fresh fresh_1x fresh_3x fresh_10x none step_matched",
    "data": "c4 c4_files markov sample",
    "dynamics": "archive basic full off",
    "evaluation": "default",
    "experiment": "demo demo_packed full_batch",
    "loader": "v1 v2",
    "logging": "default",
    "lr_schedule": "constant cosine cosine_5pct full_batch linear wsd",
    "model": "20m 50m 90m 250m 500m llama tiny",
    "optim": "accum_adamw adamw adamw_b2_095 adamw_b2_098 adamw_b2_099 adamw_b2_0999 anvil heavy_ball muon nesterov "
    "normuon sgd sign",
    "runtime": "auto cpu deterministic gpu",
    "sweep": "full_batch full_batch_budget",
    "topology": "adaptive_consensus identity packed4_atc packed4_awc packed4_identity packed8_awc sync",
    "trainer": "full_batch stochastic",
    "training": "default",
}
"""Choices that cannot be replaced, because the defaults and printed commands rely on them.

They are older than `--config-dir`, so no file of these names has ever worked. Never add to them.
"""


def is_reserved(name: str) -> bool:
    """Check whether a name always means the built-in file."""
    group, _, choice = name.rpartition("/")
    return choice in _RESERVED_CHOICES.get(group, "").split()


def _find_built_in_file(name: str) -> Path | None:
    if name.partition("/")[0] not in group_choices():
        return None
    candidates = [find_choice_file(folder, name) for folder in (conf_dir(), sweeps_dir())]
    return next(filter(Path.is_file, candidates), None)


def find_user_file(name: str, folders: Sequence[Path]) -> Path | None:
    """Return the user's file of a name. An unchanged copy of the built-in file does not count."""
    built_in_file = _find_built_in_file(name)
    for folder in folders:
        path = folder / f"{name}.yaml"
        if not path.is_file():
            continue
        if built_in_file is None or path.read_bytes() != built_in_file.read_bytes():
            return path
    return None


def find_clashing_file(name: str, folders: Sequence[Path]) -> Path | None:
    """Return the user's file of a name that a built-in file has too."""
    if not folders or _find_built_in_file(name) is None:
        return None
    return find_user_file(name, folders)


def prefer_user_choice(override: Override, folders: Sequence[Path]) -> Override:
    """Make an override such as `optim=soap` select the user's file, if there is one."""
    if not override.is_group or override.prefix == "~":
        return override
    choice = override.parse().value()
    group = override.key.partition("@")[0]
    preferred = _prefer_user_files(group, choice, folders)
    if preferred == choice:
        return override
    return replace(override, value=to_hydra_value(preferred))


def prefer_user_defaults(defaults: list[Any], name: str, folders: Sequence[Path]) -> list[Any]:
    """Make the defaults list of the user's file `name` select the user's files. Malformed entries are left to Hydra.

    A file that includes its own name extends the built-in file.
    """
    own_group = name.rpartition("/")[0]
    entries = []
    for entry in defaults:
        if isinstance(entry, str):  # `soap` or `/optim/soap@PACKAGE`
            path, separator, package = entry.partition("@")
            if _join_name(own_group, path) != name:
                path = _prefer_user_files(own_group, path, folders)
            entry = f"{path}{separator}{package}"
        elif isinstance(entry, dict) and len(entry) == 1:  # `override /optim@PACKAGE: soap`
            [(key, choice)] = entry.items()
            written_group = str(key).rpartition(" ")[2].partition("@")[0]
            group = _join_name(own_group, written_group)
            entry = {key: _prefer_user_files(group, choice, folders)}
        entries.append(entry)
    return entries


def _prefer_user_files(group: str, choice: Any, folders: Sequence[Path]) -> Any:
    """Add the suffix to a choice, or to each in a list, if the user's file replaces a built-in one."""
    if isinstance(choice, list):
        return [_prefer_user_files(group, item, folders) for item in choice]
    if not isinstance(choice, str):
        return choice
    name = _join_name(group, choice)
    if is_reserved(name) or find_clashing_file(name, folders) is None:
        return choice
    return choice.removesuffix(".yaml") + USER_SUFFIX


def _join_name(group: str, path: str) -> str:
    """Resolve a path of a defaults list, which is relative to a group unless it starts with a slash."""
    return posixpath.join(group, path).lstrip("/").removesuffix(".yaml")
