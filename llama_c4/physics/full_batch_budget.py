"""How many updates the full batch will need for a loss, from runs with smaller batches of fresh data.

    llama-c4 train -m sweep=full_batch_budget
    python -m llama_c4.physics.full_batch_budget outputs/full_batch_budget --loss 6 --fixed-tokens 65536

Letters: B targets of an update, S(B) updates to the loss at the best learning rate and length that were tried. They
follow S(B) = S_min (1 + B_noise / B) (McCandlish et al. 2018, arXiv 1812.06162).
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

import numpy as np

from llama_c4.config.errors import ConfigError, UserError
from llama_c4.results.final_losses import RecipeRuns, recipes_of
from llama_c4.results.run_summary import scan

LEAST_SIZES = 3
"""Two batch sizes always lie on the curve, and so say nothing about it."""


@dataclass(frozen=True)
class UpdatesLaw:
    """S(B) = S_min (1 + B_noise / B).

    Attributes:
        s_min: Updates that no batch gets below.
        b_noise: Targets of the batch that needs twice as many.
        residual: Root mean square of the relative errors at the measured sizes.
    """

    s_min: float
    b_noise: float
    residual: float

    def updates(self, batch_tokens: int) -> float:
        return self.s_min * (1 + self.b_noise / batch_tokens)


def updates_to(recipe: RecipeRuns, loss: float) -> float:
    """Updates until the mean validation loss of the seeds is at a loss; infinite where it never is, or a seed diverged.

    Between two evaluations it is interpolated; a loss that the first one is below already counts from there.
    """
    if any(run.is_diverged for run in recipe.runs):
        return math.inf
    curves = [{r["update"]: r["loss"] for r in run.of_kind("validation")} for run in recipe.runs]
    updates = sorted(set(curves[0]).intersection(*curves))
    if not updates:
        return math.inf
    least = np.minimum.accumulate([fmean(curve[update] for curve in curves) for update in updates])
    return float(np.interp(loss, least[::-1], updates[::-1], left=math.inf))


def fastest(found: Sequence[RecipeRuns], loss: float) -> dict[int, tuple[float, RecipeRuns]]:
    """B → S(B) and the recipe that took it, for the sizes that reached the loss on fresh data."""
    best: dict[int, tuple[float, RecipeRuns]] = {}
    for recipe in found:
        settings, updates = recipe.runs[0].settings, updates_to(recipe, loss)
        size = settings["training.batch_tokens"]
        if settings.get("data.fixed_tokens") is None and updates < best.get(size, (math.inf,))[0]:
            best[size] = updates, recipe
    return dict(sorted(best.items()))


def fit(updates: Mapping[int, float]) -> UpdatesLaw:
    """Least squares of the relative errors, for S(B) spans orders of magnitude.

    Args:
        updates: B → S(B).
    Raises:
        ConfigError: Too few sizes, or updates that do not fall with the batch towards a least number.
    """
    told = ", ".join(f"{count:.1f} with {size:,} targets" for size, count in updates.items()) or "none"
    if len(updates) < LEAST_SIZES:
        raise ConfigError(
            f"{len(updates)} batch sizes reached the loss on fresh data, and the fit needs {LEAST_SIZES} (updates: "
            f"{told}); choose a higher --loss, or train longer or with more sizes"
        )
    sizes, measured = np.array(list(updates), dtype=float), np.array(list(updates.values()))
    terms = np.stack([1 / measured, 1 / (sizes * measured)], axis=1)
    s_min, slope = np.linalg.lstsq(terms, np.ones(len(sizes)), rcond=None)[0]
    if s_min <= 0 or slope < 0:
        raise ConfigError(
            f"the updates to the loss do not follow S_min (1 + B_noise / B): {told}; add larger batches where they "
            "still fall as 1 / B, smaller ones where they do not fall, and more learning rates"
        )
    residual = np.sqrt(np.mean((terms @ [s_min, slope] - 1) ** 2))
    return UpdatesLaw(float(s_min), float(slope / s_min), float(residual))


def main() -> None:
    """Print the updates of each batch size, the fit, and what it says of the full batch."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", type=Path, help="folder of run folders")
    parser.add_argument("--loss", type=float, required=True, help="validation loss to reach, nats per target")
    parser.add_argument("--fixed-tokens", type=int, required=True, help="targets of the full batch")
    args = parser.parse_args()
    try:
        best = fastest(recipes_of(scan(args.runs)), args.loss)
        law = fit({size: updates for size, (updates, _) in best.items()})
    except UserError as error:
        parser.error(str(error))
    print("| targets an update | updates | fit | learning rate |\n| --- | --- | --- | --- |")
    for size, (updates, recipe) in best.items():
        print(f"| {size:,} | {updates:.1f} | {law.updates(size):.1f} | {recipe.runs[0].lr} |")
    print(f"S(B) = {law.s_min:.1f} (1 + {law.b_noise:,.0f} / B), within {law.residual:.1%} (root mean square)")
    print(f"full batch of {args.fixed_tokens:,} targets: {law.updates(args.fixed_tokens):.1f} updates")


if __name__ == "__main__":
    main()
