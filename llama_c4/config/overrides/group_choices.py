"""Explain group choices and defaults lists that Hydra has rejected."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from llama_c4.config.composition.search_path import CONFIG_DIR
from llama_c4.config.conf_files import CONTROL, choices_of, group_choices, sweeps_dir
from llama_c4.config.fields import branches, fields_of, variants_of
from llama_c4.config.formatting import path_word, show
from llama_c4.config.overrides.aliases import resolve_alias
from llama_c4.config.overrides.parser import Override
from llama_c4.config.schema import RunConfig

# The choice that brings the keys of a variant with several names; the name is typed beside it.
STARTING_CHOICES = {"topology": "packed4_awc"}
PLUGIN_PACKAGES = {
    "optuna": "'llama-c4[optuna]'",
    "colorlog": "hydra-colorlog",
    **{name: f"hydra-{name}-launcher" for name in ("joblib", "ray", "rq")},
    **{name: f"hydra-{name}-sweeper" for name in ("ax", "nevergrad")},
}
"""Choice of one of Hydra's groups → the package that provides it."""
_ENTRY = re.compile(r"(override )?\s*/?(\w+)\s*[:=]\s*([^\s_/$\[][^/.]*)")
"""An entry of a defaults list that selects one file of a top-level group."""


def explain_choice(choice: Override, folders: Sequence[Path] = ()) -> str | None:
    """Explain an invalid choice of a built-in group; None if it is valid or Hydra's own message is sufficient."""
    group, value = choice.key, choice.value.strip().strip("'\"")
    if (name := group.partition("@")[0]) != group and name in group_choices():
        return f"{choice.text}: the package of this group is fixed; type {name}={value}"
    if "/" in group and not choice.is_hydra and not any((folder / name).is_dir() for folder in folders):
        return f"{choice.text}: there is no config group {name}; the groups are {', '.join(sorted(group_choices()))}"
    if group not in group_choices() or value.startswith("["):
        return None
    names = choices_of(group, folders)
    if choice.prefix == "~":
        is_required = group in fields_of(RunConfig)
        return f"{choice.text}: {group} is required; choose one of {', '.join(names)}" if is_required else None
    if value in names:
        return None
    if (stem := value.rpartition("/")[2]) in names:
        return f"{choice.text}: a choice is named without its folder; type {group}={stem}"
    if campaign := _campaign(group, stem, folders):
        return f"{group}={value}: {campaign}"
    where = "".join(f"; {_not_in(folder / group, value)}" for folder in folders)
    if not folders and group in ("experiment", "sweep"):
        where = f"; files of your own are found with {CONFIG_DIR}=FOLDER"
    return f"{group}={value} is not a choice of {group}; it has {', '.join(names)}{where}{_meant(group, value, names)}"


def explain_defaults(entries: Any, file_group: str, folders: Sequence[Path]) -> Iterator[str]:
    """Yield a hint for each suspicious entry in the defaults list of a `_global_` file of `file_group`."""
    if not isinstance(entries, list) or any(isinstance(entry, dict) and len(entry) != 1 for entry in entries):
        yield "defaults is a list; write each choice on a line of its own, such as `- override /model: tiny`"
        return
    for entry in entries:
        text = ": ".join(map(show, *entry.items())) if isinstance(entry, dict) else str(entry)
        if not (match := _ENTRY.fullmatch(text)):
            continue
        is_override, group, choice = match.groups()
        is_custom = any((folder / parent / group).is_dir() for folder in folders for parent in ("", file_group))
        if choice == "null" or (group not in group_choices() and (is_custom or not is_override)):
            continue
        if not (similar := get_close_matches(resolve_alias(group), group_choices(), n=1)):
            yield f"`{text}`: there is no group {group}; the groups are {', '.join(group_choices())}"
            continue
        fix = _suggest_entry(similar[0], choice, file_group, folders, "- {}")
        if fix != f"write `- {text}`" or isinstance(entry, str):
            yield f"`{text}` in the defaults: {fix}"


