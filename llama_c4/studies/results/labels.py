"""Build short labels for runs from the settings in which they differ."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import takewhile
from typing import Any

from llama_c4.config.conf_files import SHAPE_FIELDS, get_model_names
from llama_c4.config.fields import CUSTOM_GROUPS, ENTRY_SCHEMAS, get_legacy_defaults, leaves, to_schema_key
from llama_c4.config.formatting import MISSING_VALUE_TEXT, format_setting
from llama_c4.studies.results.run_summary import CODE_SUFFIX, DATA_SEED, SEED_KEY, SOURCE_KEY

Settings = Mapping[str, Any]

MAX_LABEL_KEYS = 3
"""Maximum number of settings in a label, unless more are needed to distinguish the runs."""
_MAX_VALUE_CHARS = 24
_ENTRY_PREFIXES = tuple(f"{key}." for key in ENTRY_SCHEMAS)
_TARGET_SUFFIXES = (".class_path", "._target_")
_GROUP_NAME_KEYS = tuple(f"{group}.name" for group in CUSTOM_GROUPS)
_METHOD_KEYS = ("topology.local_steps", "topology.outer.lr")
"""Settings that, like a name, distinguish training methods."""
# A comma separates parts, unless a digit follows it or it is within brackets.
_LABEL_PART = re.compile(r"((?:[^\s,=]|,(?=\d))+)(=\[[^]]*]|=\([^)]*\)|=(?:[^\s,]|,(?=\d))*)?")
_RESERVED_MODEL_KEYS = ("model.name", "model.vocab_size", "model.context_length")


def build_run_labels(runs: Sequence[Settings]) -> list[str]:
    """Build a label for each run, such as `muon lr=0.02`, with recipe settings first.

    Runs with the same settings get the same label. Labels are empty if no setting differs.
    """
    collapsed_runs = [collapse_model_shape(settings) for settings in _shorten_targets(runs)]
    keys = _select_label_keys(collapsed_runs, sorted(find_differing_keys(collapsed_runs), key=label_sort_key))
    suffixes = [_shorten_key(key) for key in keys]
    display_keys = {
        key: spell_key(key) if suffixes.count(suffix) > 1 else suffix
        for key, suffix in zip(keys, suffixes, strict=True)
    }
    return [_format_label(settings, display_keys) for settings in collapsed_runs]


def _shorten_targets(runs: Sequence[Settings]) -> list[Settings]:
    """Shorten import paths to their class, plus as many modules as distinguish them from the key's other paths.

    A custom model, optimizer, schedule or data class replaces its group's name, `custom`, with `optim=Lion` or similar.
    """
    shortened = [dict(settings) for settings in runs]
    for key in {key for settings in runs for key in settings if key.endswith(_TARGET_SUFFIXES)}:
        owners = [settings for settings in shortened if isinstance(settings.get(key), str)]
        paths, group = {settings[key] for settings in owners}, key.removesuffix(".class_path")
        for settings in owners:
            parts, others = settings[key].split("."), paths - {settings[key]}
            ends = (".".join(parts[start:]) for start in reversed(range(len(parts))))
            name = next((end for end in ends if not any(f".{p}".endswith(f".{end}") for p in others)), settings[key])
            if group in CUSTOM_GROUPS:
                del settings[key]
                settings[f"{group}.name"] = f"{group}={name}"
            else:
                settings[key] = name
    return [*shortened]


def spell_key(key: str) -> str:
    """Write a stored key as users type it, such as `model.width` for `model.init_args.width`.

    Keys of a custom optimizer, schedule or data class keep their stored form, which existing JSON outputs contain.
    """
    if not key.startswith(("model.", *_ENTRY_PREFIXES)):
        return key
    head, _, argument = key.partition(".init_args.")
    if argument:
        return key if f"{head}.{argument}" in _RESERVED_MODEL_KEYS else f"{head}.{argument}"
    return key.removesuffix("class_path") + "_target_" if key.endswith(".class_path") else key


def _shorten_key(key: str) -> str:
    """Keep a key's last part before any `_target_` and, for a parameter group, auxiliary loss or callback, its name."""
    if key == SOURCE_KEY:
        return "from"
    if key.startswith("topology.outer."):  # `lr` and `momentum` would read as the inner optimizer's
        return key.removeprefix("topology.")
    name = "code" if key.endswith(CODE_SUFFIX) else spell_key(key).removesuffix("._target_").rpartition(".")[2]
    prefix = next((prefix for prefix in _ENTRY_PREFIXES if key.startswith(prefix)), None)
    if prefix is None or key == f"{prefix}{name}.class_path":
        return name
    return f"{key.removeprefix(prefix).partition('.')[0]}.{name}"


