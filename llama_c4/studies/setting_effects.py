"""What a study shows of each setting that it varied, in numbers: `evidence_card` puts them into words.

The recipe with the lowest mean is the *best* here. A value of a setting is judged by the best recipe that has it, so a
claim says what the value costs when all else is chosen for it.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

from llama_c4.results.final_losses import RecipeRuns, final_loss, recipes_of
from llama_c4.results.labels import differing, is_recipe, place_of, said, with_model_name
from llama_c4.results.run_summary import RunSummary
from llama_c4.stats.seed_variance import Losses, Noise
from llama_c4.stats.t_tests import TIE
from llama_c4.studies.diagnostics import check_losses
from llama_c4.studies.ranking import Place, Ranking, ranking_of
from llama_c4.studies.study import LossTable

Verdict = Literal["worse", "equal", "undecided", "observed"]
_ASSIGNMENT = re.compile(r"(?<![^\s,])([^\s,=]+)=(\[[^]]*]|\([^)]*\)|[^\s,]+),?")


@dataclass(frozen=True, kw_only=True)
class Claim:
    """What another value of a setting costs.

    Attributes:
        setting: Dotted key.
        best: The value of the best recipe.
        costs: Nats per target above the best recipe.
        interval: 95%, that of all claims together; None where the noise is unknown.
        seeds: Runs of the recipe that it is judged by.
        is_far: Whether that is surely worse, though the noise so far from the best is unknown.
        recipe: The best recipe with this value.
        p: Adjusted p-value of its test.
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
        """`equal` where the difference is surely below `TIE`."""
        if self.interval is None:
            return "worse" if self.is_far else "observed"
        if max(map(abs, self.interval)) <= TIE:
            return "equal"
        return "worse" if self.interval[0] > 0 else "undecided"


@dataclass(frozen=True)
class Study:
    """Runs whose losses can be compared.

    Attributes:
        name: What tells it from the other studies of a card; may be empty.
        runs: All of them, finished or not.
        lent: Noise of another study and its name, for the case that this one has none of its own.
        table: The source of the losses if there are no run folders.
        sd: Known sd across seeds, which replaces the estimate.
        paired: Force paired or unpaired tests.
    """

    name: str
    runs: tuple[RunSummary, ...]
    lent: tuple[Noise, str] | None = None
    table: LossTable | None = None
    sd: float | None = None
    paired: bool | None = None

    @cached_property
    def recipes(self) -> dict[str, RecipeRuns]:
        """By their labels."""
        return {recipe.label: recipe for recipe in recipes_of(self.runs)}

    @cached_property
    def losses(self) -> Losses:
        return self.table.losses if self.table else {label: recipe.losses for label, recipe in self.recipes.items()}

    @cached_property
    def ranking(self) -> Ranking:
        losses, known = (self.table or LossTable(self.losses, self.name)).samples(self.sd)
        return ranking_of(losses, self.lent, known=known, paired=self.paired)

    @property
    def is_mean(self) -> bool:
        """Whether only each recipe's mean is known."""
        return self.table is not None and self.table.is_mean

    @cached_property
    def warnings(self) -> list[str]:
        skipped = self.table.warnings if self.table else []
        return [*skipped, *check_losses(self.losses, self.ranking.noise, is_mean=self.is_mean)]

    @cached_property
    def _settings(self) -> Mapping[str, Mapping[str, Any]]:
        """Recipe → its settings."""
        if self.table:
            return _parse_names(list(self.losses))
        return {label: with_model_name(recipe.runs[0].settings) for label, recipe in self.recipes.items()}

    @cached_property
    def varied(self) -> list[str]:
        """Settings of the recipe that differ between finished ones."""
        return _varying([self._settings[place.recipe] for place in self.ranking.places])

    @property
    def constant(self) -> dict[str, str]:
        """Settings of the recipe that all runs share."""
        settings = list(self._settings.values())
        others = set(differing(settings))
        return {key: said(settings[0], key) for key in settings[0] if key not in others and is_recipe(key)}

    @cached_property
    def claims(self) -> list[Claim]:
        """Of each setting that varied, what its other values cost."""
        return [claim for key in self.varied for claim in self._claims_about(key)]

    def _claims_about(self, key: str) -> list[Claim]:
        least: dict[str, Place] = {}
        for place in self.ranking.places:  # the first recipe with a value is the best one with it
            least.setdefault(said(self._settings[place.recipe], key), place)
        best, *others = least
        return [_claim(key, value, best, least[value]) for value in sorted(others, key=lambda one: least[one].behind)]

    @property
    def edges(self) -> dict[str, str]:
        """Numeric settings whose loss still falls at the last value tried, which is the best → which end that is."""
        found = {}
        for key in self.varied:
            best = self._settings[self.ranking.places[0].recipe].get(key)
            tried = [settings.get(key) for settings in self._settings.values()]
            numbers = [value for value in tried if isinstance(value, (int, float))]
            nearest = next(claim for claim in self.claims if claim.setting == key)
            if nearest.verdict != "worse" or len(numbers) < len(tried):
                continue
            if best in (min(numbers), max(numbers)) and best:  # below 0 there is nothing to try
                found[key] = "highest" if best == max(numbers) else "lowest"
        return found

    @property
    def walls(self) -> list[str]:
        """Values with which runs diverged and no recipe has finished, such as `optim.lr=0.016`."""
        done = [self._settings[place.recipe] for place in self.ranking.places]
        diverged = [label for label, runs in self.losses.items() if not all(map(math.isfinite, runs.values()))]
        lost = [self._settings[label] for label in diverged]
        finished = {key: {said(settings, key) for settings in done} for key in _varying([*done, *lost])}
        return [
            f"{key}={value}"
            for key, values in finished.items()
            for value in dict.fromkeys(said(settings, key) for settings in lost)
            if value not in values
        ]

    @property
    def missing(self) -> dict[str, str]:
        """Name of a run without a finite final loss → its state."""
        losses = [(run, final_loss(run)) for run in self.runs]
        return {run.name: run.state for run, loss in losses if loss is None or not math.isfinite(loss)}


