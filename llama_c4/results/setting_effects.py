"""Estimate the effect of each setting that varies in a set of runs.

Each value of a setting is represented by the recipe with the lowest mean loss among those with that value, so an effect
is the loss increase that remains after tuning all other settings. `results.report.card` formats the results.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from llama_c4.results.json_keys import json_key
from llama_c4.results.recipe_set import RankingEntry, RecipeSet
from llama_c4.results.runs.labels import (
    apply_choices,
    collapse_model_shape,
    find_differing_keys,
    format_setting_value,
    label_sort_key,
    rename_value,
)
from llama_c4.results.runs.run_summary import is_recipe_key
from llama_c4.results.scaling.observations import BUDGET_KEYS
from llama_c4.results.stats.multiple_comparisons import Verdict

_JSON_VERDICTS = {
    Verdict.SIGNIFICANT: "worse",
    Verdict.EQUIVALENT: "equal",
    Verdict.INCONCLUSIVE: "undecided",
    None: "observed",
}


@dataclass(frozen=True, kw_only=True)
class SettingEffect:
    """The loss increase from using a non-best value of a setting.

    Attributes:
        setting: Dotted key.
        value: The non-best value.
        best: The setting's value in the best recipe.
        loss_increase: Loss increase over the best recipe, in nats per token.
        interval: Confidence interval (CI), simultaneous for all effects; None if the seed variance is unknown.
        num_seeds: Number of runs of `recipe`.
        is_far: Whether `recipe` is a single run that is clearly worse, but too far from the best to estimate a CI.
        recipe: The best recipe with this value.
        p: Adjusted p-value of the test of `recipe` against the best recipe.
        verdict: `worse`, `equal`, `undecided` (inconclusive) or `observed` (no test); see `RecipeSet.verdict`.
    """

    setting: str
    value: str
    best: str
    loss_increase: float = field(metadata=json_key("costs"))
    interval: tuple[float, float] | None
    num_seeds: int = field(metadata=json_key("seeds"))
    is_far: bool
    recipe: str
    p: float | None
    verdict: str


def list_effects(recipe_set: RecipeSet) -> list[SettingEffect]:
    """List the effects of all non-best values of the settings that differ between the ranked recipes."""
    settings = _collect_settings(recipe_set)
    renames = recipe_set.runs[0].renames if recipe_set.runs else {}
    effects = []
    for key in _find_varied_keys([settings[entry.recipe] for entry in recipe_set.ranking]):
        best_by_value: dict[str, RankingEntry] = {}
        for entry in recipe_set.ranking:  # sorted best first
            best_by_value.setdefault(format_setting_value(settings[entry.recipe], key), entry)

        (best, _), *others = best_by_value.items()
        for value, entry in sorted(others, key=lambda item: item[1].gap):
            contrast = recipe_set.contrasts.get(entry.recipe)
            effects.append(
                SettingEffect(
                    setting=key,
                    value=rename_value(key, value, renames),
                    best=rename_value(key, best, renames),
                    loss_increase=entry.gap,
                    interval=contrast.interval if contrast else None,
                    num_seeds=entry.num_seeds,
                    is_far=contrast is None and entry.may_be_best is False,
                    recipe=entry.recipe,
                    p=entry.p,
                    verdict=_JSON_VERDICTS[recipe_set.verdict(entry.recipe)],
                )
            )
    return effects


def find_fixed_settings(recipe_set: RecipeSet) -> dict[str, str]:
    """Find the result-affecting settings that all runs share, with formatted values."""
    settings = list(_collect_settings(recipe_set).values())
    varied = set(find_differing_keys(settings))
    return {
        key: format_setting_value(settings[0], key) for key in settings[0] if key not in varied and is_recipe_key(key)
    }


def find_boundary_optima(recipe_set: RecipeSet) -> dict[str, str]:
    """Map a numeric setting to `highest` or `lowest`, if that end of its grid significantly beats the rest."""
    settings = _collect_settings(recipe_set)
    smallest_effects: dict[str, SettingEffect] = {}
    for effect in list_effects(recipe_set):  # sorted by size within each setting
        smallest_effects.setdefault(effect.setting, effect)

    edges = {}
    for key, effect in smallest_effects.items():
        values = [recipe.get(key) for recipe in settings.values()]
        numbers = [value for value in values if isinstance(value, (int, float))]
        if effect.verdict != "worse" or len(numbers) < len(values):
            continue
        best = settings[recipe_set.ranking[0].recipe].get(key)
        if best and best in (min(numbers), max(numbers)):  # a grid cannot be extended below 0
            edges[key] = "highest" if best == max(numbers) else "lowest"
    return edges


def locate_in_grid(recipe_set: RecipeSet, label: str) -> dict[str, str]:
    """Map each numeric setting to the position of a recipe's value: `lowest`, `highest` or `inside`.

    The value is compared with those of the recipes that differ only in this setting and have finished or diverged. A
    setting without such a recipe is omitted, and so is the value 0, below which no grid can be extended. Recipes of
    another model size or token budget do not count, because these have no optimum.
    """
    settings = _collect_settings(recipe_set)
    sizes = {recipe.label: recipe.runs[0].num_parameters for recipe in recipe_set.recipes if recipe.runs}

    def agrees_in(other: Mapping[str, Any], keys: Iterable[str]) -> bool:
        return all(other.get(key) == settings[label].get(key) for key in keys)

    tried = []
    for other_label, losses in recipe_set.losses.items():
        has_same_size = sizes.get(other_label) in (None, sizes.get(label))
        if losses and has_same_size and agrees_in(settings[other_label], BUDGET_KEYS):
            tried.append(settings[other_label])

    positions = {}
    varied_keys = _find_varied_keys(tried)
    for key in varied_keys:
        other_keys = [name for name in varied_keys if name != key]
        grid_line = [other.get(key) for other in tried if agrees_in(other, other_keys)]
        numbers = {x for x in grid_line if isinstance(x, (int, float)) and not isinstance(x, bool)}
        value = settings[label].get(key)
        if len(numbers) < 2 or not isinstance(value, (int, float)) or value == 0:
            continue
        if value == max(numbers):
            positions[key] = "highest"
        elif value == min(numbers):
            positions[key] = "lowest"
        else:
            positions[key] = "inside"
    return positions


def list_diverging_values(recipe_set: RecipeSet) -> list[str]:
    """List the values that occur in diverged recipes but in no finished one, such as `optim.lr=0.016`."""
    settings = _collect_settings(recipe_set)
    finished = [settings[entry.recipe] for entry in recipe_set.ranking]
    diverged = [
        settings[label] for label, runs in recipe_set.losses.items() if not all(map(math.isfinite, runs.values()))
    ]
    values = []
    for key in _find_varied_keys([*finished, *diverged]):
        stable = {format_setting_value(recipe, key) for recipe in finished}
        for recipe in diverged:
            value = format_setting_value(recipe, key)
            if value not in stable:
                values.append(f"{key}={value}")
    return list(dict.fromkeys(values))


def _collect_settings(recipe_set: RecipeSet) -> Mapping[str, Mapping[str, Any]]:
    """Map each recipe to its settings.

    In a table, the words of a label that are not KEY=VALUE become the setting `recipe`. If the labels do not all have
    the same keys, or if two have the same settings, each whole label is used as the setting `recipe`.
    """
    if recipe_set.runs:
        named = apply_choices([collapse_model_shape(recipe.settings) for recipe in recipe_set.recipes])
        return dict(zip(recipe_set.losses, named, strict=True))

    parsed: dict[str, dict[str, Any]] = {}
    for recipe in recipe_set.recipes:
        # A word of the label is stored as a key with the value `...`.
        words = " ".join(key for key, text in recipe.settings.items() if text is ...)
        values: dict[str, Any] = {"recipe": words} if words else {}
        for key, text in recipe.settings.items():
            if text is not ... and is_recipe_key(key):
                values[key] = parse_value(text)
        parsed[recipe.label] = values

    key_sets = {frozenset(settings) for settings in parsed.values()}
    keys = find_differing_keys(list(parsed.values())) if len(key_sets) == 1 else []
    distinct = set()
    for settings in parsed.values():
        distinct.add(tuple(format_setting_value(settings, key) for key in keys))
    if len(distinct) == len(parsed):
        return parsed
    return {label: {"recipe": label} for label in parsed}


def parse_value(text: str) -> int | float | str:
    """Convert a value's text to a number, if it is one."""
    try:
        return int(text) if text.isdecimal() else float(text)
    except ValueError:
        return text


def _find_varied_keys(recipes: Sequence[Mapping[str, Any]]) -> list[str]:
    """List the settings in which recipes differ. If several always change together, list only the first."""
    key_by_pattern: dict[tuple[int, ...], str] = {}
    keys = [key for key in find_differing_keys(recipes) if is_recipe_key(key)]
    for key in sorted(keys, key=label_sort_key):
        # Number the values in order of appearance: both (a, b, a) and (x, y, x) have the pattern (0, 1, 0).
        values = [format_setting_value(settings, key) for settings in recipes]
        index_by_value = {value: index for index, value in enumerate(dict.fromkeys(values))}
        pattern = tuple(index_by_value[value] for value in values)
        key_by_pattern.setdefault(pattern, key)
    return list(key_by_pattern.values())
