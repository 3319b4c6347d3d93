"""Draw the README's figure from docs/headline/losses.csv, with the intervals of `llama-c4 compare --baseline adamw`."""

from pathlib import Path

from llama_c4.results.comparison import Comparison
from llama_c4.results.loss_table.options import TableOptions
from llama_c4.results.loss_table.reader import read_table
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.report.plotting.chart import Chart, Estimate
from llama_c4.results.report.plotting.palette import REFERENCE_DASHES, LineStyle, get_line_style
from llama_c4.results.report.plotting.render import render_figure_file
from llama_c4.results.report.plotting.spec import PAPER_LAYOUT, Plot

DOCS = Path(__file__).resolve().parents[1] / "docs"
RIVALS = {"muon": "Muon", "soap": "SOAP", "lion": "Lion"}


def build_chart() -> Chart:
    recipes, _, _ = read_table(DOCS / "headline/losses.csv", TableOptions())
    comparison = Comparison(RecipeSet(recipes), baseline="adamw")
    estimates = []
    for index, (recipe, label) in enumerate(RIVALS.items(), start=1):  # the colours of the study's figures
        contrast = comparison.contrasts[recipe]
        difference = contrast.difference.mean
        low, high = contrast.interval
        numbers = f"{difference:+.3f} [{low:+.3f}, {high:+.3f}]".replace("-", "−")
        estimates.append(Estimate(label, get_line_style(index), [numbers], difference, low, high))

    plot = Plot("difference", "Loss difference from AdamW", "loss difference (nats, 95% CI)", "", ())
    legend = [(LineStyle("muted", "", REFERENCE_DASHES), "AdamW")]
    return Chart(plot, [], legend, "", estimates=estimates, reference=0.0)


if __name__ == "__main__":
    image = render_figure_file(build_chart(), "png", PAPER_LAYOUT)
    (DOCS / "images/headline.png").write_bytes(image)