def find_differing_keys(runs: Sequence[Settings]) -> list[str]:
    """List the dotted keys, except `run.*`, whose values differ between runs, in config order."""
    if len(runs) < 2:
        return []
    keys = [key for key in dict.fromkeys(key for settings in runs for key in settings) if not key.startswith("run.")]
    # Compare raw values first: most are equal, and formatting them is much slower.
    return [
        key
        for key in keys
        if any(_get_value(settings, key) != _get_value(runs[0], key) for settings in runs)
        and len({format_setting_value(settings, key) for settings in runs}) > 1
    ]


def format_setting_value(settings: Settings, key: str) -> str:
    value = _get_value(settings, key)
    return MISSING_VALUE_TEXT if value is ... else format_setting(value)


def _get_value(settings: Settings, key: str) -> Any:
    """Return a setting's value, its legacy default if the run predates the setting, or `...` if it is unknown."""
    return settings[key] if key in settings else get_legacy_defaults().get(key, ...)


def collapse_model_shape(settings: Settings) -> Settings:
    """Replace the model's shape settings with its preset name, such as 20m, if they match a preset.

    A custom model is named by its import path, which follows the preset name for a subclass of Llama.
    """
    if target := settings.get("model.class_path"):
        settings = {key: value for key, value in settings.items() if key != "model.class_path"} | {"model.name": target}
    shape = tuple(size for field in SHAPE_FIELDS if isinstance(size := settings.get(f"model.{field}"), int))
    name = get_model_names().get(shape)
    if name is None:
        return settings
    if re.search("[.=]", target := str(settings.get("model.name"))):  # an import path, which may have been shortened
        name += f" {target}"
    rest = {key: value for key, value in settings.items() if key.removeprefix("model.") not in SHAPE_FIELDS}
    return {"model.name": name} | {key: value for key, value in rest.items() if key != "model.name"}


def _select_label_keys(runs: Sequence[Settings], keys: Sequence[str]) -> list[str]:
    """Select a minimal set of keys that distinguishes the runs, then add recipe keys up to `MAX_LABEL_KEYS`."""
    selected: list[str] = []
    for key in keys:
        if _count_distinct(runs, [*selected, key]) > _count_distinct(runs, selected):
            selected.append(key)
    for key in reversed(selected):
        others = [other for other in selected if other != key]
        if _count_distinct(runs, others) == _count_distinct(runs, selected):
            selected = others
    extra = [key for key in keys if key not in selected and is_recipe_key(key)][
        : max(0, MAX_LABEL_KEYS - len(selected))
    ]
    return [key for key in keys if key in (*selected, *extra)]


def _count_distinct(runs: Sequence[Settings], keys: Sequence[str]) -> int:
    return len({tuple(format_setting_value(settings, key) for key in keys) for settings in runs})


def label_sort_key(key: str) -> tuple[bool, bool, bool, bool]:
    """Order keys: recipe settings (`*.name` and `_METHOD_KEYS` first), then the seed, then all others."""
    return not is_recipe_key(key), key != SEED_KEY, not key.endswith(".name"), key not in _METHOD_KEYS


@cache
def is_recipe_key(key: str) -> bool:
    """Check whether a setting other than the seeds affects the results. Unknown settings are assumed to affect them.

    So are callbacks, because `RunSummary.settings` omits those that only observe.
    """
    leaf = leaves().get(to_schema_key(key))
    return key not in (SEED_KEY, DATA_SEED) and (
        leaf is None or leaf[0].kind == "recipe" or key.startswith("callbacks.")
    )


