"""Estimate the optimum of a hyperparameter for each combination of the other settings, and plan the next sweep.

A response is the loss as a function of that hyperparameter. In names, `recipe` means a configuration apart from its
seeds, and `noise` means seed variance.
"""

from __future__ import annotations

import dataclasses
import math
import re
import shlex
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any, TypeGuard

from llama_c4.config.compose import load_config
from llama_c4.config.errors import CheckpointError, ConfigError, DataError
from llama_c4.config.fields import to_stored_key
from llama_c4.config.formatting import format_count
from llama_c4.config.overrides.from_config import format_override, to_overrides
from llama_c4.metrics import formatting
from llama_c4.results.final_losses import RecipeRuns, format_evaluate_command, group_by_recipe, list_pooling_warnings
from llama_c4.results.labels import build_run_labels, find_differing_keys, spell_key
from llama_c4.results.run_summary import DATA_SEED, SEED_KEY, RunSummary
from llama_c4.stats.optimum_fit import LOG_SCALE, TIME_CONSTANT_SCALE, LossesByValue, OptimumFit, Scale, fit_optimum
from llama_c4.stats.optimum_transfer import Transfer, fit_transfer
from llama_c4.stats.seed_variance import (
    SeedVariance,
    estimate_moderated_variance,
    pool_reported_sds,
    select_non_diverged_recipes,
)
from llama_c4.stats.t_tests import DEFAULT_TIE_MARGIN, Difference, compare_means
from llama_c4.studies.diagnostics import check_losses
from llama_c4.studies.study import LossTable

_DECAY_KEY = re.compile(r"(beta_?\d?|momentum)$")
_LOGARITHM_KEY = re.compile(r"log_?(2|10)")
_MODEL_SIZE_PATTERN = re.compile(
    r"(\S+\.)?(model_|n_?|num_|d_|hidden_)?(model|size|params|parameters|width|depth|dim|embd|layers?)=.*|[\d.]+[kmb]",
    re.IGNORECASE,
)
"""Matches the model size in a table's configuration name, such as `model=20m`, `n_layer=6` or `90M`."""
_SIGNIFICANT_DIGITS = 3
_EXTRA_SEEDS = 2


@dataclass(frozen=True)
class Optimum:
    """One response (loss against a hyperparameter, with all other settings fixed) and its estimated optimum.

    Attributes:
        key: The hyperparameter's dotted key.
        label: The fixed settings that distinguish this response from the others; empty if it is the only response.
        losses: Value → seed → loss, sorted by value.
        scale: The axis of the fit, such as logarithmic.
        fit: The estimated optimum; None if every value has a diverged run.
        noise: The variance across seeds at this model size; None if it is unknown.
        off_axis: For each value that `scale` cannot transform, such as 0 or a beta of 1, its loss minus the best
            value's loss; None if the difference has no confidence interval.
        runs: The runs of the best value; empty if the losses come from a table.
    """

    key: str
    label: str
    losses: LossesByValue
    scale: Scale
    noise: SeedVariance | None
    fit: OptimumFit | None
    off_axis: Mapping[float, Difference | None]
    runs: Sequence[RunSummary]

    @property
    def num_runs(self) -> int:
        return sum(map(len, self.losses.values()))

    @property
    def tested(self) -> list[float]:
        """The tested values that are within the range of `scale`."""
        return [value for value in self.losses if value in self.scale]

    @property
    def values_outside(self) -> list[float]:
        """Values to test next outside the tested range, if the optimum may be outside it."""
        return [] if self.fit is None else self._round_new_values(self.fit.values_outside)

    @property
    def values_between(self) -> list[float]:
        """Values to test next between the tested values, if the grid is too coarse for a fit."""
        return [] if self.fit is None else self._round_new_values(self.fit.values_between)

    def count_decimals(self, value: float) -> int:
        """Count the decimals for three significant digits of the value, of 1 - beta, or of a linear axis's step."""
        magnitude = self.scale.step or (1 - value if self.scale is TIME_CONSTANT_SCALE else value)
        return _SIGNIFICANT_DIGITS - 1 - math.floor(math.log10(magnitude))

    def round_value(self, value: float) -> float:
        """Round a computed value for display and for overrides."""
        if all(isinstance(tested, int) for tested in self.losses):
            return round(value)
        return round(value, self.count_decimals(value))

    def _round_new_values(self, values: Sequence[float]) -> list[float]:
        rounded = dict.fromkeys(self.round_value(value) for value in values if value in self.scale)
        return [value for value in rounded if value in self.scale and value not in self.losses]


