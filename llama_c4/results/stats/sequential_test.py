"""Sequential tests of up to 100 changes against a baseline, with a family-wise error rate of 5%.

The gain of a change is the baseline's loss minus its own. Each change gets two one-sided tests of its gain, which split
the error rate equally:

* A paired t-test on the seeds shared with the baseline, Bonferroni-corrected. It is the stronger test if a seed shifts
  the losses of the baseline and the change alike. That correlation depends on the change, so the variance of the
  paired differences is never borrowed from other changes.
* An unpaired test on all runs. By default a change has only four runs, too few to estimate its variance, so this is
  Dunnett's many-to-one test, which assumes that the change has the baseline's variance. If the user asks for extra
  confirmation seeds, it is a Bonferroni-corrected Welch's t-test instead.

With confirmation seeds, the gain must also be significant in a separate test on only those seeds.

A change can be accepted only after all its runs have finished. Interim analyses can only drop it, and the critical
values do not rely on them (non-binding futility stopping), so the error rate holds however many runs finish between two
analyses.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from statistics import fmean

import numpy as np
lazy from scipy.optimize import brentq
lazy from scipy.special import log_ndtr, stdtr

from llama_c4.results.json_keys import json_key
from llama_c4.results.stats.distributions import build_scale_quadrature, t_quantile
from llama_c4.results.stats.legacy_sequential_test import LegacyRule, Verdict
from llama_c4.results.stats.seed_variance import sample_variance

CONFIRMATION_ALPHA = 0.01
EARLY_FUTILITY, LATE_FUTILITY = 0.2, 0.1
"""A change continues only while its interim p-value is below these levels: EARLY in the first half of its runs, then
LATE.
"""
MIN_GAIN_IN_SDS = 0.01
"""Smallest gain that a paired test accepts, in standard deviations across seeds.

