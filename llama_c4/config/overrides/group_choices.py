"""Explain group choices and defaults lists that Hydra has rejected.

Some variants have no file, and are selected only by `GROUP.name`. `folders` holds the user's config directories.
"""

import re
from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from llama_c4.config.conf_files import (
    CONFIG_DIR,
    CONTROL_GROUP,
    PRIMARY_GROUP,
    group_choices,
    list_choices,
    suggest_conf,
    sweeps_dir,
)
from llama_c4.config.fields import ENTRY_SCHEMAS, get_fields, get_sections, list_selectable_variants
from llama_c4.config.formatting import format_value, quote_path
from llama_c4.config.overrides.aliases import resolve_alias
from llama_c4.config.overrides.parser import Override
from llama_c4.config.schema import RunConfig

# Group → the choice to select before setting `GROUP.name` to a variant that has no file.
STARTING_CHOICES = {"topology": "packed4_awc"}
PLUGIN_PACKAGES = {
    "optuna": "'llama-c4[optuna]'",
    "colorlog": "hydra-colorlog",
    **{name: f"hydra-{name}-launcher" for name in ("joblib", "ray", "rq")},
    **{name: f"hydra-{name}-sweeper" for name in ("ax", "nevergrad")},
}
"""Choice of one of Hydra's groups → the package that provides it."""
_DEFAULTS_ENTRY_PATTERN = re.compile(r"(override )?\s*/?(\w+)\s*[:=]\s*([^\s_/$\[][^/.]*)")
"""An entry of a defaults list that selects one file of a top-level group."""


def explain_choice(choice: Override, folders: Sequence[Path] = ()) -> str | None:
    """Explain an invalid choice of a built-in group. Return None if it is valid or Hydra's message is sufficient."""
    group = choice.key
    value = choice.value.strip().strip("'\"")
    name = group.partition("@")[0]
    if name != group and name in group_choices():
        return f"{choice.text}: a built-in group cannot be moved to another package. Use {name}={value}."
    if hint := suggest_conf(f"{group}/{value}", folders):
        return f"{group}={value}: unknown choice. {hint}"
    if "/" in group and not choice.is_hydra and not any((folder / name).is_dir() for folder in folders):
        return f"{choice.text}: unknown config group {name}. Available: {', '.join(sorted(group_choices()))}."
    if group not in group_choices() or value.startswith("["):
        return None

    valid_choices = list_choices(group, folders)
    if choice.prefix == "~":
        is_required = group in get_fields(RunConfig).keys() - ENTRY_SCHEMAS
        return f"{choice.text}: {group} is required. Choose one of {', '.join(valid_choices)}." if is_required else None
    if value in valid_choices:
        return None
    stem = value.rpartition("/")[2]
    if stem in valid_choices:
        return f"{choice.text}: give the choice without its directory: {group}={stem}"
    if campaign_hint := _explain_campaign(group, stem, folders):
        return f"{group}={value}: {campaign_hint}"

    location_hint = ""
    for folder in folders:
        path = folder / group / f"{value}.yml"
        if path.is_file():
            location_hint += f"; {path} must end in .yaml"
        else:
            location_hint += f"; {folder / group} has no {value}.yaml"
    if not folders and group in ("experiment", "sweep"):
        location_hint = f"; for custom files, add {CONFIG_DIR}=FOLDER"
    suggestion = _suggest_choice(group, value, valid_choices)
    return f"{group}={value}: unknown choice. Available: {', '.join(valid_choices)}{location_hint}{suggestion}"


def explain_defaults(entries: Any, file_group: str, folders: Sequence[Path]) -> Iterator[str]:
    """Yield a hint for each suspicious entry in the defaults list of a `# @package _global_` file in `file_group`."""
    if not isinstance(entries, list) or any(isinstance(entry, dict) and len(entry) != 1 for entry in entries):
        yield "defaults must be a list with one choice per line, such as `- override /model: tiny`"
        return
    for entry in entries:
        if isinstance(entry, dict):
            [(key, value)] = entry.items()
            text = f"{format_value(key)}: {format_value(value)}"
        else:
            text = str(entry)
        match = _DEFAULTS_ENTRY_PATTERN.fullmatch(text)
        if not match:
            continue
        is_override, group, choice = match.groups()
        is_custom = any((folder / group).is_dir() or (folder / file_group / group).is_dir() for folder in folders)
        if choice == "null":
            continue
        # An unknown group counts as a typo only if the entry overrides it and the user has no such folder.
        may_be_typo = is_override and not is_custom
        if group not in group_choices() and not may_be_typo:
            continue

        similar = get_close_matches(resolve_alias(group), group_choices(), n=1)
        if not similar:
            yield f"`{text}`: unknown config group {group}. Available: {', '.join(group_choices())}."
            continue
        error, correct_text = _explain_entry(similar[0], choice, file_group, folders)
        spellings = [correct_text]
        if file_group == PRIMARY_GROUP:  # at the root, a group needs no slash
            spellings.append(correct_text.replace("override /", "override "))
        is_miswritten = text not in spellings or isinstance(entry, str)  # a choice must be a mapping
        if error:
            yield f"`{text}` in the defaults: {error}"
        elif is_miswritten:
            yield f"`{text}` in the defaults: write `- {correct_text}`"


