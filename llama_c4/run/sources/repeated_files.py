"""Compare the config files of a run with those of its source.

A *repeated* file is one that the user must select again to name a class of the source, or one that such a file selects.
It resets none of the source's settings. Any other file takes precedence over the source.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from omegaconf import OmegaConf

from llama_c4.config.composition.choice_record import hash_files
from llama_c4.config.composition.draft import Draft
from llama_c4.config.composition.hydra_compose import get_selected_choices
from llama_c4.config.composition.hydra_files import LoadedFile, list_selected_groups
from llama_c4.config.composition.origins import SetBy, list_kept_from_source, list_keys
from llama_c4.config.dotted_keys import get_dotted
from llama_c4.config.fields import CUSTOM_GROUPS, get_fields, select_recipe_keys
from llama_c4.config.formatting import format_value
from llama_c4.config.identity import CHOICES_KEY, OVERRIDES_KEY, parse_choices, select_settings
from llama_c4.config.schema import RunConfig
from llama_c4.config.validation.exclusive_keys import EXCLUSIVE_KEYS
from llama_c4.run.sources.arguments import Selection, list_sections
from llama_c4.storage.checkpoint.json_records import Origin


@dataclass(frozen=True)
class _SourceCommand:
    """The command of a source, merged over the commands of the runs that it has inherited from.

    Attributes:
        choices: Config group → the name and the hash of the selected file.
        overridden: The recipe settings and groups on the command line.
    """

    choices: Mapping[str, tuple[str, str]]
    overridden: set[str]

    def get_name(self, group: str) -> str | None:
        """Return the name of a group's file, if one is recorded."""
        return self.choices[group][0] if group in self.choices else None


def separate_repeated_files(draft: Draft, origin: Origin) -> Selection:
    """Separate what the user has chosen for this run from what only repeats the source's selection."""
    if origin.recipe is None:  # a model from another program has selected no files
        return Selection(list_kept_from_source(draft.origins))
    command = _read_command(origin)
    files = [place.file for place in draft.origins if place.file]
    overridden = list_keys(draft.origins, SetBy.OVERRIDE)

    repeated_groups, superseded = _find_repeated_groups(draft, files, origin, command)

    # Remove the repeated keys from their files, so that they do not count as chosen.
    repeated = set[str]()
    origins = []
    for place in draft.origins:
        if place.file is not None and place.file.group in repeated_groups:
            is_superseded = place.file.group in superseded
            keys = set(place.keys) if is_superseded else _list_repeated_keys(place.file, overridden, command)
            if origin.kind == "init":
                keys = {key for key in keys if key.startswith("model.")}
            repeated |= keys
            origins.append(place._replace(keys=set(place.keys) - keys))
        else:
            origins.append(place)
    chosen = list_kept_from_source(origins)
    if origin.kind == "branch":
        chosen -= superseded
    return Selection(chosen, repeated - chosen, list_keys(origins, SetBy.USER_FILE))


def _find_repeated_groups(
    draft: Draft, files: Sequence[LoadedFile], origin: Origin, command: _SourceCommand
) -> tuple[set[str], set[str]]:
    """Return the groups whose files are repeated, and those among them for which the source had another file."""
    selectors = _find_selectors(draft)
    class_groups = _list_class_groups(draft, files, origin)
    unedited = {group for group in draft.choices if _is_unedited(group, draft, files, command, class_groups)}

    # A file that selects a class's file also names that class. No chain is longer than `selectors`.
    for _ in selectors:  # each pass follows the defaults lists one level up
        for group in class_groups & selectors.keys():
            class_groups |= selectors[group]
    groups = class_groups & unedited

    # Add the groups that only repeated files select. Such a group is superseded if the source had another file for it,
    # as for `lr_schedule` in `optim=schedule_free lr_schedule=wsd`.
    superseded = set[str]()
    for _ in selectors:  # each pass goes one level down
        selected = {group for group in selectors.keys() - groups if selectors[group] <= groups}
        superseded |= {group for group in selected if command.get_name(group) != draft.choices[group]}
        groups |= superseded | (selected & unedited)
    return groups, superseded


def describe_lost_overrides(
    draft: Draft, origin: Origin, chosen: Collection[str], parent: RunConfig, run: RunConfig
) -> Iterator[str]:
    """Describe each override of the source's command that a file with the same name as the source's has replaced."""
    command = _read_command(origin)
    overridden = list_keys(draft.origins, SetBy.OVERRIDE).union(run.run.overrides)  # only these have `_target_=null`
    old_values = _list_written_settings(parent) | {group: command.get_name(group) for group in command.choices}
    new_values = _list_written_settings(run) | dict(draft.choices)
    for key, old in old_values.items():
        new = new_values.get(key)
        is_inherited = origin.kind == "branch" or key.startswith("model.")
        if old == new or not is_inherited:
            continue
        is_set_only_by_source = _sets(command.overridden, key) and not _sets(overridden, key)
        if not is_set_only_by_source:
            continue
        for group in _list_deciding_groups(draft, chosen, key):
            if group in draft.choices and draft.choices[group] == command.get_name(group):
                yield (
                    f"{group}={draft.choices[group]} changes {key} from {format_value(old)}, which the source's "
                    f"command set, to {format_value(new)}. To keep it, add {key}={format_value(old)}."
                )
                break


