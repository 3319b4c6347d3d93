"""Decompose the seed variance of the final loss into weight initialization, data order and their interaction.

llama-c4 train -m sweep=demo_seeds
python -m llama_c4.tools.physics.crossed_seeds outputs/demo_seeds
"""

import argparse
from itertools import product

import numpy as np

from llama_c4.config.errors import ConfigError, UserError
from llama_c4.config.formatting import parse_path
from llama_c4.results.runs.final_losses import group_by_recipe
from llama_c4.results.runs.run_summary import DATA_SEED, SEED_KEY, RunSummary, scan
from llama_c4.results.stats.seed_variance import estimate_variance_components

COMPONENT_NAMES = ("initial weights", "data order", "interaction")


def build_loss_table(runs: list[RunSummary]) -> tuple[list[int], list[int], np.ndarray]:
    """Return the initialization seeds, the data seeds and the final loss of each seed pair.

    Raises:
        ConfigError: A pair has no finite final loss, or the runs differ in more than their seeds.
    """
    recipes = group_by_recipe(runs)
    if len(recipes) != 1:
        raise ConfigError(
            f"found {len(recipes)} recipes, expected one. Pass a folder whose runs differ only in {SEED_KEY} and "
            f"{DATA_SEED}."
        )

    losses = {}
    for run in runs:
        if not run.is_diverged:
            seed_pair = (run.settings[SEED_KEY], run.settings.get(DATA_SEED))
            losses[seed_pair] = run.final_loss
    init_seeds = sorted({run.settings[SEED_KEY] for run in runs})
    data_seeds = sorted({run.settings[DATA_SEED] for run in runs if run.settings.get(DATA_SEED) is not None})

    if missing := [pair for pair in product(init_seeds, data_seeds) if losses.get(pair) is None]:
        listed = ", ".join(f"{SEED_KEY}={init_seed} {DATA_SEED}={data_seed}" for init_seed, data_seed in missing[:3])
        raise ConfigError(f"{len(missing)} seed pairs have no final loss, such as {listed}. Run them first.")
    if min(len(init_seeds), len(data_seeds)) < 2:
        raise ConfigError(
            f"found {len(init_seeds)} initialization seeds and {len(data_seeds)} data seeds; "
            "expected at least two of each."
        )

    table = [[losses[init_seed, data_seed] for data_seed in data_seeds] for init_seed in init_seeds]
    return init_seeds, data_seeds, np.array(table, dtype=float)


def main() -> None:
    """Print the losses and the variance components as Markdown tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", type=parse_path, help="folder that contains the run folders")
    args = parser.parse_args()
    try:
        init_seeds, data_seeds, losses = build_loss_table(scan(args.runs))
    except UserError as error:
        parser.error(str(error))

    headings = " | ".join(map(str, data_seeds))
    print(f"| init seed ↓ data seed → | {headings} |")
    print("|" + " --- |" * (len(data_seeds) + 1))
    for seed, row in zip(init_seeds, losses, strict=True):
        cells = " | ".join(f"{loss:.4f}" for loss in row)
        print(f"| {seed} | {cells} |")
    print(f"\nmean {losses.mean():.4f}, standard deviation across runs {losses.std(ddof=1):.4f} nats per token\n")

    print("| source | standard deviation (nats) | fraction of variance | 95% CI |\n| --- | --- | --- | --- |")
    for name, component in zip(COMPONENT_NAMES, estimate_variance_components(losses), strict=True):
        low, high = component.interval
        print(f"| {name} | {component.sd:.4f} | {component.fraction:.0%} | {low:.0%} to {high:.0%} |")


if __name__ == "__main__":
    main()