def _parse_names(names: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Read settings from names such as `muon lr=0.02`; other text becomes the setting `recipe`.

    Names are kept whole unless all have the same keys and their settings distinguish them.
    """
    parsed: dict[str, dict[str, Any]] = {}
    for name in names:
        settings = {key: _parse_value(value) for key, value in _ASSIGNMENT.findall(name) if is_recipe(key)}
        rest = " ".join(_ASSIGNMENT.sub("", name).split())
        parsed[name] = ({"recipe": rest} if rest else {}) | settings
    keys = differing(list(parsed.values())) if len(set(map(frozenset, parsed.values()))) == 1 else []
    is_distinct = len({tuple(said(settings, key) for key in keys) for settings in parsed.values()}) == len(names)
    return parsed if is_distinct else {name: {"recipe": name} for name in names}


def _parse_value(text: str) -> int | float | str:
    try:
        return int(text) if text.isdecimal() else float(text)
    except ValueError:
        return text


def _varying(recipes: Sequence[Mapping[str, Any]]) -> list[str]:
    """Settings in which recipes differ. Of those that change together the first stands for all."""
    kept: dict[tuple[int, ...], str] = {}
    for key in sorted(filter(is_recipe, differing(recipes)), key=place_of):
        codes: dict[str, int] = {}
        kept.setdefault(tuple(codes.setdefault(said(settings, key), len(codes)) for settings in recipes), key)
    return list(kept.values())


def _claim(key: str, value: str, best: str, place: Place) -> Claim:
    low, high = place.behind_low, place.behind_high
    interval = None if low is None or high is None else (low, high)
    return Claim(
        setting=key,
        value=value,
        best=best,
        costs=place.behind,
        interval=interval,
        seeds=place.seeds,
        is_far=interval is None and place.may_be_best is False,
        recipe=place.recipe,
        p=place.p,
    )


def studies_of(runs: Sequence[RunSummary], *, group: Callable[[RunSummary], str], lends: bool) -> list[Study]:
    """The runs by what makes their losses comparable, in the order of the runs.

    Args:
        lends: Whether a study without a noise of its own borrows that of the one that knows it best.
    """
    groups: dict[str, list[RunSummary]] = {}
    for run in runs:
        groups.setdefault(group(run), []).append(run)
    found = [Study(name, tuple(own)) for name, own in groups.items()]
    known = [(study.ranking.noise, study.name) for study in found if lends and study.ranking.noise]
    lent = max(known, key=lambda one: one[0].spread_freedom, default=None)
    return [study if study.ranking.noise else replace(study, lent=lent) for study in found]
