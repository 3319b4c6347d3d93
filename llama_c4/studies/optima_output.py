"""Format the hyperparameter optima of `llama-c4 response` as text, a result table or JSON.

A response is the loss as a function of the hyperparameter. In field names, `seed_variance` is the seed variance,
`spread` its standard deviation, and `freedom` its degrees of freedom.
"""

from __future__ import annotations

import math
from statistics import fmean
from typing import Any

from llama_c4.config import formatting
from llama_c4.config.formatting import align_columns, format_count
from llama_c4.storage.metrics.records import nonfinite_to_none
from llama_c4.studies.descriptions import format_interval, format_test
from llama_c4.studies.json_keys import to_json
from llama_c4.studies.optima import Optima, Optimum, suggest_next_sweep
from llama_c4.studies.stats.multiple_comparisons import Contrast
from llama_c4.studies.stats.optimum_fit import LACK_OF_FIT, POWER_LAW_SD, Bounds, Transfer
from llama_c4.studies.stats.seed_variance import SeedVariance
from llama_c4.studies.table_formats import Cell, Number, Table


def format_optima(optima: Optima) -> str:
    """Format one section per combination of the other settings, followed by the methods."""
    sections = [f"{optima.key}: {format_count(sum(optimum.num_runs for optimum in optima.responses), 'run')}"]
    for optimum in optima.responses:
        rows = [(f"  {label}", text) for label, text in _describe_optimum(optimum, optima.equivalence_margin)]
        sections.append(
            "\n".join(filter(None, [formatting.escape_control_characters(optimum.label), align_columns(rows)]))
        )
    if optima.size_scaling:
        sections.append(align_columns(_describe_transfer(optima.size_scaling, optima.equivalence_margin)))
    return "\n\n".join(filter(None, [*sections, "\n".join(_describe_fit_methods(optima))]))


def format_optimum(optimum: Optimum) -> str:
    """Format the location of an optimum, such as `0.0039, 95% CI [0.0033, 0.0047]`."""
    fit = optimum.fit
    if fit is None:
        return "none: every value has diverged runs"
    if fit.minimum:
        return f"{optimum.round_value(fit.minimum.optimum)}, 95% CI {_format_range(optimum, fit.interval)}"
    (low, high), tested = fit.interval, optimum.tested
    best = f"{fit.best} is the best tested value"
    if low is None and high is None:
        return f"inconclusive from {tested[0]} to {tested[-1]}; {best}"
    if low is not None and high is not None:
        return f"between {low} and {high}; {best}" if optimum.seed_variance else f"unknown; {best}"
    edge, side = (tested[0], f"below {high}") if low is None else (tested[-1], f"above {low}")
    return (
        f"{side}: the loss is still decreasing at {edge}"
        if fit.best == edge
        else f"{side}, perhaps beyond {edge}; {best}"
    )


def tabulate_optima(optima: Optima) -> Table:
    """Build a table with one row per combination of the other settings."""
    header = ["settings", "runs", f"best tested {optima.key}", "optimum", "95% CI low", "95% CI high", "method"]
    rows, notes = (
        list[list[Cell]](),
        [*_describe_fit_methods(optima), "An empty CI limit is unknown or beyond the tested values."],
    )
    for optimum in optima.responses:
        fit, seed_variance = optimum.fit, optimum.seed_variance
        minimum = fit.minimum if fit else None
        interval = fit.interval if fit and seed_variance else (None, None)
        values = [fit.best if fit else None, minimum.optimum if minimum else None, *interval]
        numbers = [
            Number(value, "g" if value is None else f".{max(0, optimum.count_decimals(value))}f") for value in values
        ]
        method = "cubic fit" if minimum else "bracket" if fit and seed_variance else ""
        variance = [
            Number(seed_variance.sd if seed_variance else None, ".4f"),
            Number(seed_variance.df if seed_variance else None),
        ]
        rows.append([optimum.label, Number(optimum.num_runs, "d"), *numbers, method, *variance])
        notes += [f"{optimum.label} {label}: {text}".strip() for label, text in _describe_unfitted_values(optimum)]
    if optima.size_scaling:
        notes += [
            f"{label}: {text}" for label, text in _describe_transfer(optima.size_scaling, optima.equivalence_margin)
        ]
    return Table([*header, "seed sd", "df"], rows, notes)


def _describe_fit_methods(optima: Optima) -> list[str]:
    """Name the methods behind the intervals, and their assumptions."""
    minima = [optimum.fit.minimum for optimum in optima.responses if optimum.fit and optimum.seed_variance]
    sentences = []
    if any(minima):
        sentences.append(
            "Optima are minima of a weighted cubic fit. Their CIs invert a t-test of its slope, assuming normal losses "
            f"and a lack of fit with an sd of {LACK_OF_FIT:.0%} of the loss above the minimum."
        )
    if not all(minima):
        sentences.append(
            "Without a fit, the 95% CI brackets all values that are not significantly worse than the best, assuming "
            "normal losses and a single minimum."
        )
    if optima.size_scaling:
        sentences.append(f"The exponent assumes that ln(optimum) follows a line in ln(size) with sd {POWER_LAW_SD:g}.")
    return sentences