Without this floor, a paired test could accept floating-point rounding differences as gains.
"""


@dataclass(frozen=True)
class GainTest:
    """A one-sided t-test of the hypothesis that a change does not lower the loss.

    Attributes:
        runs: Number of the change's runs that the test uses.
        gain: Baseline loss minus the loss of the change, in nats per token.
        standard_error: Standard error of the gain.
        alpha: Significance level.
        min_gain: Smaller gains fail regardless of their p-value.
    """

    name: str
    runs: int
    gain: float
    standard_error: float
    df: float
    alpha: float
    min_gain: float = 0.0

    @property
    def t(self) -> float:
        return self.gain / self.standard_error

    @property
    def p(self) -> float:
        return _upper_tail(self.t, self.df)

    @property
    def passed(self) -> bool:
        return self.gain > self.min_gain and self.p < self.alpha

    @property
    def critical_gain(self) -> float:
        """The gain above which the test passes."""
        return max(self.min_gain, t_quantile(1 - self.alpha, self.df) * self.standard_error)

    @property
    def interval(self) -> tuple[float, float]:
        """The two-sided 95% confidence interval of the gain, not adjusted for selection or early stopping."""
        half_width = t_quantile(0.975, self.df) * self.standard_error
        return self.gain - half_width, self.gain + half_width


@dataclass(frozen=True)
class Decision:
    """The verdict on a change.

    Attributes:
        runs: Number of runs analyzed; 0 before the first analysis.
        missing_runs: Number of additional runs required before the next analysis.
        test: The deciding test on these runs.
        confirmation: The deciding test on the confirmation seeds, once all have finished.
    """

    verdict: Verdict
    runs: int = 0
    missing_runs: int = 0
    test: GainTest | None = None
    confirmation: GainTest | None = None


@dataclass(frozen=True)
class SequentialRule:
    """The tests of changes against one baseline.

    Attributes:
        baseline: Seed → final loss, in nats per token.
        sd: Standard deviation of the baseline's loss across seeds.
        df: Degrees of freedom of `sd`.
        max_runs: Maximum runs per change, not counting confirmation seeds; a multiple of 4.
        confirm_seeds: Number of confirmation seeds; 0 for none.
        paired_alpha: Significance level of the final paired test.
        unpaired_alpha: Significance level of the final unpaired test.
    """

    baseline: dict[str, float]
    sd: float = field(metadata=json_key("noise"))
    df: float = field(metadata=json_key("freedom"))
    max_runs: int = field(metadata=json_key("most_runs"))
    confirm_seeds: int = field(metadata=json_key("confirm"))
    paired_alpha: float
    unpaired_alpha: float

    @classmethod
    def plan(
        cls,
        baseline: Mapping[str, float],
        sd: float,
        df: float,
        *,
        max_runs: int,
        confirm_seeds: int,
        changes: int,
        risk: float,
    ) -> SequentialRule:
        """Choose significance levels so that the family-wise error rate over `changes` tests is at most `risk`.

        The class docstring describes the other arguments.
        """
        paired_alpha = unpaired_alpha = risk / 2 / changes  # Bonferroni, with half of the risk for each test
        if not confirm_seeds:
            # The gains of two changes are correlated because they share the baseline's mean.
            correlation = max_runs / (max_runs + len(baseline))
            unpaired_alpha = dunnett_alpha(risk / 2, changes, correlation, df)
        return cls(dict(baseline), sd, df, max_runs, confirm_seeds, paired_alpha, unpaired_alpha)

    @property
    def mean(self) -> float:
        """The baseline's mean loss."""
        return fmean(self.baseline.values())

    @property
    def baseline_runs(self) -> int:
        return len(self.baseline)

    @property
    def total_runs(self) -> int:
        """The number of runs that a change needs to be accepted."""
        return self.max_runs + self.confirm_seeds

    @property
    def half_power_gain(self) -> float:
        """The gain that the final unpaired test detects with about 50% power, given equal variances."""
        baseline_mean_variance = self.sd**2 / self.baseline_runs
        change_mean_variance = self.sd**2 / self.total_runs
        standard_error = math.sqrt(baseline_mean_variance + change_mean_variance)
        df = self._welch_df(change_mean_variance, self.total_runs) if self.confirm_seeds else self.df
        return t_quantile(1 - self.unpaired_alpha, df) * standard_error

    def risk_spent(self, num_changes: int) -> float:
        """Bound the probability of any false positive among `num_changes` ineffective changes."""
        if self.confirm_seeds:
            return num_changes * (self.paired_alpha + self.unpaired_alpha)
        correlation = self.max_runs / (self.max_runs + self.baseline_runs)
        unpaired_risk = dunnett_risk(self.unpaired_alpha, num_changes, correlation, self.df)
        return num_changes * self.paired_alpha + unpaired_risk

    def decide(self, losses: Mapping[str, float]) -> Decision:
        """Judge a change by all its finished runs.

        Args:
            losses: Seed → final loss. Entries after the first `max_runs` are the confirmation seeds.
        """
        num_runs = len(losses)
        runs_at_first_analysis = self.max_runs // 4
        if num_runs < runs_at_first_analysis:
            return Decision("again", missing_runs=runs_at_first_analysis - num_runs)

        # An interim analysis can drop the change, but not keep it.
        if num_runs < self.total_runs:
            alpha = EARLY_FUTILITY if 2 * num_runs <= self.max_runs else LATE_FUTILITY
            paired = self._paired_test(losses, alpha) or self._single_pair_test(losses)
            unpaired = self._pooled_test(losses, alpha, "two-sample t-test")
            test = _select_stronger_test(paired, unpaired)
            if test.passed:
                return Decision("again", num_runs, missing_runs=1, test=test)
            return Decision("drop", num_runs, test=test)

        paired = self._paired_test(losses, self.paired_alpha)
        if not self.confirm_seeds:
            # Runs beyond `max_runs` raise the correlation between changes, which only lowers the family-wise error.
            unpaired = self._pooled_test(losses, self.unpaired_alpha, "Dunnett's test")
            test = _select_stronger_test(paired, unpaired)
            return Decision("keep" if test.passed else "drop", num_runs, test=test)

        unpaired = self._welch_test(losses, self.unpaired_alpha)
        test = _select_stronger_test(paired, unpaired)
        confirmation_losses = dict(list(losses.items())[self.max_runs :])
        confirmation = _select_stronger_test(
            self._paired_test(confirmation_losses, CONFIRMATION_ALPHA),
            self._welch_test(confirmation_losses, CONFIRMATION_ALPHA),
        )
        verdict: Verdict = "keep" if test.passed and confirmation.passed else "drop"
        return Decision(verdict, num_runs, test=test, confirmation=confirmation)

    def _paired_gains(self, losses: Mapping[str, float]) -> list[float]:
        return [self.baseline[seed] - loss for seed, loss in losses.items() if seed in self.baseline]

    def _paired_test(self, losses: Mapping[str, float], alpha: float) -> GainTest | None:
        gains = self._paired_gains(losses)
        if len(gains) < 2:
            return None
        standard_error = math.sqrt(sample_variance(gains).value / len(gains))
        return GainTest(
            name="paired t-test",
            runs=len(gains),
            gain=fmean(gains),
            # Identical differences are known only to the float32 precision of a loss.
            standard_error=max(standard_error, 2.0**-23),
            df=len(gains) - 1,
            alpha=alpha,
            min_gain=MIN_GAIN_IN_SDS * self.sd,
        )

    def _single_pair_test(self, losses: Mapping[str, float]) -> GainTest | None:
        """Test a change's first run against the baseline run with the same seed. Any non-negligible gain passes."""
        gains = self._paired_gains(losses)
        if not gains or len(losses) > 1:
            return None
        return GainTest(
            name="t-test of one pair",
            runs=1,
            gain=gains[0],
            standard_error=math.sqrt(2) * self.sd,
            df=self.df,
            alpha=0.5,  # every positive gain has a one-sided p-value below 0.5
            min_gain=MIN_GAIN_IN_SDS * self.sd,
        )

    def _pooled_test(self, losses: Mapping[str, float], alpha: float, name: str) -> GainTest:
        standard_error = self.sd * math.sqrt(1 / len(losses) + 1 / self.baseline_runs)
        gain = self.mean - fmean(losses.values())
        return GainTest(name, len(losses), gain, standard_error, self.df, alpha)

    def _welch_test(self, losses: Mapping[str, float], alpha: float) -> GainTest:
        runs = len(losses)
        change_mean_variance = sample_variance(losses.values()).value / runs
        baseline_mean_variance = self.sd**2 / self.baseline_runs
        standard_error = math.sqrt(baseline_mean_variance + change_mean_variance)
        df = self._welch_df(change_mean_variance, runs)
        gain = self.mean - fmean(losses.values())
        return GainTest("Welch's t-test", runs, gain, standard_error, df, alpha)

    def _welch_df(self, change_mean_variance: float, runs: int) -> float:
        """Compute the Welch-Satterthwaite degrees of freedom from the variance of the change's mean."""
        baseline_mean_variance = self.sd**2 / self.baseline_runs
        denominator = baseline_mean_variance**2 / self.df + change_mean_variance**2 / (runs - 1)
        if not denominator:
            return math.inf
        return (baseline_mean_variance + change_mean_variance) ** 2 / denominator


