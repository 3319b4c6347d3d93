"""Give a branch the names of the config files from which it has inherited its settings."""

from collections.abc import Mapping
from typing import Any

from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.identity import CHOICES_KEY, OVERRIDES_KEY, parse_choices
from llama_c4.storage.checkpoint.json_records import Origin


def inherit_names(settings: Mapping[str, Any], origin: Origin | None) -> dict[str, Any]:
    """Return a run's settings, in which a branch also has its ancestors' choices and overrides.

    A branch records the default file of each group that its command does not select, although that file did not apply.
    """
    choices = parse_choices(settings.get(CHOICES_KEY))
    if origin is None or origin.kind != "branch" or not choices:
        return dict(settings)
    parent = inherit_names(flatten_keys(origin.config), origin.origin)
    overrides = settings.get(OVERRIDES_KEY) or []
    for group, (name, file_hash) in parse_choices(parent.get(CHOICES_KEY)).items():
        # A file without recipe settings has no hash. Like the device, its settings are not inherited.
        is_inherited = bool(file_hash) and group != "runtime" and group not in overrides
        is_same_variant = all(settings.get(key) == parent.get(key) for key in (f"{group}.name", f"{group}.class_path"))
        if is_inherited and is_same_variant:
            choices[group] = name, file_hash
    return {
        **settings,
        CHOICES_KEY: [f"{group}={name}#{file_hash}" for group, (name, file_hash) in choices.items()],
        OVERRIDES_KEY: sorted({*overrides, *(parent.get(OVERRIDES_KEY) or [])}),
    }