def explain_sections(tree: dict[str, Any], file_group: str, folders: Sequence[Path]) -> Iterator[str]:
    """Yield an error for each section that a `_global_` file replaces with one value, as in `model: tiny`."""
    for key, value in tree.items():
        if value is False:  # YAML reads the choice `off` as false
            value = "off"
        if key in group_choices() and isinstance(value, str) and "${" not in value:
            error, entry = _explain_entry(key, value, file_group, folders)
            hint = error or f"write `defaults: [{entry}]`"
            yield f"`{key}: {value}` is a choice, not a setting: {hint}"
        elif key == "logger" and value is None:
            yield "`logger: null`: to turn the loggers off, write `defaults: [override /logger: none]`"
        elif key in get_sections() and not isinstance(value, dict) and "${" not in str(value):
            yield f"`{key}: {format_value(value)}`: {key} is a section. Write `{key}.KEY: VALUE`, or remove it."


def _explain_entry(group: str, choice: str, file_group: str, folders: Sequence[Path]) -> tuple[str | None, str]:
    """Return the reason why a file cannot select a choice, if any, and the defaults entry that selects it."""
    error = explain_choice(Override(choice, group, choice), folders)
    if not error and group in ("sweep", CONTROL_GROUP) and group != file_group:
        error = f"a file cannot select this group. Pass {group}={choice} on the command line."
    entry = choice if group == file_group else f"override /{group}: {choice}"
    return error, entry


def _explain_campaign(group: str, name: str, folders: Sequence[Path]) -> str:
    """Suggest `llama-c4 campaign` if the file `name` defines a campaign. Otherwise return ""."""
    for folder in (sweeps_dir(), *folders):
        path = folder / f"{name}.yaml"
        if group in ("experiment", "sweep") and path.is_file() and re.search(b"^stages:", path.read_bytes(), re.M):
            config_dir = f" {CONFIG_DIR} {quote_path(folder)}" if folder in folders else ""
            return (
                f"this is a campaign. Run `llama-c4 campaign {name}{config_dir} hydra/launcher=submitit_slurm` "
                "(or submitit_local)."
            )
    return ""


def _suggest_choice(group: str, value: str, choices: Sequence[str]) -> str:
    """Suggest a replacement for an unknown choice: a similar choice, or a variant that is selected by `GROUP.name`."""
    if (group, value) == ("runtime", "tuned"):
        return "; to create it, run `llama-c4 benchmark` with this run's overrides"
    info = get_fields(RunConfig).get(group)
    variant_names = list_selectable_variants(info) if info is not None else []
    if value in variant_names:
        return f"; use {format_variant_overrides(group, value)}"
    if similar := _find_nearest_sizes(value, choices) or get_close_matches(value, [*choices, *variant_names], n=1):
        suggestions = " or ".join(format_variant_overrides(group, name) for name in similar)
        return f"; did you mean {suggestions}?"
    variants_without_file = [name for name in variant_names if name not in choices]
    if not variants_without_file:
        return ""
    return f"; with {group}={STARTING_CHOICES[group]}, also {group}.name={'|'.join(variants_without_file)}"


def _find_nearest_sizes(value: str, choices: Sequence[str]) -> list[str]:
    """Return the next smaller and next larger model size for an unknown size such as `60m`."""
    sizes = {int(name[:-1]): name for name in choices if re.fullmatch(r"\d+m", name)}
    if not sizes or not re.fullmatch(r"\d+m", value.lower()):
        return []
    size = int(value[:-1])
    if size in sizes:
        return [sizes[size]]
    smaller = max((s for s in sizes if s < size), default=None)
    larger = min((s for s in sizes if s > size), default=None)
    return [sizes[s] for s in (smaller, larger) if s is not None]


def find_variant_choice(group: str, name: str) -> str:
    """Return the group choice whose file provides the keys of the named variant."""
    return name if name in group_choices()[group] else STARTING_CHOICES.get(group, name)


def format_variant_overrides(group: str, name: str) -> str:
    """Format the overrides that select a variant: `lr_schedule=wsd`, `topology=packed4_awc topology.name=complete`."""
    choice = find_variant_choice(group, name)
    return f"{group}={choice}" if choice == name else f"{group}={choice} {group}.name={name}"
