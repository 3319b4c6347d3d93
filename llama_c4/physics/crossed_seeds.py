"""Which luck makes the noise of a final loss: that of the initial weights, or that of the data order?

llama-c4 train -m sweep=demo_seeds
python -m llama_c4.physics.crossed_seeds outputs/demo_seeds
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np

from llama_c4.config.errors import ConfigError, UserError
from llama_c4.results.final_losses import recipes_of
from llama_c4.results.run_summary import DATA_SEED, SEED, RunSummary, scan
from llama_c4.stats.variance_components import shares

NAMES = ("initial weights", "data order", "their combination")


def table_of(runs: list[RunSummary]) -> tuple[list[int], list[int], np.ndarray]:
    """Seeds of the weights, of the data order, and the final loss of each pair.

    Raises:
        ConfigError: A pair has no finite final loss, or the runs are of several recipes.
    """
    if len(found := recipes_of(runs)) != 1:
        raise ConfigError(f"{len(found)} recipes; name a folder whose runs differ in {SEED} and {DATA_SEED} alone")
    losses = {(run.settings[SEED], run.settings.get(DATA_SEED)): run.final_loss for run in runs if not run.is_diverged}
    weights = sorted({run.settings[SEED] for run in runs})
    orders = sorted({run.settings[DATA_SEED] for run in runs if run.settings.get(DATA_SEED) is not None})
    if missing := [(w, d) for w in weights for d in orders if losses.get((w, d)) is None]:
        listed = ", ".join(f"{SEED}={w} {DATA_SEED}={d}" for w, d in missing[:3])
        raise ConfigError(f"{len(missing)} pairs have no final loss, such as {listed}; run them")
    if min(len(weights), len(orders)) < 2:
        raise ConfigError(f"{len(weights)} seeds of weights, {len(orders)} of data; two of each are needed at least")
    return weights, orders, np.array([[losses[w, d] for d in orders] for w in weights], dtype=float)


def main() -> None:
    """Print the losses and the shares as tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", type=Path, help="folder of run folders")
    args = parser.parse_args()
    try:
        weights, orders, losses = table_of(scan(args.runs))
    except UserError as error:
        parser.error(str(error))
    print(f"| weights ↓ data → | {' | '.join(map(str, orders))} |\n|{' --- |' * (len(orders) + 1)}")
    for seed, row in zip(weights, losses, strict=True):
        print(f"| {seed} | {' | '.join(f'{loss:.4f}' for loss in row)} |")
    print(f"\nmean {losses.mean():.4f}, standard deviation of a run {losses.std(ddof=1):.4f} nats per target\n")
    print("| luck of | alone, nats | share of the variance | 95% |\n| --- | --- | --- | --- |")
    for name, share in zip(NAMES, shares(losses), strict=True):
        low, high = share.interval
        print(f"| {name} | {share.deviation:.4f} | {share.part:.0%} | {low:.0%} to {high:.0%} |")


if __name__ == "__main__":
    main()
