"""Messages about choices of groups: those that there are not, and what they may have meant."""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import get_close_matches
from pathlib import Path

from llama_c4.config.conf_files import choices_of, group_choices, sweeps_dir
from llama_c4.config.fields import fields_of, leaves, variants_of
from llama_c4.config.overrides import Override, split_top_level, sweep_fault
from llama_c4.config.own_folders import CONFIG_DIR
from llama_c4.config.schema import RunConfig
from llama_c4.config.wording import path_word

# The choice that brings the keys of a variant with several names; the name is typed beside it.
STARTING_CHOICES = {"topology": "packed4_awc"}
# Words of other systems for a group or a setting.
OTHER_NAMES = {
    "optimizer": "optim",
    "schedule": "lr_schedule",
    "scheduler": "lr_schedule",
    "lr_scheduler": "lr_schedule",
    "dataset": "data",
    "wandb": "logging.wandb.mode",
}


def fault_of_choice(choice: Override, folders: Sequence[Path] = ()) -> str | None:
    """Why a group has no such choice, with those it has; None where it has it."""
    group, value = choice.key, choice.value.strip().strip("'\"")
    names = choices_of(group, folders)
    if value in names:
        return None
    name = value.removesuffix(".yaml")
    if (stem := name if name in names else name.rpartition("/")[2]) in names:
        return f"{group}={value}: a choice is named without folder and ending; type {group}={stem}"
    if campaign := _campaign(group, stem, folders):
        return f"{group}={value}: {campaign}"
    if len(split_top_level(choice.value)) > 1 or re.match(r"(choice|glob|range|sort|shuffle)\(", value):
        return sweep_fault(choice)
    found = "".join(f"; {_not_in(folder / group, name)}" for folder in folders)
    if not folders and group in ("experiment", "sweep"):
        found = f"; files of your own are found with {CONFIG_DIR}=FOLDER"
    return f"{group}={value} is not a choice of {group}; it has {', '.join(names)}{found}{_meant(group, value, names)}"


def _campaign(group: str, name: str, folders: Sequence[Path]) -> str:
    """What to type for a campaign, which stands beside the folder of sweeps; empty where it is none."""
    for folder in (sweeps_dir(), *folders):
        place = folder / f"{name}.yaml"
        if group in ("experiment", "sweep") and place.is_file() and re.search("^stages:", place.read_text(), re.M):
            own = f" {CONFIG_DIR} {path_word(folder)}" if folder in folders else ""
            return (
                f"is a campaign, a sweep in stages; type llama-c4 campaign {name}{own} --on slurm, or --on local for "
                "this machine"
            )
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


def own_word(key: str, value: str | None) -> str:
    """What to type for a word that other systems have; empty where it is none."""
    own = OTHER_NAMES.get(key)
    if own is None:
        return ""
    known = group_choices().get(own) or leaves()[own][0].choices
    return f"{own}={value if value in known else '|'.join(known)}"