@dataclass(frozen=True)
class Optima:
    """All responses to one hyperparameter.

    Attributes:
        tie: Equivalence margin: smaller loss differences are negligible. In nats per token.
        size_scaling: How the optimum scales with model size, if the responses differ only in model size.
        warnings: Messages that name skipped configurations and suspicious runs.
    """

    key: str
    tie: float
    responses: Sequence[Optimum]
    size_scaling: Transfer | None = None
    warnings: Sequence[str] = ()


@dataclass
class _Series:
    """Configurations that differ only in the hyperparameter, keyed by its value.

    Series with the same model `size` share an estimate of the seed variance.
    """

    name: str
    size: Hashable
    losses: dict[float, dict[Any, float]]
    recipes: Mapping[float, RecipeRuns] = dataclasses.field(default_factory=dict)
    summaries: list[tuple[float, float, int]] = dataclasses.field(default_factory=list)  # (mean, sd, seeds)


def estimate_optima(
    runs: Sequence[RunSummary], key: str, *, tie: float = DEFAULT_TIE_MARGIN, noise: float | None = None
) -> Optima:
    """Estimate the optima of a hyperparameter from the runs that have a final loss.

    Args:
        runs: The runs of the sweep.
        key: The hyperparameter's dotted key, as it is typed or stored.
        tie: Equivalence margin, in nats per token.
        noise: Standard deviation across seeds, known from other runs; it replaces the estimates.

    Raises:
        CheckpointError: No two runs differ only in the hyperparameter, or it is not a number.
    """
    recipes = [recipe for recipe in group_by_recipe(runs) if recipe.losses]
    groups: dict[str, dict[float, RecipeRuns]] = {}
    for recipe in recipes:
        run = recipe.runs[0]
        if _is_number(value := run.settings.get(to_stored_key(key, run.settings))):
            groups.setdefault(_drop_setting(run, key).recipe, {})[value] = recipe
    swept = {identity: list(group.values()) for identity, group in groups.items() if len(group) > 1}
    if not swept:
        raise CheckpointError(_format_no_sweep_error(runs, recipes, key))
    settings = [_drop_setting(group[0].runs[0], key).settings for group in swept.values()]
    names, series = dict(zip(swept, build_run_labels(settings), strict=True)), []
    for identity, group in groups.items():
        # A set, because the hyperparameter itself may change the model size.
        size = frozenset(run.num_parameters for recipe in group.values() for run in recipe.runs) - {None}
        losses = {value: recipe.losses for value, recipe in group.items()}
        series.append(_Series(names.get(identity, ""), size, losses, group))
    responses = _estimate_all(key, series, noise, tie)
    used = {recipe.label for group in swept.values() for recipe in group}
    unused = [recipe.label for recipe in recipes if recipe.label not in used]
    return Optima(
        key,
        tie,
        responses,
        _fit_size_scaling(key, responses),
        list_pooling_warnings(runs) + _describe_unused_recipes(key, unused) + _check_runs(responses),
    )


def _fit_size_scaling(key: str, responses: Sequence[Optimum]) -> Transfer | None:
    """Fit the scaling of the optimum with model size; None unless the responses differ only in model size."""
    runs = [optimum.runs[0] for optimum in responses if optimum.runs]
    varying_keys = [
        name
        for name in find_differing_keys([_drop_setting(run, key).settings for run in runs])
        if name not in (SEED_KEY, DATA_SEED)
    ]
    if any(optimum.scale is not LOG_SCALE for optimum in responses) or not all(
        name.startswith("model.") for name in varying_keys
    ):
        return None
    minima = {
        size: minimum
        for optimum in responses
        if optimum.runs
        and optimum.fit
        and (minimum := optimum.fit.minimum)
        and (size := optimum.runs[0].num_parameters)
    }
    return fit_transfer(minima) if len(minima) == len(responses) else None