def _list_written_settings(config: RunConfig) -> dict[str, object]:
    return {_to_written_key(key): value for key, value in select_settings(config, "recipe").items()}


def _to_written_key(key: str) -> str:
    return key.replace(".init_args.", ".").replace(".class_path", "._target_")


def _sets(keys: Collection[str], key: str) -> bool:
    """Check whether some keys include a setting, an alternative to it, an element of it or a mapping that has it.

    For example, `training.total_updates` sets `training.total_tokens`, and `optim.betas.1` sets `optim.betas`.
    """
    alternatives: Collection[str] = (key,)
    for exclusive_keys in EXCLUSIVE_KEYS.values():
        if key in exclusive_keys:
            alternatives = exclusive_keys
    for other in map(_to_written_key, keys):
        is_nested = key.startswith(f"{other}.") or other.startswith(f"{key}.")
        if other in alternatives or (is_nested and "." in key and "." in other):
            return True
    return False


def _list_deciding_groups(draft: Draft, chosen: Collection[str], key: str) -> list[str]:
    """List the groups whose files have given a setting its value, or have replaced a group's file or class."""
    group = key.partition(".")[0]
    for place in reversed(draft.origins):
        if place.file is None:
            continue
        chosen_in_file = list_kept_from_source([place]).intersection(chosen)
        if _sets(chosen_in_file, key):
            return [place.file.group]
    if group in chosen and (key == group or key.endswith("._target_")):
        selectors = _find_selectors(draft).get(group, ())
        return [*sorted(selectors), group]
    return []


def _read_command(origin: Origin) -> _SourceCommand:
    choices = parse_choices(get_dotted(origin.config, CHOICES_KEY))
    overridden = set(get_dotted(origin.config, OVERRIDES_KEY) or ())
    if origin.origin is None or origin.origin.kind != "branch":
        return _SourceCommand(choices, overridden)
    # A branch records the default file of a group that it has inherited.
    earlier = _read_command(origin.origin)
    defaults = get_selected_choices([])
    merged = dict(earlier.choices)
    for group, (name, file_hash) in choices.items():
        if group in overridden or name != defaults.get(group):
            merged[group] = name, file_hash
    return _SourceCommand(merged, earlier.overridden | overridden)


def _list_class_groups(draft: Draft, files: Sequence[LoadedFile], origin: Origin) -> set[str]:
    """List the groups with a file that contains the `_target_` of one of the source's classes."""
    classes = [section["class_path"] for _, section in list_sections(origin) if section["class_path"]]
    groups = set()
    for file in files:
        keys = [key for key in file.settings if key.endswith(("._target_", ".class_path"))]
        if any(OmegaConf.select(draft.config, key, throw_on_resolution_failure=False) in classes for key in keys):
            groups.add(file.group)
    return groups


def _is_unedited(
    group: str, draft: Draft, files: Sequence[LoadedFile], command: _SourceCommand, class_groups: Collection[str]
) -> bool:
    """Check whether a group has the source's file, unedited, or a built-in file that serves to name its class."""
    choice = draft.choices[group]
    group_files = [file for file in files if file.group == group]
    if all(file.is_built_in for file in group_files):
        return command.get_name(group) == choice or (group in class_groups and group in CUSTOM_GROUPS)
    return command.choices.get(group) == (choice, hash_files(group_files))


def _find_selectors(draft: Draft) -> dict[str, set[str]]:
    """Map each group that the command line leaves to other files to the groups of the files that select it.

    For example, an experiment with `override /model: tiny` in its defaults list gives `{"model": {"experiment"}}`.
    """
    overridden = list_keys(draft.origins, SetBy.OVERRIDE)
    selectors: dict[str, set[str]] = {}
    group_files = [place.file for place in draft.origins if place.file and place.file.group]
    for file in group_files:
        for entry in file.defaults or ():
            for selected in list_selected_groups([entry]):
                group = selected.partition("@")[0]
                if group in draft.choices.keys() - overridden and draft.choices[group] in entry.values():
                    selectors.setdefault(group, set()).add(file.group)
    return selectors


def _list_repeated_keys(file: LoadedFile, overridden: Collection[str], command: _SourceCommand) -> set[str]:
    """List the keys of a repeated file that take the source's values."""
    # The hash of a user's file shows only that its recipe settings are unedited.
    keys = list(file.settings) if file.is_built_in else select_recipe_keys(file.settings)
    return {key for key in keys if not _is_resolved_again(key, str(file.settings[key]), overridden, command)}


def _is_resolved_again(key: str, value: str, overridden: Collection[str], command: _SourceCommand) -> bool:
    """Check whether a file's value is an interpolation that follows this run, such as `${training.total_updates}`."""
    if "${" not in value:
        return False
    # Variables such as `vars.width` and `preset.lr` are not inherited, so only the stored result is reliable.
    variables = set(re.findall(r"\$\{(\w+)[\w.]*\}", value)) - get_fields(RunConfig).keys()
    if variables:
        return any(other.partition(".")[0] in variables for other in overridden)
    return key not in command.overridden