def _format_label(settings: Settings, display_keys: Mapping[str, str]) -> str:
    """Format a label as `key=value` pairs, or just the value for a `*.name` key.

    Settings that the run lacks are omitted, unless that would leave the label empty.
    """
    present = {key: display_key for key, display_key in display_keys.items() if key in settings} or display_keys
    parts = [
        (key, display_key, _shorten_value(key, format_setting_value(settings, key)))
        for key, display_key in present.items()
    ]
    return " ".join(value if key.endswith(".name") else f"{display_key}={value}" for key, display_key, value in parts)


def _shorten_value(key: str, value: str) -> str:
    """Shorten a list to its first and last entries, and a long value to its end, since that is where paths differ."""
    if key in _GROUP_NAME_KEYS or key.endswith(_TARGET_SUFFIXES):
        return value
    if value.startswith("[") and value.count(",") > 1:
        return f"[{value[1:].split(',')[0]},…,{value[:-1].rpartition(',')[2]}]"
    return value if len(value) <= _MAX_VALUE_CHARS else f"…{value[1 - _MAX_VALUE_CHARS :]}"


def parse_label(label: str) -> dict[str, Any]:
    """Split a label such as `muon lr=0.02` into key → text. A word without a value, such as `muon`, maps to `...`."""
    return {key: value[1:] if value else ... for key, value in _LABEL_PART.findall(label)}


def join_label(settings: Settings) -> str:
    """Invert `parse_label`."""
    return " ".join(key if value is ... else f"{key}={value}" for key, value in settings.items())


def disambiguate(names: Sequence[str], get_suffixes: Callable[[list[int]], Sequence[str]]) -> list[str]:
    """Append a suffix to duplicate names if the suffixes distinguish them.

    Args:
        names: The names, possibly with duplicates.
        get_suffixes: Takes the indices of equal names and returns a suffix for each.
    """
    indices_by_name: dict[str, list[int]] = {}
    for index, label in enumerate(names):
        indices_by_name.setdefault(label, []).append(index)
    result = list(names)
    for label, indices in indices_by_name.items():
        suffixes = get_suffixes(indices) if len(indices) > 1 else [""]
        if len(set(suffixes)) > 1:
            for index, suffix in zip(indices, suffixes, strict=True):
                result[index] = f"{label} {suffix}".strip()
    return result


# --- names ------------------------------------------------------------------------------------------------------------

MAX_NAME_CHARS = 76
GENERATED_SUFFIX = re.compile(r"-s(\d+(?:\.\.\d+)?(?:d\d+)?)-[0-9a-f]{8}$")
"""Matches the seeds and the recipe hash at the end of a generated run name."""
_RECIPE_HASH = re.compile("[0-9a-f]{8}")


def strip_recipe_hash(name: str) -> str:
    """Remove the recipe hash, 8 hex digits, from the end of a run name."""
    head, _, end = name.rpartition("-")
    return head if head and _RECIPE_HASH.fullmatch(end) else name


def shorten_names(names: Sequence[str]) -> list[str]:
    """Remove the recipe hash and any common prefix and suffix from run names, as long as they stay distinct.

    Names that are still too long are elided in the middle.
    """
    split_names = [strip_recipe_hash(name).split("-") for name in names]
    start = _count_common_prefix(split_names)
    rest = [parts[start:] for parts in split_names]
    end = _count_common_prefix([parts[::-1] for parts in rest])
    for candidates in ([parts[: len(parts) - end] for parts in rest], split_names):
        joined = ["-".join(parts) for parts in candidates]
        if all(joined) and len(set(joined)) == len(names) > 1:
            return [elide_middle(name) for name in joined]
    return [elide_middle(name) for name in names]


def _count_common_prefix(names: Sequence[list[str]]) -> int:
    """Count the leading parts that all names share."""
    return sum(1 for _ in takewhile(lambda column: len(set(column)) == 1, zip(*names, strict=False)))


def elide_middle(name: str, max_chars: int = MAX_NAME_CHARS) -> str:
    """Replace the middle of a name with `…` if it is longer than `max_chars`."""
    chars_per_side = (max_chars - 1) // 2
    return name if len(name) <= max_chars else f"{name[:chars_per_side]}…{name[-chars_per_side:]}"
