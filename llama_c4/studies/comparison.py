"""Compute the results of `llama-c4 compare`, which tests loss differences between configurations across seeds.

In names, `recipe` means a configuration apart from its seeds, and `noise` means seed variance. A run has "failed" if
its loss is not finite.
"""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from functools import cached_property
from statistics import fmean, median
from typing import Any

from llama_c4.storage.metrics.records import nonfinite_to_none
from llama_c4.studies.diagnostics import format_seed
from llama_c4.studies.method_descriptions import describe_methods
from llama_c4.studies.results.final_losses import Recipe
from llama_c4.studies.stats.evaluation_variance import add_evaluation_noise
from llama_c4.studies.stats.multiple_comparisons import Contrast, order_by_mean
from llama_c4.studies.stats.seed_variance import SeedVariance, sample_variance
from llama_c4.studies.stats.t_tests import DEFAULT_TIE_MARGIN, pairing_gain
from llama_c4.studies.study import Study


@dataclass(frozen=True)
class Comparison:
    """The comparison of every configuration of a study with a reference configuration.

    Attributes:
        tie: Equivalence margin: smaller loss differences are negligible. In nats per token.
    """

    study: Study
    tie: float = DEFAULT_TIE_MARGIN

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
    def noise(self) -> SeedVariance | None:
        """The variance estimate used in the tests; None if a test of two configurations uses only their runs."""
        return self.study.external_noise if len(self.recipes) == 2 else self.study.finished_runs_noise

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
    study, noise = comparison.study, comparison.noise
    result: dict[str, Any] = {
        "measured": study.source,
        "tie": comparison.tie,
        "reference": comparison.reference,
        "recipes": [],
        "warnings": study.warnings,
        "noise": None if noise is None else nonfinite_to_none(asdict(noise)),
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
            interval = None if entry.behind_low is None else [entry.behind_low, entry.behind_high]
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
    values = asdict(diff) | {"t": diff.t, "p": contrast.p, "interval": list(contrast.interval)}
    if len(study.losses) == 2:
        values["correlation"], values["pairing_gain"] = pairing_gain(*study.samples.values())
        values |= {"could_show": diff.detectable_effect, "seeds_for_tie": diff.required_seeds(comparison.tie)}
        values["interval_on_other_text"] = (
            None if study.evaluation_noise is None else list(add_evaluation_noise(diff, study.evaluation_noise))
        )
    return nonfinite_to_none(values | {"verdict": contrast.verdict(comparison.tie)})
