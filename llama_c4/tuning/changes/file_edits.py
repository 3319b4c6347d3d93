"""Compare a study's campaign.yaml, which users may edit, with the definition from which its runs were composed.

Removing an arm or a last stage, and changing resources or `skip_failed`, takes effect at once. Any other edit needs new
templates, so only `tune` applies it. Until then, no part of the file's edits applies.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from llama_c4.config.budget import EXACT_BOUNDARY
from llama_c4.config.conf_files import split_config_dirs
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_value, quote_path
from llama_c4.config.identity import diff_settings
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.validation.dependent_keys import DEPENDENT_KEYS
from llama_c4.launch.campaign.candidates import deduplicate_overrides, get_settings
from llama_c4.launch.campaign.paths import DEFINITION_FILE
from llama_c4.launch.campaign.schema import CampaignDefinition
from llama_c4.results.ladder_search import Axis
from llama_c4.results.runs.run_summary import SEED_KEY, is_recipe_key
from llama_c4.tuning.planner import Tuning
from llama_c4.tuning.templates import BUDGET_KEYS, INHERITED_KEYS, Template, Templates, is_group_rate
lazy from llama_c4.tuning.request import SIZE_KEYS

_MAX_LISTED_LINES = 20
_RESPELLED_KEY = re.compile(r"(select_)?resources\b|stages\.[^.]+\.(resources|arms)\b")
"""The entries that a command stores in another form."""


def format_listing(lines: Sequence[str]) -> str:
    """Format the first lines as an indented list that continues a message."""
    return "".join(f"\n  {line}" for line in lines[:_MAX_LISTED_LINES])


def describe_edits(folder: Path, edits: Sequence[str]) -> str:
    return (
        f"{folder / DEFINITION_FILE} has edits that are not applied:{format_listing(edits)}\n"
        f"Apply them with `llama-c4 tune --folder {quote_path(folder)}`, adding run.code_change=restart if they change "
        "a recipe, or undo them."
    )


def list_edits(composed: CampaignDefinition, edited: CampaignDefinition) -> list[str]:
    """List a file's edits as `key: stored → edited`; empty if all of them take effect at once."""
    if _fits_templates(composed, edited):
        return []
    lines = list(diff_settings(_flatten(composed), _flatten(edited)).values())
    for key in ("arms", "stages"):
        old_names = [name for name in getattr(composed, key) if name in getattr(edited, key)]
        new_names = [name for name in getattr(edited, key) if name in getattr(composed, key)]
        if old_names != new_names:
            lines.append(f"order of the {key}: {', '.join(old_names)} → {', '.join(new_names)}")
    return lines


def _flatten(definition: CampaignDefinition) -> dict[str, Any]:
    entries = flatten_keys(definition.to_dict())
    return {key: value for key, value in entries.items() if value not in (None, {})}


def _fits_templates(composed: CampaignDefinition, edited: CampaignDefinition) -> bool:
    """Check whether every run of an edited definition is composed and searched as before."""
    if edited.search is None or _select_shared_entries(composed) != _select_shared_entries(edited):
        return False
    baseline = next(iter(composed.arms))
    kept_arms = [(arm, overrides) for arm, overrides in composed.arms.items() if arm in edited.arms]
    if baseline not in edited.arms or kept_arms != list(edited.arms.items()):
        return False
    for name, stage in edited.stages.items():
        if name not in composed.stages or stage.overrides != composed.stages[name].overrides:
            return False
        if edited.list_ancestors(name) != composed.list_ancestors(name):
            return False
        if not edited.list_arms(name).items() <= composed.list_arms(name).items():
            return False
    return True


def _select_shared_entries(definition: CampaignDefinition) -> dict[str, Any]:
    tree = definition.to_dict()
    del tree["search"]["skip_failed"]
    return {key: value for key, value in tree.items() if key not in ("arms", "stages", "select_resources")}


def check_edits_are_kept(
    folder: Path, composed: CampaignDefinition, edited: CampaignDefinition, merged: CampaignDefinition
) -> None:
    """Raise ConfigError if a command's arguments undo an edit, as repeating the study's first command may."""
    before = _flatten(composed)
    after = _flatten(edited)
    result = _flatten(merged)
    undone = []
    for key, line in diff_settings(before, after).items():
        if not _RESPELLED_KEY.match(key) and _is_undone(before.get(key), after.get(key), result.get(key)):
            undone.append(line)
    if undone:
        raise ConfigError(
            f"this command would undo edits of {folder / DEFINITION_FILE}:{format_listing(undone)}\n"
            f"Apply them first with `llama-c4 tune --folder {quote_path(folder)}`, or undo them in the file."
        )


