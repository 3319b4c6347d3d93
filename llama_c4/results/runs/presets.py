"""Infer which settings a run's command has overridden, and which are *presets*: values from its config files."""

from collections.abc import Iterable, Sequence
from typing import Any

from llama_c4.config.conf_files import SHAPE_FIELDS, get_model_names
from llama_c4.config.fields import leaves, to_stored_key
from llama_c4.config.identity import CHOICES_KEY, parse_choices
from llama_c4.results.runs.run_summary import CODE_SUFFIX, LAYOUT_KEY, SOURCE_KEY, get_overrides, is_recipe_key
from llama_c4.results.runs.setting_values import Settings, find_differing_keys, get_setting_value, split_lists


def apply_choices(runs: Sequence[Settings]) -> list[Settings]:
    """Replace the settings that are presets in all runs with the names of the config files; see `separate_presets`."""
    named, _ = separate_presets(runs)
    return named


def name_sizes_and_choices(runs: Sequence[Settings]) -> tuple[list[Settings], list[set[str]]]:
    """Call `separate_presets` with the names of model sizes, unless those would hide a shape that other runs vary."""
    collapsed = [collapse_model_shape(settings) for settings in runs]
    named, presets = separate_presets(collapsed)
    for field in SHAPE_FIELDS:
        key = f"model.{field}"
        is_hidden = any(key in run and key not in short for run, short in zip(runs, collapsed, strict=True))
        if is_hidden and any(key in settings for settings in named):
            return separate_presets(runs)
    return named, presets


def collapse_model_shape(settings: Settings) -> Settings:
    """Replace the model's shape settings with its preset name, such as 20m, if they match a preset.

    A custom model is named by its import path, which follows the preset name for a subclass of Llama.
    """
    if target := settings.get("model.class_path"):
        without_path = {key: value for key, value in settings.items() if key != "model.class_path"}
        settings = without_path | {"model.name": target}

    sizes = [settings.get(f"model.{field}") for field in SHAPE_FIELDS]
    shape = tuple(size for size in sizes if isinstance(size, int))
    name = get_model_names().get(shape)
    if name is None:
        return settings
    old_name = str(settings.get("model.name"))
    if "." in old_name or "=" in old_name:  # an import path, which may have been shortened
        name += f" {old_name}"

    collapsed: dict[str, Any] = {"model.name": name}
    for key, value in settings.items():
        if key != "model.name" and key.removeprefix("model.") not in SHAPE_FIELDS:
            collapsed[key] = value
    return collapsed


def separate_presets(runs: Sequence[Settings]) -> tuple[list[Settings], list[set[str]]]:
    """Find the presets: the settings that differ only because the runs selected other config files.

    A file's name becomes the setting `GROUP.name`, or `GROUP` if the schema has no such key, as for `recipe` or a
    user's group. A setting is not a preset if the run's command has overridden it, if the names do not determine it, if
    a file was edited between runs that differ in it, or if a run has no names. A list is split if a command has
    overridden an element.

    Returns:
        Each run's settings with the names, and without those that are presets in all runs; and each run's presets.
    """
    runs = _split_overridden_lists(runs)
    # Per run: config group → (the selected file's name, its hash).
    choices = [parse_choices(settings.get(CHOICES_KEY)) for settings in runs]
    named = [dict(settings) for settings in runs]
    names_by_group = []  # [group][run]
    all_runs_have_names = all(choices)
    for group in list_overridden_groups(runs):
        key = f"{group}.name" if f"{group}.name" in leaves() else group
        names = [chosen[group][0] if group in chosen else None for chosen in choices]
        old_values = [str(settings.get(key)) for settings in runs]

        recorded_names = {name for name, chosen in zip(names, choices, strict=True) if chosen}
        # For runs that did not record their choices, only the setting can show a difference.
        is_different = len(recorded_names) > 1 or (not all(choices) and len(set(old_values)) > 1)
        # A file without recipe settings has no hash.
        file_hashes = [chosen[group][1] for chosen in choices if group in chosen]
        if not is_different or not any(file_hashes) or not select_effective_groups(runs, [group]):
            continue

        names_by_group.append(names)
        if key != group and None in names:
            all_runs_have_names = False
        _write_choice_names(named, group, key, names, old_values)

    if not names_by_group or not all_runs_have_names:
        return list(named), [set() for _ in named]
    presets = _find_presets(named, names_by_group)
    for key in set.intersection(*presets):
        for settings in named:
            settings.pop(key, None)
    return list(named), presets