def decide_unpaired(rule: LegacyRule, losses: Sequence[float]) -> Decision:
    """Apply the legacy unpaired rule from an older trials.json, and express its threshold as an equivalent t-test."""
    judgement = rule.judge(losses)
    test = None
    if judgement.runs:
        standard_error = rule.sd * math.sqrt(1 / judgement.runs + 1 / rule.baseline_runs)
        alpha = _upper_tail(judgement.critical_gain / standard_error, rule.df)
        test = GainTest("two-sample t-test", judgement.runs, judgement.gain, standard_error, rule.df, alpha)
    return Decision(judgement.verdict, judgement.runs, judgement.missing_runs, test)


def dunnett_risk(alpha: float, num_changes: int, correlation: float, df: float) -> float:
    """Compute the family-wise error rate of one-sided t-tests at level `alpha` that share a baseline.

    1 - E[Φ((t S - √r Z) / √(1 - r))^n], with n changes, t the critical value, Z the standardized error of the
    baseline's mean, S² ~ χ²(df) / df and r the correlation of two test statistics.
    """
    scales, scale_weights = build_scale_quadrature(df, points=201)
    z = np.linspace(-8, 8, 161)
    weights = np.exp(-(z**2) / 2)
    critical = t_quantile(1 - alpha, df)

    # Given S and Z, the tests are independent.
    margin = critical * scales[:, None] - math.sqrt(correlation) * z  # [S, Z]
    log_fail_probability = log_ndtr(margin / math.sqrt(1 - correlation))
    any_passes = -np.expm1(num_changes * log_fail_probability)
    return float(scale_weights @ any_passes @ weights / weights.sum())


@cache
def dunnett_alpha(risk: float, num_changes: int, correlation: float, df: float) -> float:
    """Find the per-test significance level at which `dunnett_risk` equals `risk`."""

    def excess(alpha: float) -> float:
        return dunnett_risk(alpha, num_changes, correlation, df) - risk

    bonferroni_alpha = risk / num_changes
    return float(brentq(excess, bonferroni_alpha / 10, 0.5, xtol=1e-15))


def _select_stronger_test(paired: GainTest | None, unpaired: GainTest) -> GainTest:
    """Return the test that passed. If both or neither passed, return the test with the smaller critical gain."""
    if paired is None:
        return unpaired
    if paired.passed != unpaired.passed:
        return paired if paired.passed else unpaired
    return min(paired, unpaired, key=lambda test: test.critical_gain)


def _upper_tail(t: float, df: float) -> float:
    return float(stdtr(df, -t))