def _describe_optimum(optimum: Optimum, equivalence_margin: float) -> list[tuple[str, str]]:
    rows = [("optimum", format_optimum(optimum))]
    if optimum.fit and (minimum := optimum.fit.minimum):
        rows.append(
            ("plateau", f"{_format_range(optimum, minimum.plateau)}: within {equivalence_margin:g} of the minimum loss")
        )
        if (misfit := minimum.curve.misfit or 0.0) > 1.05:
            rows.append(("lack of fit", f"residuals are {misfit:.1f} standard errors, which widens the CI"))
    rows += [("seed sd", _format_variance(optimum.seed_variance)), *_describe_unfitted_values(optimum)]
    command = suggest_next_sweep(optimum)
    return [*rows, ("next", command)] if command else rows


def _describe_unfitted_values(optimum: Optimum) -> list[tuple[str, str]]:
    """Describe the values left out of the fit: values that diverged, and values such as 0 that have no logarithm."""
    rows = []
    for value, losses in optimum.losses.items():
        if diverged := sum(not math.isfinite(loss) for loss in losses.values()):
            rows.append(("diverged", f"{diverged} of {format_count(len(losses), 'run')} at {value:g}"))
        elif optimum.fit and value in optimum.off_axis:
            best, contrast = optimum.fit.best, optimum.off_axis[value]
            delta = fmean(losses.values()) - fmean(optimum.losses[best].values())
            text = f"Δ loss {contrast.difference.mean if contrast else delta:+.4f} vs. {best:g}"
            text += f", 95% CI {format_interval(contrast.interval)} ({format_test(contrast)})" if contrast else ""
            rows.append((f"at {value:g}", text))
    return rows


def _describe_transfer(transfer: Transfer, equivalence_margin: float) -> list[tuple[str, str]]:
    """Describe how the optimum scales with model size, and the loss increase from reusing the smallest model's optimum.

    `transfer.cost` is that increase for the largest model, and `transfer.most` is its upper confidence bound.
    """
    small, large = formatting.format_compact(transfer.sizes[0]), formatting.format_compact(transfer.sizes[-1])
    low, high = transfer.interval
    caveat = "; a line through two points" if len(transfer.sizes) == 2 else ""
    result = (
        "the optimum transfers"
        if transfer.max_loss_increase < equivalence_margin
        else f"cannot rule out a loss increase above {equivalence_margin:g}"
    )
    delta = f"Δ loss {transfer.loss_increase:.4f}, at most {transfer.max_loss_increase:.4f}"
    return [
        ("size scaling", f"optimum ~ parameters^{transfer.slope:.2f}, 95% CI [{low:.2f}, {high:.2f}]{caveat}"),
        ("transfer", f"using the {small} optimum at {large}: {delta}; {result}"),
    ]


def _format_variance(seed_variance: SeedVariance | None) -> str:
    if seed_variance is None:
        return "unknown at this model size, so there is no CI; add seeds or pass --noise"
    return (
        f"{seed_variance.sd:.4f} ({'given' if math.isinf(seed_variance.residual_df) else f'df = {seed_variance.df:g}'})"
    )


def _format_range(optimum: Optimum, bounds: Bounds) -> str:
    low, high = bounds
    first = f"below {optimum.tested[0]}" if low is None else optimum.round_value(low)
    return f"[{first}, {f'above {optimum.tested[-1]}' if high is None else optimum.round_value(high)}]"


def optima_to_json(optima: Optima) -> dict[str, Any]:
    """Convert to JSON values. The top-level `seed_variance` is the estimate with the most degrees of freedom."""
    seed_variances = [optimum.seed_variance for optimum in optima.responses if optimum.seed_variance]
    return {
        "over": optima.key,
        "tie": optima.equivalence_margin,
        "noise": _variance_to_json(max(seed_variances, key=lambda seed_variance: seed_variance.df, default=None)),
        "responses": [_optimum_to_json(optimum) for optimum in optima.responses],
        "over_sizes": to_json(optima.size_scaling),
        "methods": " ".join(_describe_fit_methods(optima)),
        "warnings": list(optima.warnings),
    }


def _optimum_to_json(optimum: Optimum) -> dict[str, Any]:
    """Convert one optimum to JSON values.

    Keys with terse names: `others` labels the fixed settings, `walls` lists the values that diverged, and `beyond` and
    `between` are the suggested values outside and inside the tested range.
    """
    fit = optimum.fit
    losses = {
        str(value): [x if math.isfinite(x) else None for x in runs.values()] for value, runs in optimum.losses.items()
    }
    fields: dict[str, Any] = {
        "others": optimum.label,
        "losses": losses,
        "noise": _variance_to_json(optimum.seed_variance),
    }
    if fit is None:
        return fields | {"best": None}
    minimum = fit.minimum
    return fields | {
        "best": fit.best,
        "interval": optimum.seed_variance and fit.interval,
        "optimum": minimum and minimum.optimum,
        "plateau": minimum and minimum.plateau,
        "misfit": minimum and minimum.curve.misfit,
        "walls": {str(value): {"diverged": count, "runs": runs} for value, (count, runs) in fit.diverged.items()},
        "beyond": optimum.values_outside,
        "between": optimum.values_between,
        "at_zero": _difference_to_json(optimum.off_axis.get(0)),
        "off_axis": {str(value): _difference_to_json(difference) for value, difference in optimum.off_axis.items()},
        "next": suggest_next_sweep(optimum) or None,
    }


def _variance_to_json(seed_variance: SeedVariance | None) -> dict[str, Any] | None:
    return (
        None if seed_variance is None else nonfinite_to_none({"spread": seed_variance.sd, "freedom": seed_variance.df})
    )


def _difference_to_json(contrast: Contrast | None) -> dict[str, Any] | None:
    return None if contrast is None else {"difference": contrast.difference.mean, "interval": contrast.interval}
