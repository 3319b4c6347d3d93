"""Plot a whole campaign in one figure: final loss over model size, with the promotions and the recorded predictions."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from llama_c4.launch.campaign.results import StageResult
from llama_c4.launch.campaign.tables import is_promoted
from llama_c4.storage.metrics.formatting import format_compact
from llama_c4.studies.report.plotting.palette import LIGHT_COLORS
from llama_c4.studies.scaling.observations import observe
from llama_c4.studies.scaling.prediction import Prediction
from llama_c4.studies.study import Study

FILE_NAME = "campaign.png"
_PREDICTION_OFFSET = 1.05
"""Predictions are drawn this factor to the right of their size, so that they do not hide the observed losses."""


def list_final_losses(stages: Sequence[StageResult]) -> list[tuple[int, float, bool]]:
    """List (parameters, mean final loss, is promoted) for each ranked recipe of each stage."""
    points = []
    for stage in stages:
        for ranked in stage.ranking:
            runs = [summary for run, summary in stage.runs if summary is not None and run.recipe == ranked.recipe]
            if ranked.rank is not None:
                points += [
                    (observed.parameters, observed.loss, is_promoted(ranked.recipe, stage))
                    for observed in observe(Study.from_runs(runs))
                    if math.isfinite(observed.loss)
                ]
    return points


def render_summary_figure(
    title: str, stages: Sequence[StageResult], predictions: Sequence[Prediction]
) -> dict[str, bytes]:
    """Render the figure as file name → PNG. The result is empty until a recipe has finished."""
    from llama_c4.studies.report.plotting.render import render_custom_png  # imports matplotlib, which takes a second

    if not (points := list_final_losses(stages)):
        return {}
    predicted = [(p.parameters, p.loss, p.interval) for p in predictions if p.loss is not None and p.interval]

    def draw(axes: Any) -> None:
        axes.set_xscale("log")
        for promoted, label, colour in ((False, "recipe", "muted"), (True, "promoted recipe", "s0")):
            if selected := [(size, loss) for size, loss, is_kept in points if is_kept == promoted]:
                style = {"color": LIGHT_COLORS[colour], "fillstyle": "full" if promoted else "none"}
                axes.plot(*zip(*selected, strict=True), "o", label=label, **style)
        for index, (size, loss, (low, high)) in enumerate(predicted):
            x = size * _PREDICTION_OFFSET ** (1 + index / len(predicted))
            label = "" if index else "recorded prediction and its interval"
            axes.errorbar(x, loss, [[loss - low], [high - loss]], fmt="_", color=LIGHT_COLORS["s1"], label=label)
        sizes = sorted({size for size, *_ in (*points, *predicted)})
        axes.set_xticks(sizes, [format_compact(size) for size in sizes])
        axes.set_xticks([], minor=True)
        axes.set(xlabel="parameters", ylabel="final validation loss (nats per token)")
        axes.legend(framealpha=1)  # without a frame, its markers look like data

    return {FILE_NAME: render_custom_png(title, draw)}
