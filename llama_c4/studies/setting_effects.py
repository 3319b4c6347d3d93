"""Estimate the effect of each setting that varies in a set of runs. `report.study_summary` formats the results.

Each value of a setting is represented by the configuration with the lowest mean loss among those with that value, so an
effect is the loss increase that remains after tuning all other settings. In names, `recipe` means a configuration apart
from its seeds, and `noise` means seed variance.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

from llama_c4.results.final_losses import RecipeRuns, get_final_loss, group_by_recipe, list_pooling_warnings
from llama_c4.results.labels import (
    collapse_model_shape,
    find_differing_keys,
    format_setting_value,
    is_recipe_key,
    label_sort_key,
)
from llama_c4.results.run_summary import RunSummary
from llama_c4.stats.seed_variance import Losses, SeedVariance
from llama_c4.stats.t_tests import DEFAULT_TIE_MARGIN
from llama_c4.studies.diagnostics import check_losses
from llama_c4.studies.ranking import Ranking, RankingEntry, rank_recipes
from llama_c4.studies.study import LossTable

Verdict = Literal["worse", "equal", "undecided", "observed"]
_ASSIGNMENT_PATTERN = re.compile(r"(?<![^\s,])([^\s,=]+)=(\[[^]]*]|\([^)]*\)|[^\s,]+),?")


@dataclass(frozen=True, kw_only=True)
class SettingEffect:
    """The loss increase from using a non-best value of a setting. The field names are JSON keys.

    Attributes:
        setting: Dotted key.
        value: The non-best value.
        best: The setting's value in the best configuration.
        costs: Loss increase over the best configuration, in nats per token.
        interval: 95% confidence interval (CI), simultaneous for all effects; None if the seed variance is unknown.
        seeds: Number of runs of `recipe`.
        is_far: Whether `recipe` is a single run that is clearly worse, but too far from the best to estimate a CI.
        recipe: The best configuration with this value.
        p: Adjusted p-value of the test of `recipe` against the best configuration.
    """

    setting: str
    value: str
    best: str
    costs: float
    interval: tuple[float, float] | None
    seeds: int
    is_far: bool
    recipe: str
    p: float | None

    @property
    def verdict(self) -> Verdict:
        """The test result: `worse`, `equal`, `undecided` (inconclusive) or `observed` (no test).

        `equal` means that the CI is within ±`DEFAULT_TIE_MARGIN`.
        """
        if self.interval is None:
            return "worse" if self.is_far else "observed"
        if max(map(abs, self.interval)) <= DEFAULT_TIE_MARGIN:
            return "equal"
        return "worse" if self.interval[0] > 0 else "undecided"


@dataclass(frozen=True)
class Study:
    """Runs whose losses are comparable.

    Attributes:
        name: Label that distinguishes the study from the others in `llama-c4 card`; may be empty.
        runs: All runs, including unfinished runs.
        fallback_noise: Another study's variance estimate and name, used if this study has no configuration with several
            seeds.
        table: The source of the losses if there are no run folders.
        sd: Known standard deviation across seeds, which replaces the estimate.
        paired: Force paired (True) or unpaired (False) tests; None chooses per test.
    """

    name: str
    runs: tuple[RunSummary, ...]
    fallback_noise: tuple[SeedVariance, str] | None = None
    table: LossTable | None = None
    sd: float | None = None
    paired: bool | None = None

    @cached_property
    def recipes(self) -> dict[str, RecipeRuns]:
        """Configuration label → its runs."""
        return {recipe.label: recipe for recipe in group_by_recipe(self.runs)}

    @cached_property
    def losses(self) -> Losses:
        return self.table.losses if self.table else {label: recipe.losses for label, recipe in self.recipes.items()}

    @cached_property
    def ranking(self) -> Ranking:
        losses, known_noise = (self.table or LossTable(self.losses, self.name)).prepare_samples(self.sd)
        return rank_recipes(losses, self.fallback_noise, known_noise=known_noise, paired=self.paired)

    @property
    def is_mean(self) -> bool:
        """Whether only each configuration's mean is known."""
        return self.table is not None and self.table.is_mean

    @cached_property
    def warnings(self) -> list[str]:
        skipped = self.table.warnings if self.table else list_pooling_warnings(self.runs)
        return [*skipped, *check_losses(self.losses, self.ranking.noise, is_mean=self.is_mean)]

    @cached_property
    def _settings(self) -> Mapping[str, Mapping[str, Any]]:
        """Configuration → its settings."""
        if self.table:
            return _parse_names(list(self.losses))
        return {label: collapse_model_shape(recipe.runs[0].settings) for label, recipe in self.recipes.items()}

    @cached_property
    def varied_keys(self) -> list[str]:
        """Result-affecting settings that differ between the ranked configurations."""
        return _find_varied_keys([self._settings[entry.recipe] for entry in self.ranking.entries])

    @property
    def fixed_settings(self) -> dict[str, str]:
        """Result-affecting settings that all runs share, with formatted values."""
        settings = list(self._settings.values())
        varied_keys = set(find_differing_keys(settings))
        return {
            key: format_setting_value(settings[0], key)
            for key in settings[0]
            if key not in varied_keys and is_recipe_key(key)
        }

    @cached_property
    def effects(self) -> list[SettingEffect]:
        """The effects of all non-best values of all varied settings."""
        return [effect for key in self.varied_keys for effect in self._compute_effects(key)]

    def _compute_effects(self, key: str) -> list[SettingEffect]:
        best_by_value: dict[str, RankingEntry] = {}
        for entry in self.ranking.entries:  # sorted best first
            best_by_value.setdefault(format_setting_value(self._settings[entry.recipe], key), entry)
        best, *others = best_by_value
        return [
            _build_effect(key, value, best, best_by_value[value])
            for value in sorted(others, key=lambda value: best_by_value[value].behind)  # loss gap to the best
        ]

    @property
    def boundary_optima(self) -> dict[str, str]:
        """Numeric setting → `highest` or `lowest`, if that end of its grid significantly beats the rest."""
        edges = {}
        for key in self.varied_keys:
            best = self._settings[self.ranking.entries[0].recipe].get(key)
            values = [settings.get(key) for settings in self._settings.values()]
            numbers = [value for value in values if isinstance(value, (int, float))]
            smallest_effect = next(effect for effect in self.effects if effect.setting == key)
            if smallest_effect.verdict != "worse" or len(numbers) < len(values):
                continue
            if best in (min(numbers), max(numbers)) and best:  # a grid cannot be extended below 0
                edges[key] = "highest" if best == max(numbers) else "lowest"
        return edges

    @property
    def diverging_values(self) -> list[str]:
        """Values that occur in diverged configurations but in no finished configuration, such as `optim.lr=0.016`."""
        finished_settings = [self._settings[entry.recipe] for entry in self.ranking.entries]
        diverged = [label for label, runs in self.losses.items() if not all(map(math.isfinite, runs.values()))]
        diverged_settings = [self._settings[label] for label in diverged]
        finished_values = {
            key: {format_setting_value(settings, key) for settings in finished_settings}
            for key in _find_varied_keys([*finished_settings, *diverged_settings])
        }
        return [
            f"{key}={value}"
            for key, values in finished_values.items()
            for value in dict.fromkeys(format_setting_value(settings, key) for settings in diverged_settings)
            if value not in values
        ]

    @property
    def missing_runs(self) -> dict[str, str]:
        """Run name → state, for the runs without a finite final loss."""
        losses = [(run, get_final_loss(run)) for run in self.runs]
        return {run.name: run.state for run, loss in losses if loss is None or not math.isfinite(loss)}