def estimate_optima_from_table(
    study: LossTable, key: str, *, tie: float = DEFAULT_TIE_MARGIN, noise: float | None = None
) -> Optima:
    """Estimate the optima from a table whose configuration names contain their settings, such as `lr=0.004 beta2=0.99`.

    Raises:
        DataError: No two configurations differ only in the hyperparameter, or a run is listed twice.
    """
    groups: dict[tuple[str, ...], _Series] = {}
    series_by_recipe: dict[str, _Series] = {}
    for recipe, losses in study.losses.items():
        parts = [part for part in re.split(r"\s|,(?!\d)", recipe) if part]
        setting = next((part for part in parts if part.startswith(f"{key}=")), "")
        if (value := _parse_number(setting.partition("=")[2])) is None:
            continue
        other_parts = [part for part in parts if part != setting]
        size = frozenset(filter(_MODEL_SIZE_PATTERN.fullmatch, other_parts))
        series_by_recipe[recipe] = groups.setdefault(
            tuple(sorted(other_parts)), _Series(" ".join(other_parts), size, {})
        )
        losses_by_seed = series_by_recipe[recipe].losses.setdefault(value, {})
        if repeated := losses_by_seed.keys() & losses.keys():
            raise DataError(
                f"{study.source}: duplicate rows for seed {min(repeated).seed} of "
                f"{formatting.escape_control_characters(recipe)}: another row has the same seed and settings, written "
                "differently. Remove one of the rows."
            )
        losses_by_seed |= losses
        if recipe in study.reported_sds:
            series_by_recipe[recipe].summaries.append((fmean(losses.values()), study.reported_sds[recipe], len(losses)))
    responses = _estimate_all(key, list(groups.values()), noise, tie)
    if not responses:
        keys = dict.fromkeys(re.findall(r"([^\s,=]+)=", " ".join(study.losses)))
        hint = f"Available settings: {', '.join(list(keys)[:5])}." if keys else f"Name recipes like {key}=0.004."
        raise DataError(f"--over {key}: {study.source} has no two recipes that differ only in this setting. {hint}")
    unused = [
        recipe for recipe in study.losses if recipe not in series_by_recipe or len(series_by_recipe[recipe].losses) < 2
    ]
    warnings = [*study.warnings, *_describe_unused_recipes(key, unused), *_check_runs(responses, is_mean=study.is_mean)]
    return Optima(key, tie, responses, warnings=warnings)


def _parse_number(text: str) -> float | None:
    try:
        value = float(text)
    except ValueError:
        return None
    return None if math.isnan(value) else value


def _describe_unused_recipes(key: str, recipes: Sequence[str]) -> list[str]:
    if not recipes:
        return []
    names = "; ".join(map(formatting.escape_control_characters, recipes[:5])) + ("; …" if recipes[5:] else "")
    return [f"skipped {format_count(len(recipes), 'recipe')} outside any sweep over numeric values of {key}: {names}"]


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def _drop_setting(run: RunSummary, key: str) -> RunSummary:
    key = to_stored_key(key, run.settings)
    return dataclasses.replace(run, settings={name: value for name, value in run.settings.items() if name != key})


def _format_no_sweep_error(runs: Sequence[RunSummary], recipes: Sequence[RecipeRuns], key: str) -> str:
    if not recipes:
        command = format_evaluate_command(runs)
        hint = (
            f"Evaluate the finished runs with `{command}`" if command else "Check their progress with `llama-c4 runs`"
        )
        return f"--over {key}: no run has a final loss yet. {hint}."
    settings = [run.settings for run in runs]
    varying = [
        spell_key(name)
        for name in find_differing_keys(settings)
        if name != SEED_KEY and all(_is_number(s.get(name)) for s in settings)
    ]
    hint = f"Choose a numeric setting that varies: {', '.join(varying[:5])}" if varying else "Run more values first"
    return f"--over {key}: no two finished runs differ only in this numeric setting. {hint}."


def _choose_scale(key: str, values: Iterable[float]) -> Scale:
    """Choose the axis for the fit.

    Decay rates use their time constant. The axis is linear if any value is negative, if the setting is already a
    logarithm, or if no value can be transformed. Otherwise it is logarithmic.
    """
    finite = sorted(filter(math.isfinite, values)) or [0.0]
    scale = TIME_CONSTANT_SCALE if _DECAY_KEY.search(key) and finite[-1] <= 1 else LOG_SCALE
    if finite[0] < 0 or _LOGARITHM_KEY.search(key) or not any(value in scale for value in finite):
        return Scale.linear(finite)
    return scale


