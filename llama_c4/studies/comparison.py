"""Compute the results of `llama-c4 compare`, which tests loss differences between configurations across seeds.

In names, `recipe` means a configuration apart from its seeds, and `noise` means seed variance. A run has "failed" if
its loss is not finite.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from statistics import fmean, median
from typing import Any

from llama_c4.stats.evaluation_variance import add_evaluation_noise
from llama_c4.stats.multiple_comparisons import Contrast, order_by_mean
from llama_c4.stats.seed_variance import Losses, SeedVariance, estimate_moderated_variance, sample_variance
from llama_c4.stats.t_tests import DEFAULT_TIE_MARGIN, Verdict, compare_means, pairing_gain
from llama_c4.studies.diagnostics import check_losses, drop_failed_runs
from llama_c4.studies.method_descriptions import describe_methods
from llama_c4.studies.ranking import Ranking, check_pairs, rank_recipes
from llama_c4.studies.study import LossTable


@dataclass(frozen=True)
class Comparison:
    """The comparison of every configuration with a reference configuration.

    Attributes:
        study: The final losses of all runs.
        ranking: Ranking of the configurations that have no failed runs.
        finite: Final losses of all configurations, without the failed runs.
        noise: Variance estimate used in the tests; None if each test uses only the runs of its two configurations.
        reference: The first configuration if there are two, otherwise the best configuration.
        contrasts: Configuration → test of its finished runs against the reference, if a test is possible.
        tie: Equivalence margin: smaller loss differences are negligible. In nats per token.
    """

    study: LossTable
    ranking: Ranking
    finite: Losses
    noise: SeedVariance | None
    reference: str
    contrasts: Mapping[str, Contrast]
    tie: float
    warnings: list[str]

    @property
    def names(self) -> list[str]:
        """Configuration names: in the given order if there are two, otherwise by rank, with failures last."""
        ranked = [entry.recipe for entry in self.ranking.entries] if len(self.study.losses) > 2 else []
        return list(dict.fromkeys([*ranked, *self.study.losses]))

    def is_complete(self, name: str) -> bool:
        """Check that neither a configuration nor the reference has failed runs."""
        return name in self.ranking.losses and self.reference in self.ranking.losses

    def verdict(self, name: str) -> Verdict:
        """Classify a configuration's difference from the reference as `shown` (significant), `equal` or `undecided`.

        With three or more configurations, this uses the simultaneous confidence interval.
        """
        contrast = self.contrasts[name]
        if contrast.recipes == 2:
            return contrast.difference.verdict(self.tie)
        low, high = contrast.interval
        return "shown" if low > 0 or high < 0 else "equal" if max(-low, high) <= self.tie else "undecided"

    def summarize(self, name: str) -> tuple[float | None, float | None, float | None]:
        """Compute the mean, standard deviation and median of a configuration's finished runs; None where unknown."""
        if name not in self.finite:
            return None, None, None
        if self.study.is_mean:  # the input has only each configuration's mean, not individual runs
            return next(iter(self.study.losses[name].values())), self.study.reported_sds.get(name), None
        losses = self.finite[name].values()
        return fmean(losses), math.sqrt(sample_variance(losses).value) if len(losses) > 1 else None, median(losses)


def compare(
    study: LossTable, *, tie: float = DEFAULT_TIE_MARGIN, noise: float | None = None, paired: bool | None = None
) -> Comparison:
    """Test the loss differences between configurations.

    Args:
        study: The final losses of all runs.
        tie: Equivalence margin, in nats per token.
        noise: Known standard deviation across seeds, which replaces the estimate from `study`.
        paired: Force paired (True) or unpaired (False) tests; None chooses per test.

    Raises:
        DataError: `study` has means without a standard deviation, or paired tests were requested without shared seeds.
    """
    losses, known_noise = study.prepare_samples(noise)
    ranking, finite_losses = rank_recipes(losses, known_noise=known_noise, paired=paired), drop_failed_runs(losses)
    seed_variance = ranking.noise or estimate_moderated_variance(finite_losses)
    if len(losses) == 2:
        reference, shared_noise, contrasts, untested = next(iter(losses)), known_noise, {}, list(finite_losses)
    else:
        reference = (order_by_mean(losses) or order_by_mean(finite_losses) or list(losses))[0]
        shared_noise, contrasts = seed_variance, dict(ranking.contrasts)
        untested = [name for name in finite_losses if name not in ranking.losses]
    for name in untested:
        if name == reference or reference not in finite_losses:
            continue
        if paired:
            check_pairs(finite_losses, reference, name)
        if diff := compare_means(finite_losses[reference], finite_losses[name], shared_noise, are_pairs=paired):
            contrasts[name] = Contrast(diff, len(finite_losses))
    warnings = [*study.warnings, *check_losses(study.losses, seed_variance, is_mean=study.is_mean)]
    return Comparison(study, ranking, finite_losses, shared_noise, reference, contrasts, tie, warnings)


def comparison_to_json(comparison: Comparison) -> dict[str, Any]:
    """Convert a comparison to JSON values at full precision."""
    study, noise = comparison.study, comparison.noise
    entries = {entry.recipe: entry for entry in comparison.ranking.entries}
    result: dict[str, Any] = {
        "measured": study.source,
        "tie": comparison.tie,
        "reference": comparison.reference,
        "recipes": [],
        "warnings": comparison.warnings,
        "noise": None if noise is None else _nonfinite_to_none(asdict(noise)),
        "methods": describe_methods(comparison.contrasts.values()),
    }
    for name in comparison.names:
        runs, entry = study.losses[name], entries.get(name)
        row: dict[str, Any] = {"recipe": name, "seeds": len(runs)}
        row["diverged"] = len(runs) - len(comparison.finite.get(name, ()))
        row["mean"], row["sd"], row["median"] = (None,) * 3 if row["diverged"] else comparison.summarize(name)
        if not study.is_mean:
            row["losses"] = _nonfinite_to_none({pairing_key.seed: loss for pairing_key, loss in runs.items()})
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
        values["correlation"], values["pairing_gain"] = pairing_gain(*comparison.finite.values())
        values |= {"could_show": diff.detectable_effect, "seeds_for_tie": diff.required_seeds(comparison.tie)}
        values["interval_on_other_text"] = (
            None if study.evaluation_noise is None else list(add_evaluation_noise(diff, study.evaluation_noise))
        )
    return _nonfinite_to_none(values | {"verdict": comparison.verdict(name)})


def _nonfinite_to_none(values: Mapping[str, Any]) -> dict[str, Any]:
    """Replace NaN and infinity, which JSON cannot hold, with None."""
    return {k: None if isinstance(v, float) and not math.isfinite(v) else v for k, v in values.items()}
