"""Compute the results of `llama-c4 compare`, which tests loss differences between configurations across seeds.

In names, `recipe` means a configuration apart from its seeds, and `seed_variance` means seed variance. A run has
"failed" if its loss is not finite.

Read the run folders that `llama-c4 compare` is given as one study, rejecting losses that are not comparable.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from statistics import fmean, median
from typing import Any

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import format_percent
from llama_c4.data.cache import TokenCache
from llama_c4.storage.checkpoint.paths import is_hydra_output
from llama_c4.storage.checkpoint.validation_sums import read_validation_sums
from llama_c4.storage.metrics.records import nonfinite_to_none
from llama_c4.studies.descriptions import describe_methods, format_list
from llama_c4.studies.diagnostics import format_seed
from llama_c4.studies.json_keys import to_json
from llama_c4.studies.results.evaluations import get_results_folder, select_cache_losses
from llama_c4.studies.results.final_losses import (
    GetLoss,
    Recipe,
    find_recipes_near,
    get_final_loss,
    get_final_subset_loss,
    group_by_corpus,
)
from llama_c4.studies.results.run_summary import RunSummary, merge_runs, read_folder, read_run
from llama_c4.studies.results.sources import get_seeds
from llama_c4.studies.stats.multiple_comparisons import Contrast, order_by_mean
from llama_c4.studies.stats.sampling_error import SamplingError, add_sampling_error, estimate_sampling_error
from llama_c4.studies.stats.seed_variance import SeedVariance, sample_variance
from llama_c4.studies.stats.t_tests import DEFAULT_TIE_MARGIN, pairing_gain
from llama_c4.studies.study import Study


@dataclass(frozen=True)
class Comparison:
    """The comparison of every configuration of a study with a reference configuration.

    Attributes:
        equivalence_margin: Smaller loss differences are negligible. In nats per token.
    """

    study: Study
    equivalence_margin: float = DEFAULT_TIE_MARGIN

    @cached_property
    def recipes(self) -> dict[str, Recipe]:
        """Label → configuration: in the given order if there are two, otherwise by rank, with failures last."""
        study = self.study
        return {recipe.label: recipe for recipe in (study.best_first if len(study.recipes) > 2 else study.recipes)}

    @cached_property
    def reference(self) -> str:
        """The first configuration if there are two, otherwise the best configuration."""
        all_have_failures = len(self.recipes) > 2 and not self.study.ranking
        return [*(order_by_mean(self.study.samples) if all_have_failures else []), *self.recipes][0]

    @cached_property
    def contrasts(self) -> dict[str, Contrast]:
        """Configuration → test of its finished runs against the reference, if a test is possible."""
        study, has_many = self.study, len(self.recipes) > 2
        tests = {
            name: study.contrasts.get(name)
            if has_many and self.is_complete(name)
            else study.contrast(self.reference, name)
            for name in self.recipes
            if name != self.reference
        }
        return {name: test for name, test in tests.items() if test}

    @property
    def seed_variance(self) -> SeedVariance | None:
        """The variance estimate used in the tests; None if a test of two configurations uses only their runs."""
        return self.study.external_variance if len(self.recipes) == 2 else self.study.finished_runs_variance

    def is_complete(self, name: str) -> bool:
        """Check that neither a configuration nor the reference has failed runs."""
        return not self.count_failed(name) and not self.count_failed(self.reference)

    def count_failed(self, name: str) -> int:
        return len(self.study.losses[name]) - len(self.study.samples.get(name, ()))

    def summarize(self, name: str) -> tuple[float | None, float | None, float | None]:
        """Compute the mean, standard deviation and median of a configuration's finished runs; None where unknown."""
        if name not in self.study.samples:
            return None, None, None
        if self.study.is_mean:  # the input has only each configuration's mean, not individual runs
            return next(iter(self.study.losses[name].values())), self.recipes[name].sd, None
        losses = self.study.samples[name].values()
        return fmean(losses), math.sqrt(sample_variance(losses).value) if len(losses) > 1 else None, median(losses)


