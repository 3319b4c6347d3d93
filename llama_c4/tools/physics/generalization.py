"""Plot validation loss against the loss on a fixed sample of the training set, for runs that measured both.

    python -m llama_c4.tools.physics.generalization outputs/full_batch --out docs/images/full_batch.png

At equal training loss, a lower curve means better generalization and less memorization.
"""

import argparse
from collections.abc import Callable, Sequence
from functools import partial
from statistics import fmean, stdev

from llama_c4.config import formatting
from llama_c4.config.errors import UserError
from llama_c4.config.formatting import parse_path
from llama_c4.results.report.plotting.palette import LIGHT_COLORS, MARKERS
from llama_c4.results.report.plotting.render import Axes, render_custom_png
from llama_c4.results.runs.final_losses import Recipe, group_by_recipe
from llama_c4.results.runs.run_summary import RunSummary, scan

HEADINGS = (
    "training",
    "tokens per update",
    "updates",
    "tokens",
    "seeds",
    "training sample",
    "validation",
    "best validation",
)


def describe_data(recipe: Recipe) -> str:
    """Describe the training data of a recipe."""
    settings = recipe.runs[0].settings
    fixed_tokens = settings.get("data.fixed_tokens")
    if fixed_tokens is None:
        return "fresh data"
    is_full_batch = fixed_tokens == settings.get("training.batch_tokens")
    batching = "full batch" if is_full_batch else "small batches"
    return f"{batching} on {fixed_tokens:,} fixed tokens"


def format_row(recipe: Recipe) -> tuple[str, ...]:
    """Format one table row for `HEADINGS`. Losses are in nats per token, as mean ± standard deviation over seeds."""
    run = recipe.runs[0]
    return (
        describe_data(recipe),
        formatting.format_integer(run.settings.get("training.batch_tokens")),
        formatting.format_integer(run.update),
        formatting.format_compact(run.targets),
        formatting.format_integer(len(recipe.runs)),
        _format_seed_mean(recipe, lambda run: run.training_sample_loss),
        _format_seed_mean(recipe, lambda run: run.subset_loss),  # latest loss on the validation subset
        _format_seed_mean(recipe, lambda run: run.best_subset_loss),
    )


def _format_seed_mean(recipe: Recipe, get_loss: Callable[[RunSummary], float | None]) -> str:
    losses = []
    for run in recipe.runs:
        loss = get_loss(run)
        if loss is None:
            return formatting.MISSING_VALUE_TEXT
        losses.append(loss)

    text = formatting.format_loss(fmean(losses))
    if len(losses) > 1:
        text += f" ± {stdev(losses):.4f}"
    return text


def read_loss_pairs(run: RunSummary) -> list[tuple[float, float]]:
    """Return (training sample loss, validation loss) for each epoch that has both."""
    validation = {record["update"]: record["loss"] for record in run.get_records("validation")}
    pairs = []
    for record in run.get_records("training_sample"):
        update = record["update"]
        if update in validation:
            pairs.append((record["loss"], validation[update]))
    return pairs


def draw(axes: Axes, recipes: Sequence[Recipe]) -> None:
    """Draw one line per seed, colored by recipe, with a marker at its end. Training progresses to the right."""
    for index, recipe in enumerate(recipes):
        for seed, run in enumerate(recipe.runs):
            x, y = zip(*read_loss_pairs(run), strict=True)
            label = f"{describe_data(recipe)}, {run.update} updates" if seed == 0 else None
            (line,) = axes.plot(x, y, color=LIGHT_COLORS[f"s{index}"], linewidth=1.4, label=label)
            axes.plot(x[-1:], y[-1:], MARKERS[index], color=line.get_color())
    axes.invert_xaxis()
    axes.set(xlabel="loss on a fixed sample of the training set (nats per token)", ylabel="validation loss")


def main() -> None:
    """Print the table of runs and draw the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", type=parse_path, help="folder that contains the run folders")
    parser.add_argument("--out", type=parse_path, required=True, help="PNG file to write")
    args = parser.parse_args()
    try:
        all_recipes = group_by_recipe(scan(args.runs))
        recipes = [recipe for recipe in all_recipes if all(map(read_loss_pairs, recipe.runs))]
    except UserError as error:
        parser.error(str(error))

    separator = ("---",) * len(HEADINGS)
    rows = [format_row(recipe) for recipe in recipes]
    for row in (HEADINGS, separator, *rows):
        print(f"| {' | '.join(row)} |")
    image = render_custom_png("Full batch, small batches, fresh data", partial(draw, recipes=recipes))
    args.out.write_bytes(image)


if __name__ == "__main__":
    main()
