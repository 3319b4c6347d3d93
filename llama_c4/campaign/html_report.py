"""A campaign as one HTML page: its cost, how recipes rank and why, responses and heat maps, presets, then its runs."""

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
TWO_LOSSES = (
    "Recipes are ranked by the loss over the whole validation split after the last update. The best subset loss is "
    "another measurement: the least one at the end of an epoch, over a part of the split. It decides nothing, and the "
    "two are not compared with each other."
)


def write_campaign_report(folder: Path, out: Path, *, formats: Collection[str] = ()) -> None:
    """Write the page of a campaign with its figures, and as `collect` does the files in its folder, if we may.

    Args:
        out, formats: See `write_report`.
    Raises:
        CheckpointError: The folder holds no campaign, or no run of it has started.
        ConfigError: `out` is a folder.
        TrainingError: They cannot be written.
    """
    campaign = open_campaign(folder)
    stages = read_results(campaign)
    runs = [summary for stage in stages for _, summary in stage.runs if summary is not None]
    if not runs:
        raise CheckpointError(
            f"{folder}: no run of the campaign has started; llama-c4 status {path_word(folder)} says why"
        )
    title = f"Campaign {campaign.definition.name}"
    shown = section(studies(runs, is_campaign=True), read_question(folder))
    before = together(shown, front(campaign, stages))
    write_page(ranked(runs), out, title=title, front=before, is_ranked=True, formats=formats)
    if os.access(folder, os.W_OK):  # anybody may read a campaign
        write_results(campaign, stages)


def front(campaign: Campaign, stages: Sequence[StageResult]) -> Markup:
    """What stands before the runs."""
    found = shown_by(stages)
    return together(
        _cards(stages),
        element("p.muted", TWO_LOSSES),
        element("p.muted", CAPTION) if any(one.ranking.noise for one in found.values()) else NOTHING,
        [_stage(campaign, stage, found[stage.name]) for stage in stages if stage.runs],
        _presets(campaign, stages),
    )


def _cards(stages: Sequence[StageResult]) -> Markup:
    cost = cost_of(stages)
    finished = sum(len(place.losses) for stage in stages for place in stage.places)
    shown = [
        ("runs", f"{finished} of {cost.runs}", "with a loss, of those that were started"),
        ("targets", formatting.count(cost.targets), "trained on, those of failed runs too"),
        ("training", duration(3600 * cost.training_hours), "of all runs together"),
        ("time", duration(3600 * cost.elapsed_hours), "with start-up, evaluation and saving"),
    ]
    return element("dl.cards", [card(*one) for one in shown])


def _stage(campaign: Campaign, stage: StageResult, found: Shown) -> Markup:
    following = campaign.definition.next_stage(stage.name)
    decided = f"; {len(stage.promoted)} recipes go on to {following}" if stage.selection else ""
    open_end = "; not decided yet" if following and stage.selection is None else ""
    cost = cost_of([stage])
    training = duration(3600 * cost.training_hours)
    spent = f"{counted(cost.runs, 'run')}, {formatting.count(cost.targets)} targets, {training} of training"
    points = [_point(place, found) for place in stage.places]
    figures = [
        response_chart(points, LR, title=f"Response to the learning rate, stage {stage.name}"),
        heat_map(points, title=f"Losses of stage {stage.name}"),
    ]
    return together(
        element("h2", f"Stage {stage.name}"),
        element("p.muted", f"{spent}{decided}{open_end}."),
        [element("p", formatting.printable(sentence)) for sentence in (*found.remarks, *risk_lines(stage.looks))],
        _ranking(stage, found),
        [element("p", f"Came after the selection, which stands: {recipe_words(place.recipe)}") for place in stage.late],
        element("div.plots", figures) if any(figures) else NOTHING,
    )


def _point(place: RankedRecipe, found: Shown) -> SweepPoint:
    reason = "; ".join(f"{label}: {why}" for label, why in place.reasons.items())
    ranked = found.of(place.recipe)
    reach = ranked.reach if ranked else None
    return SweepPoint(recipe=place.recipe, loss=place.loss, losses=place.losses, reach=reach, reason=reason)


def _ranking(stage: StageResult, found: Shown) -> Markup:
    """The recipes, best first, what decided between equal ones, and those without a rank with their reasons."""
    keys = list(stage.places[0].recipe)
    headings = [element("th.number", "rank"), *(element("th", key) for key in keys), element("th.number", "loss")]
    headings += [element("th", "may be the best"), element("th.number", "Δ loss")]
    headings += [element("th.number", "best subset loss"), element("th", "goes on"), element("th", "remarks")]
    rows = [_row(stage, place, found.of(place.recipe), keys) for place in stage.places]
    return scrolling(element("thead", element("tr", headings)), element("tbody", rows))


def _row(stage: StageResult, place: RankedRecipe, ranked: Place | None, keys: Sequence[str]) -> Markup:
    seeds = counted(len(place.losses), "seed") if len(place.losses) > 1 else ""
    remarks = [stage.said_of(place.recipe), place.tie, seeds, *stage.reasons_of(place)]
    return element(
        "tr",
        element("td.number", formatting.MISSING if place.rank is None else str(place.rank)),
        [element("td.setting", formatting.setting(place.recipe[key])) for key in keys],
        element("td.number", with_reach(ranked, digits=6)),
        element("td", "yes" if ranked and ranked.may_be_best else ""),
        element("td.number", behind_words(ranked)),
        element("td.number", formatting.loss(best_subset(stage, place.recipe))),
        element("td", "yes" if went_on(place.recipe, stage) else ""),
        element("td", formatting.printable("; ".join(filter(None, remarks)))),
    )


def _presets(campaign: Campaign, stages: Sequence[StageResult]) -> Markup:
    presets = presets_of(campaign, stages)
    if not presets:
        return NOTHING
    place = formatting.printable(str(campaign.folder / "presets"))
    said = (
        f"The best recipes as presets, which llama-c4 collect writes to {place}. Put into conf/experiment, "
        "experiment=NAME chooses one."
    )
    shown = [element("details", element("summary", name), element("pre", text)) for name, text in presets.items()]
    return together(element("h2", "Presets"), element("p.muted", said), shown)