def comparison_to_json(comparison: Comparison) -> dict[str, Any]:
    """Convert a comparison to JSON values at full precision."""
    study, seed_variance = comparison.study, comparison.seed_variance
    result: dict[str, Any] = {
        "measured": study.source,
        "tie": comparison.equivalence_margin,
        "reference": comparison.reference,
        "recipes": [],
        "warnings": study.warnings,
        "noise": None if seed_variance is None else nonfinite_to_none(to_json(seed_variance)),
        "methods": describe_methods(comparison.contrasts.values()),
    }
    for name in comparison.recipes:
        runs, entry = study.losses[name], study.entries.get(name)
        row: dict[str, Any] = {"recipe": name, "seeds": len(runs)}
        row["diverged"] = comparison.count_failed(name)
        row["mean"], row["sd"], row["median"] = (None,) * 3 if row["diverged"] else comparison.summarize(name)
        if not study.is_mean:
            row["losses"] = nonfinite_to_none({format_seed(seed): loss for seed, loss in runs.items()})
        if len(study.losses) > 2 and entry is not None and entry.may_be_best is not None:
            interval = None if entry.gap_low is None else [entry.gap_low, entry.gap_high]
            row |= {"behind_best": interval, "may_be_best": entry.may_be_best}
        if name in comparison.contrasts:
            # Use a separate key if runs failed, so that scripts reading `difference` cannot pick an unstable config.
            key = "difference" if comparison.is_complete(name) else "finished_runs_difference"
            (result if len(study.losses) == 2 else row)[key] = _contrast_to_json(comparison, name)
        result["recipes"].append(row)
    return result


def _contrast_to_json(comparison: Comparison, name: str) -> dict[str, Any]:
    study, contrast = comparison.study, comparison.contrasts[name]
    diff = contrast.difference
    values = to_json(diff) | {"t": diff.t, "p": contrast.p, "interval": list(contrast.interval)}
    if len(study.losses) == 2:
        values["correlation"], values["pairing_gain"] = pairing_gain(*study.samples.values())
        values |= {
            "could_show": diff.detectable_effect,
            "seeds_for_tie": diff.required_seeds(comparison.equivalence_margin),
        }
        values["interval_on_other_text"] = (
            None if study.sampling_error is None else list(add_sampling_error(diff, study.sampling_error))
        )
    return nonfinite_to_none(values | {"verdict": contrast.verdict(comparison.equivalence_margin)})


_SUBSET_KEYS = (
    "evaluation.subset_blocks",
    "evaluation.subset_seed",
    "evaluation.context_length",
    "model.context_length",
)


def read_comparable_runs(paths: Sequence[Path], *, pool_code: bool = False, cache_dir: Path | None = None) -> Study:
    """Read the final losses of the finished runs in the given folders.

    Runs that differ only in their seeds (and with `pool_code`, in their user code) form a configuration. If there is
    only one configuration and a seed occurs in several folders, the folders are compared with each other. If no
    configuration has two seeds, the variance is estimated from the other runs in the same parent folders. With
    `cache_dir`, the losses are those that `llama-c4 evaluate` has measured on that token cache.

    Raises:
        CheckpointError: There is nothing to compare, or the losses are not comparable.
    """
    if models := [path for path in paths if (path / "config.json").is_file() and any(path.glob("*.safetensors"))]:
        raise CheckpointError(
            f"{models[0]} is a model, not a run, so it has no stored losses. To print its loss next to a run's, use "
            "`llama-c4 evaluate MODEL RUN data.cache_dir=CACHE`."
        )
    runs_by_path = [read_folder(path) for path in paths]
    runs = merge_runs((run for group in runs_by_path for run in group), pool_code=pool_code)
    if (cache := None if cache_dir is None else TokenCache.open(cache_dir)) is None:
        _check_same_validation_split(runs)
    else:
        runs = select_cache_losses(runs, cache)
    is_subset = _has_only_subset_losses(runs)
    get_loss = get_final_subset_loss if is_subset else get_final_loss
    finished = {run.path: run for run in runs if run.is_diverged or get_loss(run) is not None}
    skipped = _describe_unfinished_runs([run for run in runs if run.path not in finished])
    if not finished:
        raise CheckpointError(f"no run has finished: {skipped[0]}")
    study = Study.from_runs(list(finished.values()), get_loss)
    if len(study.recipes) == 1:
        groups = [[finished[run.path] for run in group if run.path in finished] for group in runs_by_path]
        single = replace(study.recipes[0], label=study.runs[0].name)
        study = replace(study, recipes=_split_by_folder(paths, groups, get_loss) or [single])
    study = replace(study, notes=[*skipped, *study.notes, *_describe_repeated_seeds(study.recipes, get_loss)])
    if is_subset:
        return replace(study, source="validation subset")
    study = replace(study, sampling_error=_read_sampling_error(study.recipes, cache))
    if cache is not None:
        return replace(study, source=f"{study.source} of {cache.path}")
    if any(len(recipe.losses) > 1 for recipe in study.recipes):
        return study
    return replace(
        study, borrowed_variance=_estimate_variance_from_siblings(paths, study), variance_source="the same folder"
    )


