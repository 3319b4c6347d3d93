"""A campaign's HTML report: cost, rankings, learning-rate plots, heat maps, presets, and loss over model size."""

from __future__ import annotations

import math
import os
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from llama_c4.config import formatting
from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import format_compact, format_count, format_duration, quote_path
from llama_c4.launch.campaign.candidates import format_recipe
from llama_c4.launch.campaign.driver import Campaign, open_campaign
from llama_c4.launch.campaign.promotion import RankedRecipe
from llama_c4.launch.campaign.race import format_risk
from llama_c4.launch.campaign.results import (
    StageResult,
    assess_results,
    build_presets,
    compute_cost,
    read_results,
    write_results,
)
from llama_c4.launch.campaign.significance import StageSignificance
from llama_c4.studies.descriptions import CAPTION
from llama_c4.studies.question import read_question
from llama_c4.studies.report.html import write_page
from llama_c4.studies.report.markup import EMPTY_MARKUP, Markup, element, escape_multiline, join_markup, render_table
from llama_c4.studies.report.plotting.palette import LIGHT_COLORS
from llama_c4.studies.report.run_details import render_metric_card
from llama_c4.studies.report.sections import RANKING_COLUMNS, format_ranking_cells, render_predictions, score_records
from llama_c4.studies.report.study_summary import build_studies, render_study_section
from llama_c4.studies.report.sweep_response import SweepPoint, render_heat_map, render_response_chart
from llama_c4.studies.run_table import sort_by_rank
from llama_c4.studies.scaling.observations import observe
from llama_c4.studies.scaling.prediction import Prediction
from llama_c4.studies.study import Study

LR = "optim.lr"
LOSS_EXPLANATION = (
    "Recipes are ranked by the loss on the full validation split after the last update. The min subset loss is the "
    "lowest end-of-epoch loss on a subset of that split. It does not affect any decision, and the two losses are never "
    "compared with each other."
)
_FIGURE_FILE = "campaign.png"
_PREDICTION_OFFSET = 1.05
"""Predictions are drawn this factor to the right of their size, so that they do not hide the observed losses."""


def write_campaign_report(folder: Path, out: Path, *, formats: Collection[str] = ()) -> None:
    """Write a campaign's report with its figures and, if the folder is writable, comparison.json and the presets.

    Args:
        out: The HTML file to write.
        formats: File formats, such as `pdf`, in which the figures are also saved separately.
    Raises:
        CheckpointError: The folder holds no campaign, or none of its runs has started.
        ConfigError: `out` is a folder.
        TrainingError: The files cannot be written.
    """
    campaign = open_campaign(folder)
    stages = read_results(campaign)
    runs = [summary for stage in stages for _, summary in stage.runs if summary is not None]
    if not runs:
        raise CheckpointError(
            f"{folder}: no run of the campaign has started. See `llama-c4 status {quote_path(folder)}`."
        )
    title = f"Campaign {campaign.definition.name}"
    study_summary = render_study_section(build_studies(runs, is_campaign=True), read_question(folder))
    records = score_records(folder, runs)
    overview = join_markup(study_summary, render_predictions(records), render_overview(campaign, stages))
    figures = _render_summary_figure(title, stages, [score.prediction for record in records for score in record.scores])
    write_page(sort_by_rank(runs), out, title=title, front=overview, is_ranked=True, formats=formats, figures=figures)
    if os.access(folder, os.W_OK):  # read access is enough for a report
        write_results(campaign, stages)


def render_overview(campaign: Campaign, stages: Sequence[StageResult]) -> Markup:
    """Render the sections that precede the table of runs."""
    significance_by_stage = assess_results(stages)
    cost = compute_cost(stages)
    num_finished = sum(len(entry.losses) for stage in stages for entry in stage.ranking)
    cards = [
        ("runs", f"{num_finished} of {cost.runs}", "started runs with a final loss"),
        ("targets", formatting.format_compact(cost.targets), "trained on, including failed runs"),
        ("training", format_duration(3600 * cost.training_hours), "summed over all runs"),
        ("time", format_duration(3600 * cost.elapsed_hours), "including startup, evaluation and checkpointing"),
    ]
    return join_markup(
        element("dl.cards", [render_metric_card(*fields) for fields in cards]),
        element("p.muted", LOSS_EXPLANATION),
        element("p.muted", CAPTION)
        if any(significance.study.seed_variance for significance in significance_by_stage.values())
        else EMPTY_MARKUP,
        [_render_stage(campaign, stage, significance_by_stage[stage.name]) for stage in stages if stage.runs],
        _render_presets(campaign, stages),
    )