def _is_undone(before: Any, after: Any, result: Any) -> bool:
    if not all(isinstance(value, list) for value in (before, after, result)):
        return bool(result != after)
    added = [item for item in after if item not in before]
    removed = [item for item in before if item not in after]
    return any(item not in result for item in added) or any(item in result for item in removed)


def infer_edits(tuning: Tuning, templates: Templates) -> list[str]:
    """List where a file contradicts its templates. They are the only record if search.json has no definition."""
    definition = tuning.definition
    lines = []
    searched_keys: set[str] = set()
    for stage_name, stage in tuning.stages.items():
        for arm, axes in stage.axes.items():
            template = templates[stage_name, arm]
            searched_keys.update(axis.key for axis in axes)
            lines += _list_other_bounds(axes, tuning.search.bounds)
            lines += _list_dropped_seeds(definition, stage_name, arm, template)
            all_overrides = (*definition.overrides, *definition.stages[stage_name].overrides, *definition.arms[arm])
            # Only the baseline is composed by every command, so the other arms may spell shared overrides differently.
            overrides = all_overrides if arm == tuning.baseline else definition.arms[arm]
            lines += [f"{arm} was composed without {text}" for text in _list_missing(overrides, axes, template)]
            surplus = _list_surplus(all_overrides, axes, template, is_baseline=arm == tuning.baseline)
            lines += [f"{arm} was composed with {text}" for text in surplus]

    listed_keys = set(tuning.search.keys)
    unsearched_keys = tuple(listed_keys - searched_keys)
    if unsearched_keys:  # a key that no arm has may be left from a removed arm
        settings = [get_settings(templates[tuning.ladder[0], arm].start, unsearched_keys) for arm in definition.arms]
        listed_keys -= {key for key in unsearched_keys if all(values[key] is None for values in settings)}
    if listed_keys != searched_keys:
        lines.append(f"search.keys: {format_value(sorted(searched_keys))} → {format_value(list(tuning.search.keys))}")
    return list(dict.fromkeys(lines))


def _list_other_bounds(axes: Sequence[Axis], bounds: Mapping[str, Sequence[float | None]]) -> list[str]:
    lines = []
    for axis in axes:
        edited = list(bounds.get(axis.key, (None, None)))
        if edited != list(axis.bounds):
            lines.append(f"search.bounds.{axis.key}: {format_value(list(axis.bounds))} → {format_value(edited)}")
    return lines


def _list_dropped_seeds(definition: CampaignDefinition, stage: str, arm: str, template: Template) -> list[str]:
    listed = {*definition.list_seeds(stage), *definition.list_arms(stage)[arm]}
    lines = []
    for name in template.changes:
        key, _, value = name.partition("=")
        if key == SEED_KEY and int(value) not in listed:
            lines.append(f"search.seeds: {value} was removed")
    return lines


def _list_missing(overrides: Sequence[str], axes: Sequence[Axis], template: Template) -> list[str]:
    """List the overrides of the recipe that a template lacks, except for those that composing an arm rewrites."""
    starts = {axis.key: axis.start for axis in axes}
    _, last_per_key = split_config_dirs(deduplicate_overrides(tuple(overrides)))
    missing = []
    for override in read_overrides(last_per_key).task:
        key = override.key
        if override.text in template.overrides or not is_recipe_key(key):
            continue
        if key in starts:
            value = override.parse_value()
            is_rewritten = value == starts[key] or not isinstance(value, int | float)
        elif key in BUDGET_KEYS:
            is_rewritten = override.value == "null" or f"{key}=null" in template.overrides
        else:
            is_rewritten = key in DEPENDENT_KEYS or is_group_rate(key)
        if not is_rewritten:
            missing.append(override.text)
    return missing


def _list_surplus(
    overrides: Sequence[str], axes: Sequence[Axis], template: Template, *, is_baseline: bool
) -> list[str]:
    """List a template's overrides of the recipe that neither a definition nor the composition of an arm explains."""
    explained_keys = {override.key for override in read_overrides(split_config_dirs(overrides)[1]).task}
    explained_keys.update(DEPENDENT_KEYS, (axis.key for axis in axes))
    if not is_baseline:
        explained_keys.update(INHERITED_KEYS, SIZE_KEYS)
    surplus = []
    for override in read_overrides(split_config_dirs(template.overrides)[1]).task:
        if override.text == EXACT_BOUNDARY:  # see `began_with_exact`
            continue
        if override.key not in explained_keys and is_recipe_key(override.key) and not is_group_rate(override.key):
            surplus.append(override.text)
    return surplus