def _write_choice_names(
    runs: Sequence[dict[str, Any]], group: str, key: str, names: Sequence[str | None], old_values: Sequence[str]
) -> None:
    """Set each run's `key` to the name of its config file, in place.

    The old value follows the name if a command has overridden it, or if it differs between runs with that name.
    """
    old_values_by_name: dict[str | None, set[str]] = {}
    for name, old_value in zip(names, old_values, strict=True):
        old_values_by_name.setdefault(name, set()).add(old_value)

    replacing_keys = {key, f"{group}._target_"} - {group}
    for name, settings in zip(names, runs, strict=True):
        if name is None:
            continue
        is_replaced = not replacing_keys.isdisjoint(get_overrides(settings))
        is_ambiguous = len(old_values_by_name[name]) > 1
        parts = [name]
        if is_replaced or is_ambiguous:
            parts += str(settings.get(key, "")).split()
        settings[key] = " ".join(dict.fromkeys(parts))


def _find_presets(runs: Sequence[Settings], names_by_group: Sequence[Sequence[str | None]]) -> list[set[str]]:
    """Find each run's differing recipe settings that follow from the names of its config files.

    Args:
        names_by_group: For each config group that the labels show, the name that each run has selected.
    """
    keys = set(_find_differing_recipe_keys(runs)) - find_edited_keys(runs)
    defaults_by_command: dict[tuple[str, ...], set[str]] = {}
    defaults = []
    for settings in runs:
        command = tuple(get_overrides(settings))
        if command not in defaults_by_command:
            defaults_by_command[command] = keys - find_overridden([settings], keys)
        defaults.append(defaults_by_command[command])

    # Names explain no difference between runs with the same names.
    unexplained = set()
    first_values: dict[tuple[str | None, ...], Any] = {}
    for settings, default_keys, *names in zip(runs, defaults, *names_by_group, strict=True):
        for key in default_keys:
            value = get_setting_value(settings, key)
            if first_values.setdefault((key, *names), value) != value:
                unexplained.add(key)
    return [default_keys - unexplained for default_keys in defaults]


def find_edited_keys(runs: Sequence[Settings]) -> set[str]:
    """Find the settings that differ between the runs of a config file that was edited."""
    runs_by_file: dict[tuple[str, str], list[Settings]] = {}
    hashes_by_file: dict[tuple[str, str], set[str]] = {}
    for settings in runs:
        for group, (name, file_hash) in parse_choices(settings.get(CHOICES_KEY)).items():
            runs_by_file.setdefault((group, name), []).append(settings)
            hashes_by_file.setdefault((group, name), set()).add(file_hash)

    edited_keys: set[str] = set()
    for file, hashes in hashes_by_file.items():
        if len(hashes) > 1:
            edited_keys.update(find_differing_keys(runs_by_file[file]))
    return edited_keys


def _find_differing_recipe_keys(runs: Sequence[Settings]) -> list[str]:
    """List the recipe settings that differ, except for the runs' code and source."""
    keys = [key for key in find_differing_keys(runs) if not key.endswith((CODE_SUFFIX, LAYOUT_KEY, SOURCE_KEY))]
    return [key for key in keys if is_recipe_key(key)]


def _collect_overrides(runs: Sequence[Settings]) -> set[str]:
    return set().union(*map(get_overrides, runs))


def select_effective_groups(runs: Sequence[Settings], groups: Iterable[str]) -> list[str]:
    """Keep the config groups whose files may have made a difference to the runs' settings."""
    unexplained = _find_unexplained_keys(_split_overridden_lists(runs))
    return [group for group in groups if _can_explain(group, unexplained)]


def _split_overridden_lists(runs: Sequence[Settings]) -> list[Settings]:
    overrides = _collect_overrides(runs)
    return [split_lists(settings, overrides) for settings in runs]


def _find_unexplained_keys(runs: Sequence[Settings]) -> list[str]:
    """List the differing recipe settings that may come from config files: not from overrides, code or a source."""
    keys = _find_differing_recipe_keys(runs)
    overridden = find_overridden(runs, keys)
    return [key for key in keys if key not in overridden or key.endswith((".name", ".class_path"))]


def _can_explain(group: str, keys: Sequence[str]) -> bool:
    """Check whether a group's files can have set one of the keys. A group without a section can set any."""
    prefix = f"{group}."
    if any(key.startswith(prefix) for key in leaves()):
        return any(key.startswith(prefix) for key in keys)
    return bool(keys)


def list_overridden_groups(runs: Sequence[Settings]) -> list[str]:
    return sorted(key for key in _collect_overrides(runs) if "." not in key)


def find_overridden(runs: Sequence[Settings], keys: Iterable[str]) -> set[str]:
    """Find the keys that any run's command has overridden. An overridden group or `_target_` counts as `GROUP.name`."""
    keys = set(keys)
    overrides = _collect_overrides(runs)
    stored = {to_stored_key(key, keys) for key in overrides}
    stored |= {f"{key.removesuffix('._target_')}.name" for key in overrides}
    if any(f"model.{field}" in overrides for field in SHAPE_FIELDS):  # see `collapse_model_shape`
        stored.add("model.name")
    # Overriding a mapping overrides all of its entries.
    mapping_prefixes = tuple(f"{key}." for key in stored if "." in key)
    return {key for key in keys if key in stored or key.startswith(mapping_prefixes)}