def _split_by_folder(paths: Sequence[Path], groups: Sequence[Sequence[RunSummary]], get_loss: GetLoss) -> list[Recipe]:
    """Make each folder a recipe if a seed occurs in several of them; otherwise return no recipes."""
    if max(Counter(seed for group in groups for seed in {run.pairing_seed for run in group}).values()) == 1:
        return []
    names = [str(path) + " again" * paths[:index].count(path) for index, path in enumerate(paths)]
    return [Recipe.from_runs(name, group, get_loss) for name, group in zip(names, groups, strict=True) if group]


def _describe_repeated_seeds(recipes: Sequence[Recipe], get_loss: GetLoss) -> list[str]:
    warnings = []
    for recipe in recipes:
        losses: dict[tuple[Hashable, Hashable], set[float | None]] = {}
        for run in recipe.runs:
            losses.setdefault((run.pairing_seed, get_seeds(run.settings)), set()).add(get_loss(run))
        if repeated := ", ".join(format_seed(seed) for (seed, _), values in losses.items() if len(values) > 1):
            warnings.append(f"{recipe.label} has runs with different losses for seed {repeated}; using the first")
    return warnings


def _estimate_variance_from_siblings(paths: Sequence[Path], study: Study) -> SeedVariance | None:
    """Estimate the variance from sibling run folders whose losses are near the study's best."""
    if not study.ranking:
        return None
    folders = {path.resolve().parent for path in paths if (path / "config.yaml").is_file()}
    siblings = (file.parent for folder in folders for file in sorted(folder.glob("*/config.yaml")))
    sibling_runs = [read_run(sibling) for sibling in siblings if not is_hydra_output(sibling)]
    return Study(find_recipes_near(study.ranking[0].loss, [study.runs[0], *sibling_runs])).seed_variance


def _check_same_validation_split(runs: Sequence[RunSummary]) -> None:
    """Raise CheckpointError unless all runs were evaluated on the same validation split."""
    run_by_split = {name: group[0] for name, group in group_by_corpus(runs).items()}
    if len(run_by_split) == 1:
        run_by_split = {f"{num_tokens:,} targets": run for run in runs if (num_tokens := run.result.get("num_targets"))}
    if len(run_by_split) > 1:
        examples = "; ".join(f"{run.name}: {split}" for split, run in list(run_by_split.items())[:2])
        raise CheckpointError(
            f"the runs have different validation splits, so their losses are not comparable ({examples})"
        )


def _read_sampling_error(recipes: Sequence[Recipe], cache: TokenCache | None) -> SamplingError | None:
    """Estimate the sampling error of the validation text, if there are two recipes and all runs store their sums."""

    def locate(run: RunSummary) -> Path:
        return run.path if cache is None or run.final_loss is not None else get_results_folder(run.path, cache)

    if len(recipes) != 2:
        return None
    sums = [[read_validation_sums(locate(run), run.update or 0) for run in recipe.runs] for recipe in recipes]
    a, b = ([run_sums for run_sums in recipe_sums if run_sums is not None] for recipe_sums in sums)
    return estimate_sampling_error(a, b) if len(a) + len(b) == sum(map(len, sums)) else None


def _has_only_subset_losses(runs: Sequence[RunSummary]) -> bool:
    """Check whether the finished runs were evaluated only on the validation subset, and all on the same subset."""
    subset_only = [run for run in runs if get_final_loss(run) is None and get_final_subset_loss(run) is not None]
    with_full_loss = [run for run in runs if not run.is_diverged and get_final_loss(run) is not None]
    if subset_only and with_full_loss:
        raise CheckpointError(
            f"{subset_only[0].name} was evaluated only on the validation subset, but {with_full_loss[0].name} on the "
            f"full split. Run `llama-c4 evaluate {subset_only[0].path}` to add the missing loss."
        )
    for run in subset_only:
        if any(run.settings.get(key) != subset_only[0].settings.get(key) for key in _SUBSET_KEYS):
            raise CheckpointError(
                f"{subset_only[0].name} and {run.name} were evaluated on different validation subsets. Evaluate both "
                f"on the full split: llama-c4 evaluate {subset_only[0].path} {run.path}"
            )
    return bool(subset_only)


def _describe_unfinished_runs(runs: Sequence[RunSummary]) -> list[str]:
    """Return a warning that lists the runs without a final loss, if there are any."""
    examples = [f"{run.name} ({run.state}, {format_percent(run.targets, run.total_targets)})" for run in runs]
    return [f"skipped runs without a final loss: {format_list(examples)}"] if runs else []
