"""Recognize the settings that are computed from others, as with `lr_schedule.max_lr=${optim.lr}`.

A run stores only resolved values, and no hash of the primary config. A setting that changes together with an override
may therefore have been edited by hand, and counts as derived only with further evidence.
"""

import math
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from llama_c4.config.fields import to_stored_key
from llama_c4.results.runs.presets import find_edited_keys, find_overridden
from llama_c4.results.runs.run_summary import CODE_SUFFIX, LAYOUT_KEY, SOURCE_KEY, RunSummary, is_recipe_key
from llama_c4.results.runs.setting_values import (
    Settings,
    count_distinct,
    determines,
    find_differing_keys,
    format_setting_value,
)
from llama_c4.storage.metrics.records import read_typed_overrides

NAME_SUFFIXES = (".name", ".class_path", "._target_")


def find_derived_keys(runs: Sequence[Settings], summaries: Sequence[RunSummary], keys: Sequence[str]) -> set[str]:
    """Find the derived settings among the `keys` in which recipes differ.

    Args:
        runs: The settings of each recipe, with the names of its config files.
        summaries: One run of each recipe.
    """
    if len(keys) < 2:
        return set()
    overridden = find_overridden(runs, keys)
    interpolated = _find_interpolated_keys(runs, [summary.path for summary in summaries], keys)
    typed = [key for key in keys if key in overridden - interpolated]
    candidates = [
        key for key in keys if key not in overridden and not key.endswith((CODE_SUFFIX, LAYOUT_KEY, SOURCE_KEY))
    ]
    edited = find_edited_keys(runs) if candidates else set()

    derived = set(interpolated)
    for key in candidates:
        causes = _find_causes(runs, typed, key)
        if causes and key not in edited and not _may_be_coincidence(runs, causes, key):
            derived.add(key)
    if SOURCE_KEY in keys and _do_branches_show_trunks(summaries):
        derived.add(SOURCE_KEY)
    return derived


def _do_branches_show_trunks(runs: Sequence[RunSummary]) -> bool:
    """Check whether runs branch at the same point, and have kept all settings in which their trunks differ."""
    trunks = []
    branch_points = set()
    for run in runs:
        if run.origin is None or not run.is_branch or run.origin.origin is not None:
            return False
        trunks.append(run.origin.recipe or {})
        branch_points.add(run.origin.targets)

    for key in filter(is_recipe_key, find_differing_keys(trunks)):
        for run, trunk in zip(runs, trunks, strict=True):
            if format_setting_value(run.settings, key) != format_setting_value(trunk, key):
                return False
    return len(branch_points) == 1


def _find_interpolated_keys(runs: Sequence[Settings], folders: Sequence[Path], keys: Sequence[str]) -> set[str]:
    """Find the keys that all commands have set to the same expression of other differing settings."""
    expressions = {}
    for override in _read_expressions(folders[0]):
        typed_key, _, expression = override.partition("=")
        references = {to_stored_key(name, runs[0]) for name in re.findall(r"\$\{([\w.]+)}", expression)}
        key = to_stored_key(typed_key, runs[0])
        if key in keys and determines(runs, [name for name in keys if name in references], key):
            expressions[override] = key

    shared = set(expressions)
    for folder in folders[1:]:
        if shared:
            shared.intersection_update(_read_expressions(folder))
    return {expressions[override] for override in shared}


def _read_expressions(folder: Path) -> list[str]:
    """Read a run's overrides without their prefixes, and without the backslashes that a sweep adds."""
    return [override.lstrip("+").replace("\\", "") for override in read_typed_overrides(folder)]


def _find_causes(runs: Sequence[Settings], typed: Sequence[str], key: str) -> list[str]:
    """Find a full grid of overridden settings that determines a key, and along which the key always changes."""
    if not determines(runs, typed, key):
        return []
    causes = list(typed)
    for cause in reversed(typed):
        others = [other for other in causes if other != cause]
        if determines(runs, others, key):
            causes = others

    if count_distinct(runs, causes) < math.prod(count_distinct(runs, [cause]) for cause in causes):
        return []
    for cause in causes:
        others = [other for other in causes if other != cause]
        if not determines(runs, [*others, key], cause):
            return []
    return causes


def _may_be_coincidence(runs: Sequence[Settings], causes: Sequence[str], key: str) -> bool:
    """Check whether an edit between two commands, or a script's random choices, could make a key follow its causes."""
    cause, *other_causes = causes
    if other_causes:
        return False
    if cause.endswith(NAME_SUFFIXES):  # a `_target_` brings the defaults of its section
        return not key.startswith(cause.rpartition(".")[0] + ".")

    pairs: list[tuple[Any, Any]] = [(settings.get(cause), settings.get(key)) for settings in runs]
    if all(x == y and not isinstance(x, bool) for x, y in pairs):
        return False
    if not all(type(value) in (int, float) for pair in pairs for value in pair):
        return count_distinct(runs, causes) == 2

    counts = Counter(pairs)
    if len(counts) > 2:
        values = [y for _, y in sorted(counts)]
        return values not in (sorted(values), sorted(values, reverse=True))
    (x1, y1), (x2, y2) = min(counts), max(counts)
    is_scaled = math.isclose(x1 * y2, x2 * y1) or math.isclose(x1 * y1, x2 * y2)
    return not is_scaled or min(counts.values()) == 1  # doubling two settings for one run is common