def _parse_names(names: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Parse settings from configuration names such as `muon lr=0.02`. Text that is not KEY=VALUE becomes the setting
    `recipe`.

    If the names do not all have the same keys, or if two names parse to the same settings, each whole name is used as
    the setting `recipe`.
    """
    parsed: dict[str, dict[str, Any]] = {}
    for name in names:
        settings = {key: _parse_value(value) for key, value in _ASSIGNMENT_PATTERN.findall(name) if is_recipe_key(key)}
        rest = " ".join(_ASSIGNMENT_PATTERN.sub("", name).split())
        parsed[name] = ({"recipe": rest} if rest else {}) | settings
    keys = find_differing_keys(list(parsed.values())) if len(set(map(frozenset, parsed.values()))) == 1 else []
    is_distinct = len(
        {tuple(format_setting_value(settings, key) for key in keys) for settings in parsed.values()}
    ) == len(names)
    return parsed if is_distinct else {name: {"recipe": name} for name in names}


def _parse_value(text: str) -> int | float | str:
    try:
        return int(text) if text.isdecimal() else float(text)
    except ValueError:
        return text


def _find_varied_keys(recipes: Sequence[Mapping[str, Any]]) -> list[str]:
    """List the settings in which configurations differ. If several always change together, list only the first."""
    key_by_pattern: dict[tuple[int, ...], str] = {}
    for key in sorted(filter(is_recipe_key, find_differing_keys(recipes)), key=label_sort_key):
        value_indices: dict[str, int] = {}
        key_by_pattern.setdefault(
            tuple(
                value_indices.setdefault(format_setting_value(settings, key), len(value_indices))
                for settings in recipes
            ),
            key,
        )
    return list(key_by_pattern.values())


def _build_effect(key: str, value: str, best: str, entry: RankingEntry) -> SettingEffect:
    low, high = entry.behind_low, entry.behind_high
    interval = None if low is None or high is None else (low, high)
    return SettingEffect(
        setting=key,
        value=value,
        best=best,
        costs=entry.behind,
        interval=interval,
        seeds=entry.seeds,
        is_far=interval is None and entry.may_be_best is False,
        recipe=entry.recipe,
        p=entry.p,
    )


def group_into_studies(
    runs: Sequence[RunSummary], *, group: Callable[[RunSummary], str], share_noise: bool
) -> list[Study]:
    """Group runs into studies, in order of first appearance.

    Args:
        runs: The runs to group.
        group: Returns the name of a run's study.
        share_noise: Whether a study without a variance estimate borrows one from another study. It takes the
            estimate with the most degrees of freedom.
    """
    groups: dict[str, list[RunSummary]] = {}
    for run in runs:
        groups.setdefault(group(run), []).append(run)
    studies = [Study(name, tuple(members)) for name, members in groups.items()]
    known_noise = [(study.ranking.noise, study.name) for study in studies if share_noise and study.ranking.noise]
    fallback = max(known_noise, key=lambda estimate: estimate[0].spread_freedom, default=None)
    return [study if study.ranking.noise else replace(study, fallback_noise=fallback) for study in studies]