def explain_sections(tree: dict[str, Any], file_group: str, folders: Sequence[Path]) -> Iterator[str]:
    """Yield an error for each section that a `_global_` file replaces with one value, as in `model: tiny`."""
    for key, value in tree.items():
        value = "off" if value is False else value
        if key in group_choices() and isinstance(value, str) and "${" not in value:
            fix = _suggest_entry(key, value, file_group, folders, "defaults: [{}]")
            yield f"`{key}: {value}` is a choice, not a setting: {fix}"
        elif key == "logger" and value is None:
            yield "`logger: null`: to turn the loggers off, write `defaults: [override /logger: none]`"
        elif key in branches() and not isinstance(value, dict) and "${" not in str(value):
            yield f"`{key}: {show(value)}`: {key} holds keys; write `{key}.KEY: VALUE`, or leave it out"


def _suggest_entry(group: str, choice: str, file_group: str, folders: Sequence[Path], template: str) -> str:
    if error := explain_choice(Override(choice, group, choice), folders):
        return error
    if group in ("sweep", CONTROL) and group != file_group:
        return f"no file chooses it; type {group}={choice} in the command"
    return f"write `{template.format(choice if group == file_group else f'override /{group}: {choice}')}`"


def _campaign(group: str, name: str, folders: Sequence[Path]) -> str:
    """What to type for a campaign, which stands beside the folder of sweeps; empty where it is none."""
    for folder in (sweeps_dir(), *folders):
        place = folder / f"{name}.yaml"
        if group in ("experiment", "sweep") and place.is_file() and re.search("^stages:", place.read_text(), re.M):
            own = f" {CONFIG_DIR} {path_word(folder)}" if folder in folders else ""
            return f"is a campaign; type llama-c4 campaign {name}{own} hydra/launcher=submitit_slurm, or submitit_local"
    return ""


def _not_in(folder: Path, name: str) -> str:
    other = folder / f"{name}.yml"
    return f"{other} has to end in .yaml" if other.is_file() else f"{folder} has no {name}.yaml"


def _meant(group: str, value: str, choices: Sequence[str]) -> str:
    """What a choice that does not exist may have meant: another one, or a name that stands beside a choice."""
    if (group, value) == ("runtime", "tuned"):
        return "; `llama-c4 benchmark` with the settings of the run makes it"
    info = fields_of(RunConfig).get(group)
    names = [name for name in variants_of(info) if name is not None] if info is not None else []
    if value in names:
        return f"; type {way_to(group, value)}"
    if near := _sizes_around(value, choices) or get_close_matches(value, [*choices, *names], n=1):
        return f"; did you mean {' or '.join(way_to(group, name) for name in near)}?"
    beside = [name for name in names if name not in choices]
    return f"; {group}.name={'|'.join(beside)} stands beside {group}={STARTING_CHOICES[group]}" if beside else ""


def _sizes_around(value: str, choices: Sequence[str]) -> list[str]:
    """For a size that there is not, the next smaller and the next larger one."""
    sizes = {int(name[:-1]): name for name in choices if re.fullmatch(r"\d+m", name)}
    if not sizes or not re.fullmatch(r"\d+m", value.lower()):
        return []
    size = int(value[:-1])
    around = [max((s for s in sizes if s <= size), default=None), min((s for s in sizes if s >= size), default=None)]
    return list(dict.fromkeys(sizes[s] for s in around if s is not None))


def choice_for(group: str, name: str) -> str:
    """The choice of a group that brings the keys of the variant with a name."""
    return name if name in group_choices()[group] else STARTING_CHOICES.get(group, name)


def way_to(group: str, name: str) -> str:
    """What to type for a variant: `lr_schedule=wsd`, `topology=packed4_awc topology.name=complete`."""
    choice = choice_for(group, name)
    return f"{group}={choice}" if choice == name else f"{group}={choice} {group}.name={name}"
