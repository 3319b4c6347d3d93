"""Predict how many full-batch updates reach a target loss, from runs with smaller batches that never repeat data.

    llama-c4 train -m sweep=full_batch_budget
    python -m llama_c4.tools.physics.full_batch_budget outputs/full_batch_budget --loss 5.6 --fixed-tokens 65536

Let B be the tokens per update, and S(B) the updates needed to reach the loss with the best learning rate and run
length tried. We fit S(B) = S_min (1 + B_noise / B) (McCandlish et al. 2018, arXiv 1812.06162).
"""

import argparse
import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from llama_c4.config.errors import ConfigError, UserError
from llama_c4.config.formatting import parse_path
from llama_c4.results.runs.final_losses import Recipe, group_by_recipe
from llama_c4.results.runs.run_summary import scan

MIN_BATCH_SIZES = 3
"""The curve has two parameters, so any two batch sizes fit it exactly and cannot test it."""


@dataclass(frozen=True)
class UpdatesLaw:
    """Fitted curve S(B) = S_min (1 + B_noise / B).

    Attributes:
        s_min: Number of updates in the limit of infinite batch size.
        b_noise: Batch size, in tokens, that needs 2 · S_min updates.
        residual: RMS relative error at the measured batch sizes.
    """

    s_min: float
    b_noise: float
    residual: float

    def updates(self, batch_tokens: int) -> float:
        return self.s_min * (1 + self.b_noise / batch_tokens)


def count_updates_to_loss(recipe: Recipe, loss: float) -> float:
    """Count the updates until a recipe's validation loss, averaged over its seeds, reaches `loss`.

    The count is interpolated between evaluations. It is infinite if the loss is never reached or a seed diverged,
    and NaN if the loss was reached at an unknown update before the first evaluation.
    """
    if any(run.is_diverged for run in recipe.runs):
        return math.inf
    curves = []
    for run in recipe.runs:
        curves.append({record["update"]: record["loss"] for record in run.get_records("validation")})
    updates = sorted(set(curves[0]).intersection(*curves))  # at which every seed was evaluated
    if not updates:
        return math.inf

    mean_losses = []
    for update in updates:
        mean_losses.append(fmean(curve[update] for curve in curves))
    best_so_far = np.minimum.accumulate(mean_losses)
    if best_so_far[0] < loss and updates[0] > 1:
        return math.nan
    # Reversed, because `interp` needs ascending losses.
    return float(np.interp(loss, best_so_far[::-1], updates[::-1], left=math.inf))


def find_fastest_recipes(recipes: Sequence[Recipe], loss: float) -> dict[int, tuple[float, Recipe]]:
    """Map each batch size B that reached the loss without repeating data to S(B) and its fastest recipe.

    A batch size whose S(B) is unknown is omitted with a warning.

    Raises:
        ConfigError: A recipe's updates were smaller than B.
    """
    best: dict[int, tuple[float, Recipe]] = {}
    unknown: set[int] = set()
    for recipe in recipes:
        run = recipe.runs[0]
        if run.settings.get("data.fixed_tokens") is not None:
            continue
        batch_tokens = run.settings["training.batch_tokens"]
        evaluations = run.get_records("validation")
        first = evaluations[0] if evaluations else {}
        if first.get("update") == 1 and first.get("targets", batch_tokens) < batch_tokens:
            raise ConfigError(
                f"{run.name}: the evaluation interval limited training.batch_tokens={batch_tokens} to "
                f"{first['targets']}. Move the run away, and train with a larger training.epoch_tokens."
            )

        updates = count_updates_to_loss(recipe, loss)
        fewest_updates = best[batch_tokens][0] if batch_tokens in best else math.inf
        if math.isnan(updates):
            unknown.add(batch_tokens)
        elif updates < fewest_updates:
            best[batch_tokens] = updates, recipe

    for size in sorted(unknown):
        print(
            f"warning: omitting the batch size {size:,}, which is below --loss {loss:g} at its first evaluation. "
            "Choose a lower --loss, or train with a smaller training.epoch_tokens.",
            file=sys.stderr,
        )
    return {size: best[size] for size in sorted(best.keys() - unknown)}


def fit(updates: Mapping[int, float]) -> UpdatesLaw:
    """Fit the curve by least squares on relative errors, because S(B) spans orders of magnitude.

    Args:
        updates: S(B) for each batch size B.

    Raises:
        ConfigError: There are too few batch sizes, or S(B) does not decrease toward a positive limit.
    """
    summary = ", ".join(f"{count:.1f} with {size:,} tokens" for size, count in updates.items()) or "none"
    if len(updates) < MIN_BATCH_SIZES:
        raise ConfigError(
            f"{len(updates)} batch sizes reached the loss on fresh data, but the fit needs {MIN_BATCH_SIZES} (updates: "
            f"{summary}). Choose another --loss, train longer or add batch sizes."
        )

    sizes = np.array(list(updates), dtype=float)
    measured = np.array(list(updates.values()))
    # With slope = S_min · B_noise, dividing the curve by S(B) gives S_min / S + slope / (B · S) = 1.
    terms = np.stack([1 / measured, 1 / (sizes * measured)], axis=1)
    s_min, slope = np.linalg.lstsq(terms, np.ones(len(sizes)), rcond=None)[0]
    if s_min <= 0 or slope < 0:
        raise ConfigError(
            f"the update counts do not follow S_min (1 + B_noise / B): {summary}. Add larger batches if the counts "
            "still fall as 1 / B, or smaller batches if they do not fall, and try more learning rates."
        )
    relative_errors = terms @ [s_min, slope] - 1
    residual = np.sqrt(np.mean(relative_errors**2))
    return UpdatesLaw(float(s_min), float(slope / s_min), float(residual))


def main() -> None:
    """Print the updates for each batch size, the fitted curve and the full-batch prediction."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", type=parse_path, help="folder that contains the run folders")
    parser.add_argument("--loss", type=float, required=True, help="target validation loss, in nats per token")
    parser.add_argument("--fixed-tokens", type=int, help="predict the updates for a full batch of this many tokens")
    args = parser.parse_args()
    try:
        recipes = group_by_recipe(scan(args.runs))
        best = find_fastest_recipes(recipes, args.loss)
        law = fit({size: updates for size, (updates, _) in best.items()})
    except UserError as error:
        parser.error(str(error))

    print("| tokens per update | updates | fit | learning rate |\n| --- | --- | --- | --- |")
    for size, (updates, recipe) in best.items():
        print(f"| {size:,} | {updates:.1f} | {law.updates(size):.1f} | {recipe.runs[0].lr} |")
    print(f"S(B) = {law.s_min:.1f} (1 + {law.b_noise:,.0f} / B), RMS relative error {law.residual:.1%}")
    print(f"critical batch size: {law.b_noise:,.0f} tokens")
    if args.fixed_tokens is not None:
        print(f"full batch of {args.fixed_tokens:,} tokens: {law.updates(args.fixed_tokens):.1f} updates")


if __name__ == "__main__":
    main()