def _render_stage(campaign: Campaign, stage: StageResult, significance: StageSignificance) -> Markup:
    next_stage = campaign.definition.next_stage(stage.name)
    promotion_note = f"; {len(stage.promoted)} recipes promoted to {next_stage}" if stage.selection else ""
    pending_note = "; not decided yet" if next_stage and stage.selection is None else ""
    cost = compute_cost([stage])
    training_time = format_duration(3600 * cost.training_hours)
    cost_text = (
        f"{format_count(cost.runs, 'run')}, {formatting.format_compact(cost.targets)} targets, "
        f"{training_time} of training"
    )
    points = [_build_sweep_point(entry, significance) for entry in stage.ranking]
    figures = [
        render_response_chart(points, LR, title=f"Response to the learning rate, stage {stage.name}"),
        render_heat_map(points, title=f"Losses of stage {stage.name}"),
    ]
    return join_markup(
        element("h2", f"Stage {stage.name}"),
        element("p.muted", f"{cost_text}{promotion_note}{pending_note}."),
        [element("p", sentence) for sentence in (*significance.remarks, *format_risk(stage.analyses))],
        [element("p", f"Warning: {warning}.") for warning in stage.warnings],
        _render_ranking(stage, significance),
        [
            element("p", f"Not considered, because it finished after the selection: {format_recipe(entry.recipe)}")
            for entry in stage.late_recipes
        ],
        element("div.plots", figures) if any(figures) else EMPTY_MARKUP,
    )


def _build_sweep_point(entry: RankedRecipe, significance: StageSignificance) -> SweepPoint:
    reason = "; ".join(f"{label}: {failure}" for label, failure in entry.reasons.items())
    estimate = significance.find_estimate(entry.recipe)
    half_width = estimate.half_width if estimate else None
    return SweepPoint(recipe=entry.recipe, loss=entry.loss, losses=entry.losses, half_width=half_width, reason=reason)


def _render_ranking(stage: StageResult, significance: StageSignificance) -> Markup:
    """Render the ranking table, with tie-breaks and the reasons why recipes are unranked."""
    keys = list(stage.ranking[0].recipe)
    columns = [("rank", "number"), *((key, "setting") for key in keys), ("loss", "number"), *RANKING_COLUMNS]
    rows = []
    for entry in stage.ranking:
        seeds = format_count(len(entry.losses), "seed") if len(entry.losses) > 1 else ""
        # `tie` is a note on how equal losses were ordered.
        remarks = [stage.get_verdict(entry.recipe), entry.tie, seeds, *stage.list_reasons(entry)]
        rows.append(
            [
                formatting.MISSING_VALUE_TEXT if entry.rank is None else str(entry.rank),
                *(formatting.format_setting(entry.recipe[key]) for key in keys),
                *format_ranking_cells(significance.find_estimate(entry.recipe), digits=6),
                formatting.format_loss(stage.find_best_subset_loss(entry.recipe)),
                "yes" if stage.is_promoted(entry.recipe) else "",
                "; ".join(filter(None, remarks)),
            ]
        )
    return render_table([*columns, ("min subset loss", "number"), ("promoted", ""), ("remarks", "")], rows)


def _render_presets(campaign: Campaign, stages: Sequence[StageResult]) -> Markup:
    presets = build_presets(campaign, stages)
    if not presets:
        return EMPTY_MARKUP
    presets_dir = str(campaign.folder / "presets")
    caption = (
        f"The best recipes as presets, which llama-c4 collect writes to {presets_dir}. Copy one to conf/experiment "
        "and select it with experiment=NAME."
    )
    blocks = [
        element("details", element("summary", name), element("pre", escape_multiline(text)))
        for name, text in presets.items()
    ]
    return join_markup(element("h2", "Presets"), element("p.muted", caption), blocks)


def list_final_losses(stages: Sequence[StageResult]) -> list[tuple[int, float, bool]]:
    """List (parameters, mean final loss, is promoted) for each ranked recipe of each stage."""
    points = []
    for stage in stages:
        for ranked in stage.ranking:
            runs = [summary for run, summary in stage.runs if summary is not None and run.recipe == ranked.recipe]
            if ranked.rank is not None:
                points += [
                    (observed.parameters, observed.loss, stage.is_promoted(ranked.recipe))
                    for observed in observe(Study.from_runs(runs))
                    if math.isfinite(observed.loss)
                ]
    return points


def _render_summary_figure(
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

    return {_FIGURE_FILE: render_custom_png(title, draw)}
