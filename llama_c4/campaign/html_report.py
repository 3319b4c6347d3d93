"""A campaign's HTML report: cost, rankings, response curves, heat maps and presets, followed by its runs."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from pathlib import Path

from llama_c4.campaign.driver import Campaign, open_campaign
from llama_c4.campaign.promotion import RankedRecipe
from llama_c4.campaign.race import risk_lines
from llama_c4.campaign.results import StageResult, cost_of, presets_of, read_results, shown_by, write_results
from llama_c4.campaign.significance import Shown
from llama_c4.campaign.tables import best_subset, recipe_words, went_on
from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import counted, duration, path_word
from llama_c4.metrics import formatting
from llama_c4.report.html import write_page
from llama_c4.report.markup import NOTHING, Markup, element, together
from llama_c4.report.run_details import card, scrolling
from llama_c4.report.study_summary import section, studies
from llama_c4.report.sweep_response import SweepPoint, heat_map, response_chart
from llama_c4.studies.question import read_question
from llama_c4.studies.ranking import CAPTION, Place, behind_words, with_reach
from llama_c4.studies.run_table import ranked

LR = "optim.lr"
LOSS_EXPLANATION = (
    "Recipes are ranked by the loss on the full validation split after the last update. The best subset loss is the "
    "lowest end-of-epoch loss on a subset of that split. It does not affect any decision, and the two losses are never "
    "compared with each other."
)


def write_campaign_report(folder: Path, out: Path, *, formats: Collection[str] = ()) -> None:
    """Write a campaign's report with its figures. If the folder is writable, also write the files of `collect`.

    Args:
        out: See `write_report`.
        formats: See `write_report`.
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
            f"{folder}: no run of the campaign has started. See `llama-c4 status {path_word(folder)}`."
        )
    title = f"Campaign {campaign.definition.name}"
    study_summary = section(studies(runs, is_campaign=True), read_question(folder))
    overview = together(study_summary, front(campaign, stages))
    write_page(ranked(runs), out, title=title, front=overview, is_ranked=True, formats=formats)
    if os.access(folder, os.W_OK):  # read access is enough for a report
        write_results(campaign, stages)


def front(campaign: Campaign, stages: Sequence[StageResult]) -> Markup:
    """Render the sections that precede the table of runs."""
    by_stage = shown_by(stages)
    return together(
        _render_cost_cards(stages),
        element("p.muted", LOSS_EXPLANATION),
        element("p.muted", CAPTION)
        if any(significance.ranking.noise for significance in by_stage.values())
        else NOTHING,
        [_render_stage(campaign, stage, by_stage[stage.name]) for stage in stages if stage.runs],
        _render_presets(campaign, stages),
    )


def _render_cost_cards(stages: Sequence[StageResult]) -> Markup:
    cost = cost_of(stages)
    finished = sum(len(entry.losses) for stage in stages for entry in stage.places)
    cards = [
        ("runs", f"{finished} of {cost.runs}", "started runs with a final loss"),
        ("targets", formatting.count(cost.targets), "trained on, including failed runs"),
        ("training", duration(3600 * cost.training_hours), "summed over all runs"),
        ("time", duration(3600 * cost.elapsed_hours), "including startup, evaluation and checkpointing"),
    ]
    return element("dl.cards", [card(*fields) for fields in cards])


def _render_stage(campaign: Campaign, stage: StageResult, significance: Shown) -> Markup:
    next_stage = campaign.definition.next_stage(stage.name)
    decided = f"; {len(stage.promoted)} recipes promoted to {next_stage}" if stage.selection else ""
    undecided = "; not decided yet" if next_stage and stage.selection is None else ""
    cost = cost_of([stage])
    training = duration(3600 * cost.training_hours)
    cost_text = f"{counted(cost.runs, 'run')}, {formatting.count(cost.targets)} targets, {training} of training"
    points = [_build_sweep_point(entry, significance) for entry in stage.places]
    figures = [
        response_chart(points, LR, title=f"Response to the learning rate, stage {stage.name}"),
        heat_map(points, title=f"Losses of stage {stage.name}"),
    ]
    return together(
        element("h2", f"Stage {stage.name}"),
        element("p.muted", f"{cost_text}{decided}{undecided}."),
        [
            element("p", formatting.printable(sentence))
            for sentence in (*significance.remarks, *risk_lines(stage.looks))
        ],
        _render_ranking(stage, significance),
        [
            element("p", f"Finished after the selection, which is final: {recipe_words(entry.recipe)}")
            for entry in stage.late
        ],
        element("div.plots", figures) if any(figures) else NOTHING,
    )


def _build_sweep_point(entry: RankedRecipe, significance: Shown) -> SweepPoint:
    reason = "; ".join(f"{label}: {failure}" for label, failure in entry.reasons.items())
    estimate = significance.of(entry.recipe)
    reach = estimate.reach if estimate else None
    return SweepPoint(recipe=entry.recipe, loss=entry.loss, losses=entry.losses, reach=reach, reason=reason)


def _render_ranking(stage: StageResult, significance: Shown) -> Markup:
    """Render the ranking table, with tie-breaks and the reasons why recipes are unranked."""
    keys = list(stage.places[0].recipe)
    headings = [element("th.number", "rank"), *(element("th", key) for key in keys), element("th.number", "loss")]
    headings += [element("th", "may be the best"), element("th.number", "Δ loss")]
    headings += [element("th.number", "best subset loss"), element("th", "promoted"), element("th", "remarks")]
    rows = [_render_row(stage, entry, significance.of(entry.recipe), keys) for entry in stage.places]
    return scrolling(element("thead", element("tr", headings)), element("tbody", rows))


def _render_row(stage: StageResult, entry: RankedRecipe, estimate: Place | None, keys: Sequence[str]) -> Markup:
    seeds = counted(len(entry.losses), "seed") if len(entry.losses) > 1 else ""
    remarks = [stage.get_verdict(entry.recipe), entry.tie, seeds, *stage.list_reasons(entry)]
    return element(
        "tr",
        element("td.number", formatting.MISSING if entry.rank is None else str(entry.rank)),
        [element("td.setting", formatting.setting(entry.recipe[key])) for key in keys],
        element("td.number", with_reach(estimate, digits=6)),
        element("td", "yes" if estimate and estimate.may_be_best else ""),
        element("td.number", behind_words(estimate)),
        element("td.number", formatting.loss(best_subset(stage, entry.recipe))),
        element("td", "yes" if went_on(entry.recipe, stage) else ""),
        element("td", formatting.printable("; ".join(filter(None, remarks)))),
    )


def _render_presets(campaign: Campaign, stages: Sequence[StageResult]) -> Markup:
    presets = presets_of(campaign, stages)
    if not presets:
        return NOTHING
    presets_dir = formatting.printable(str(campaign.folder / "presets"))
    caption = (
        f"The best recipes as presets, which llama-c4 collect writes to {presets_dir}. Copy one to conf/experiment "
        "and select it with experiment=NAME."
    )
    blocks = [element("details", element("summary", name), element("pre", text)) for name, text in presets.items()]
    return together(element("h2", "Presets"), element("p.muted", caption), blocks)