def _estimate_all(
    key: str, all_series: Sequence[_Series], known_sd: float | None, equivalence_margin: float
) -> list[Optimum]:
    by_size: dict[Hashable, list[_Series]] = {}
    for series in all_series:
        by_size.setdefault(series.size, []).append(series)
    seed_variances = {
        size: SeedVariance.from_sd(known_sd) if known_sd else _estimate_noise(group) for size, group in by_size.items()
    }
    return [
        _estimate(key, series, seed_variances[series.size], equivalence_margin)
        for series in all_series
        if len(series.losses) > 1
    ]


def _estimate_noise(group: Sequence[_Series]) -> SeedVariance | None:
    """Estimate the variance from the runs or, for a table of means, from its reported standard deviations."""
    recipe_losses = [runs for series in group for runs in series.losses.values()]
    reported = pool_reported_sds(summary for series in group for summary in series.summaries if summary[1] > 0)
    return reported or estimate_moderated_variance({str(index): runs for index, runs in enumerate(recipe_losses)})


def _check_runs(responses: Sequence[Optimum], *, is_mean: bool = False) -> list[str]:
    warnings = []
    for optimum in responses:
        losses = {f"{optimum.label} {optimum.key}={value}".strip(): runs for value, runs in optimum.losses.items()}
        warnings += check_losses(select_non_diverged_recipes(losses), optimum.noise, is_mean=is_mean)
    return list(dict.fromkeys(warnings))


def _estimate(key: str, series: _Series, seed_variance: SeedVariance | None, equivalence_margin: float) -> Optimum:
    losses, scale = dict(sorted(series.losses.items())), _choose_scale(key, series.losses)
    fit = fit_optimum(
        {value: runs for value, runs in losses.items() if value in scale},
        seed_variance,
        tie=equivalence_margin,
        scale=scale,
    )
    off_axis = {
        value: compare_means(losses[fit.best], runs, seed_variance) if all(map(math.isfinite, runs.values())) else None
        for value, runs in losses.items()
        if fit and value not in scale
    }
    best_runs = series.recipes[fit.best].runs if fit and series.recipes else ()
    return Optimum(key, series.name, losses, scale, seed_variance, fit, off_axis, best_runs)


def suggest_next_sweep(optimum: Optimum) -> str:
    """Build the command of a sweep that refines an optimum.

    Returns:
        An empty string if no further sweep would help, if the runs are branches, or if this llama_c4 release cannot
        load the run's config.
    """
    seeds = sorted({run.seed for run in optimum.runs if isinstance(run.seed, int)})
    if optimum.fit is None or not seeds or optimum.runs[0].is_branch:  # each seed of a branch has its own trunk
        return ""
    values = optimum.values_outside or optimum.values_between
    is_flat = optimum.fit.interval == (None, None) and optimum.fit.minimum is None
    if not optimum.values_outside and (optimum.noise is None or is_flat):
        values, seeds = list(optimum.losses), [seeds[-1] + step for step in range(1, 1 + _EXTRA_SEEDS)]
    if not values:
        return ""
    run = optimum.runs[0]
    try:
        config = load_config(run.path)
        overrides = to_overrides(config)
    except ConfigError:
        return ""
    swept_keys = (to_stored_key(optimum.key, run.settings), SEED_KEY)
    fixed = [item for item in overrides if to_stored_key(item.partition("=")[0], run.settings) not in swept_keys]
    swept = [f"{key}={','.join(map(str, choices))}" for key, choices in ((optimum.key, values), (SEED_KEY, seeds))]
    is_in_output_dir = Path(config.run.output_dir).resolve() == run.path.parent
    output_override = format_override(
        "run.output_dir", config.run.output_dir if is_in_output_dir else str(run.path.parent)
    )
    return shlex.join(
        [
            "llama-c4",
            "train",
            "-m",
            *fixed,
            *swept,
            *([] if output_override == "run.output_dir=outputs" else [output_override]),
        ]
    )
