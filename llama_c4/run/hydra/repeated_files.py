"""Find the config files that a run selects as its source did. Selecting them again resets none of its settings."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from llama_c4.config.composition.choice_record import hash_files
from llama_c4.config.composition.draft import Draft
from llama_c4.config.composition.hydra_compose import get_selected_choices
from llama_c4.config.composition.hydra_files import LoadedFile, list_selected_groups
from llama_c4.config.composition.origins import SetBy, list_kept_from_source, list_keys
from llama_c4.config.dotted_keys import get_dotted
from llama_c4.config.fields import CUSTOM_GROUPS, get_fields, select_recipe_keys
from llama_c4.config.identity import CHOICES_KEY, OVERRIDES_KEY, parse_choices
from llama_c4.config.schema import RunConfig
from llama_c4.run.hydra.source_arguments import Selection, read_class_path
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


def separate_repeated_files(draft: Draft, origin: Origin) -> Selection:
    """Separate what the user has chosen for this run from what only repeats the source's selection."""
    if origin.recipe is None:  # a model from another program has selected no files
        return Selection(list_kept_from_source(draft.origins))
    command = _read_command(origin)
    files = [place.file for place in draft.origins if place.file]
    overridden = list_keys(draft.origins, SetBy.OVERRIDE)
    groups = {group for group in draft.choices if _is_repeated(group, draft, files, origin, command)}
    superseded = _list_superseded_groups(draft, files, groups, command) - overridden
    groups |= superseded

    repeated = set[str]()
    origins = []
    for place in draft.origins:
        if place.file is not None and place.file.group in groups:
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
    return Selection(chosen, repeated - chosen)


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


def _is_repeated(
    group: str, draft: Draft, files: Sequence[LoadedFile], origin: Origin, command: _SourceCommand
) -> bool:
    """Check whether a group has the source's file, unedited, or a built-in file that serves to name its class."""
    choice = draft.choices[group]
    group_files = [file for file in files if file.group == group]
    name, file_hash = command.choices.get(group, (None, None))
    if not all(file.is_built_in for file in group_files):
        return name == choice and file_hash == hash_files(group_files)
    if name == choice:
        return True
    is_size = group == "model" and choice != "custom"
    if group not in CUSTOM_GROUPS or is_size:
        return False
    class_path = origin.config[group].get("class_path")
    return class_path is not None and class_path == read_class_path(draft.config[group])


def _list_superseded_groups(
    draft: Draft, files: Sequence[LoadedFile], repeated: Collection[str], command: _SourceCommand
) -> set[str]:
    """List the groups for which only a repeated file selects a file, and for which the source had another one.

    An example is `lr_schedule` in a branch of `optim=schedule_free lr_schedule=wsd` that selects `optim=schedule_free`.
    """
    selectors: dict[str, set[str]] = {}
    for file in files:
        for entry in file.defaults or ():
            for selected in list_selected_groups([entry]):
                group = selected.partition("@")[0]
                if file.group and draft.choices.get(group) in entry.values():
                    selectors.setdefault(group, set()).add(file.group)
    source_names = {group: name for group, (name, _) in command.choices.items()}
    differing = [group for group in selectors if source_names.get(group) != draft.choices.get(group)]
    superseded = set[str]()
    for _ in differing:  # a superseded file may select further files
        superseded = {group for group in differing if selectors[group] <= {*repeated, *superseded}}
    return superseded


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
