"""Show recorded scaling predictions and their scores on study cards and in reports."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from llama_c4.config.formatting import escape_markdown
from llama_c4.storage.metrics.formatting import format_compact
from llama_c4.studies.report.markup import EMPTY_MARKUP, Markup, element, join_markup
from llama_c4.studies.report.plotting.palette import get_line_style
from llama_c4.studies.report.plotting.spec import LAYOUTS, Layout
from llama_c4.studies.report.run_details import render_legend_key
from llama_c4.studies.results.run_summary import RunSummary
from llama_c4.studies.scaling.observations import observe
from llama_c4.studies.scaling.output import CAVEAT, describe_record, describe_score, describe_target
from llama_c4.studies.scaling.prediction import Score
from llama_c4.studies.scaling.records import ScoredRecord, locate_records, read_records
from llama_c4.studies.stats.scaling import Z_95, extrapolate_size
from llama_c4.studies.study import Study

TITLE = "Predictions"
CAPTION = (
    "Lines and bands: the predicted loss and its prediction interval. Open markers: the losses that the prediction "
    "was made from. Filled markers: observed losses. × at the top: diverged."
)


def score_records(folder: Path, runs: Sequence[RunSummary]) -> list[ScoredRecord]:
    """Score the predictions recorded in a folder against its runs."""
    return (
        read_records(folder, observe(Study.from_runs(runs)))
        if folder.is_dir() and locate_records(folder).is_dir()
        else []
    )


def format_predictions(records: Sequence[ScoredRecord]) -> list[str]:
    """Format all predictions, including misses, as Markdown paragraphs; none if there is no record."""
    parts = []
    for record in records:
        items = [f"* {escape_markdown(_describe(score))}" for score in record.scores]
        parts += [escape_markdown(describe_record(record)), "\n".join(items)]
    return [f"## {TITLE}", *parts, CAVEAT] if records else []


def render_predictions(records: Sequence[ScoredRecord]) -> Markup:
    """Render all predictions, including misses, and their figure as a section of a report."""
    if not records:
        return EMPTY_MARKUP
    lists = [
        join_markup(
            element("p", describe_record(record)),
            element("ul", [element("li", _describe(score)) for score in record.scores]),
        )
        for record in records
    ]
    figure = _render_figure([score for record in records for score in record.scores if score.prediction.interval])
    return join_markup(element("h2", TITLE), lists, element("p.muted", CAVEAT), figure)


def _describe(score: Score) -> str:
    lines = ". ".join(f"{name.capitalize()}: {text}" for name, text in describe_score(score))
    return f"{describe_target(score.prediction)}. {lines}."


def _render_figure(scores: Sequence[Score]) -> Markup:
    if not scores:
        return EMPTY_MARKUP
    charts = [element(f"div.{layout.name}", _draw_chart(scores, layout)) for layout in LAYOUTS]
    legend = [
        element("li", render_legend_key(index), element("span", describe_target(score.prediction)))
        for index, score in enumerate(scores)
    ]
    parts = element("h3", "Loss by model size"), charts, element("ul.legend", legend), element("figcaption", CAPTION)
    return element("div.plots", element("figure", *parts))


def _draw_chart(scores: Sequence[Score], layout: Layout) -> Markup:
    from llama_c4.studies.report.plotting.render import render_custom_svg  # imports matplotlib, which takes a second

    tooltips = {f"point-{index}": _describe(score) for index, score in enumerate(scores)}

    def draw(axes: Any, colours: Mapping[str, str]) -> None:
        axes.set_xscale("log")
        ticks = set()
        for index, score in enumerate(scores):
            prediction, style = score.prediction, get_line_style(index)
            colour, size = colours[style.colour], prediction.parameters
            ticks |= {size, *(anchor for anchor, _ in prediction.anchors)}
            if prediction.anchors and prediction.sd:
                small, large = prediction.anchors
                sizes = np.geomspace(large[0], size, 20)
                curve = [extrapolate_size(small, large, n, prediction.seed_sd) for n in sizes]
                means, sds = np.array([(point.mean, point.sd) for point in curve]).T
                half_widths = Z_95 * (sds + prediction.sd - sds[-1])  # includes the error of a longer budget
                axes.fill_between(sizes, means - half_widths, means + half_widths, color=colour, alpha=0.15, lw=0)
                dashes = (0, style.dashes) if style.dashes else "-"
                axes.plot([small[0], *sizes], [small[1], *means], color=colour, linestyle=dashes)
                axes.plot(*zip(small, large, strict=True), style.marker, color=colour, fillstyle="none", markersize=7)
            axes.plot([size, size], prediction.interval, color=colour, gid=f"point-{index}")
            if score.observed == math.inf:
                axes.plot(size, 0.97, "x", color=colour, transform=axes.get_xaxis_transform(), markersize=8)
            elif score.observed is not None:
                axes.plot(size, score.observed, style.marker, color=colour, markersize=7, gid=f"observed-{index}")
        axes.set_xticks(sorted(ticks), [format_compact(tick) for tick in sorted(ticks)])
        axes.set_xticks([], minor=True)
        axes.set(xlabel="parameters", ylabel="nats per token")

    return render_custom_svg("predictions", draw, layout, titles=tooltips)
