"""The interim analyses of a race: a stage that adds seeds in rounds and eliminates worse recipes.

An analysis follows each round and is written once, to `look-N.json` for N seeds per recipe. It depends only on the
runs' losses and the earlier analyses, so it is reproduced if its job is killed and restarted. `schema.Promotion`
describes the settings.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from llama_c4.config.formatting import format_count
from llama_c4.launch.campaign.candidates import format_recipe
from llama_c4.launch.campaign.paths import analysis_file
from llama_c4.launch.campaign.plans import read_outcomes
from llama_c4.launch.campaign.promotion import Hyperparameters, RankedRecipe, rank_for_promotion, serialize_recipe
from llama_c4.launch.campaign.schema import CampaignDefinition, Promotion
from llama_c4.log import get_logger
from llama_c4.results.json_keys import to_json
from llama_c4.results.stats.seed_variance import SeedVariance
from llama_c4.results.stats.t_tests import DEFAULT_TIE_MARGIN
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.runtime.file_lookup import exists
from llama_c4.storage.metrics.records import nonfinite_to_none
lazy from llama_c4.launch.sweeps.cost_forecast import Forecast
lazy from llama_c4.results.stats.race import DEFAULT_RISK, Race, estimate_risk

logger = get_logger(__name__)

InterimAnalysis = Mapping[str, Any]
"""The contents of a `look-N.json` file.

seeds     number of seeds per recipe
noise     standard deviation across seeds (`sigma`) and its degrees of freedom (`freedom`, null if infinite); null if
          no test was needed
needed    loss gap that eliminates a recipe if the pooled variance is used, in nats per token
recipes   the recipes that entered this analysis, best first: `recipe`, `losses` by seed, `mean`, `goes_on`
          (true if it survives) and `said` (the verdict as text). An eliminated recipe also has `by` (the
          recipes that beat it), `behind` (its loss gap to the worst of them) and `needed` (the elimination
          threshold for that gap)
risk      the fields of `RaceRisk` and a `summary` of them; null or absent if it was not estimated
next      the seeds that the survivors run next; empty if the race is over
"""


def read_analyses(folder: Path, stage: str, rule: Promotion | None) -> list[InterimAnalysis]:
    """Read a stage's interim analyses in order. Raises CheckpointError if a file is corrupt."""
    if rule is None or rule.seeds is None:
        return []
    paths = [analysis_file(folder, stage, num_seeds) for num_seeds in rule.seeds]
    return [read_json(path) for path in paths if exists(path)]


def list_survivors(analysis: InterimAnalysis) -> list[Hyperparameters]:
    """List the recipes that survive an interim analysis, best first."""
    return [entry["recipe"] for entry in analysis["recipes"] if entry["goes_on"]]


def analyse_round(definition: CampaignDefinition, folder: Path, stage: str, round_index: int) -> InterimAnalysis | None:
    """Compute and store the interim analysis after a round, or read it if it is already stored.

    Returns:
        The round's analysis or, if an earlier analysis ended the race, that analysis. None if the stage is not a race.
    Raises:
        TrainingError: Some runs are unfinished, or too few recipes are complete. Nothing was decided.
        CheckpointError: The round's runs are not chosen yet, because the previous analysis job has not succeeded.
    """
    rule = definition.stages[stage].promote
    if rule is None or rule.seeds is None:
        return None
    analyses = read_analyses(folder, stage, rule)
    if round_index < len(analyses):
        return analyses[round_index]
    if analyses and not analyses[-1]["next"]:  # the race is over
        return analyses[-1]

    outcomes = read_outcomes(definition, folder, stage, rounds=round_index + 1)
    if analyses:
        survivors = [serialize_recipe(recipe) for recipe in list_survivors(analyses[-1])]
        outcomes = [outcome for outcome in outcomes if serialize_recipe(outcome.recipe) in survivors]
    min_complete = 1 if analyses else rule.min_complete
    ranking = rank_for_promotion(
        stage, outcomes, ties=rule.ties, min_complete=min_complete, needs_every_run=rule.min_ok is None
    )

    later_rounds = definition.list_rounds(stage)[round_index + 1 :]
    next_seeds = later_rounds[0].seeds if later_rounds else ()
    analysis = eliminate_recipes(rule, ranking, first_analysis=analyses[0] if analyses else None, next_seeds=next_seeds)
    write_json(analysis_file(folder, stage, analysis["seeds"]), analysis)
    for entry in analysis["recipes"]:
        logger.info(f"{format_recipe(entry['recipe'])}: {entry['said']}")
    for line in format_risk([analysis]):
        logger.info(line)
    return analysis


def format_risk(analyses: Sequence[InterimAnalysis]) -> list[str]:
    """Return the latest summary of the risk of losing a truly best recipe, as a list of at most one line."""
    return [analysis["risk"]["summary"] for analysis in analyses if analysis.get("risk")][-1:]


def eliminate_recipes(
    rule: Promotion,
    ranking: Sequence[RankedRecipe],
    *,
    first_analysis: InterimAnalysis | None,
    next_seeds: Sequence[int],
) -> InterimAnalysis:
    """Perform one interim analysis.

    Args:
        ranking: The recipes still racing, ranked by all their runs so far.
        first_analysis: The race's stored first analysis; None while that analysis is being computed.
        next_seeds: The seeds that the survivors would run next.
    """
    complete = {serialize_recipe(ranked.recipe): ranked for ranked in ranking if ranked.rank is not None}
    num_seeds = max(len(ranked.losses) + len(ranked.reasons) for ranked in ranking)

    # The recipes narrow in steps: complete, remaining after the test, and survivors of the cap at the race's end.
    race = _build_race(rule, first_analysis, complete) if len(complete) > rule.top else None
    eliminated = {} if race is None else race.eliminate({name: ranked.losses for name, ranked in complete.items()})
    remaining = [name for name in complete if name not in eliminated]
    is_over = len(remaining) <= rule.top or not next_seeds
    survivors = remaining[: rule.max_promoted] if is_over else remaining

    entries = []
    for ranked in ranking:
        name = serialize_recipe(ranked.recipe)
        entry: dict[str, Any] = {"recipe": ranked.recipe, "losses": ranked.losses, "mean": ranked.loss}
        if name in eliminated:
            elimination = eliminated[name]
            entry |= to_json(elimination)
            entry["by"] = [complete[other].recipe for other in elimination.by]
            better_recipes = format_count(len(elimination.by), "other")
            gap = elimination.gap
            reason = "within the equivalence margin, " if race is not None and gap <= race.tie else ""
            reason += f"worse than {better_recipes} by {gap:.4f} or more (threshold: {elimination.margin:.4f})"
        elif name not in complete:
            reason = "; ".join(f"{label}: {failure}" for label, failure in ranked.reasons.items())
        elif name not in survivors:
            reason = f"not significantly worse, but promote.carry keeps only the {len(survivors)} lowest mean losses"
        elif len(remaining) > rule.top:
            best = "the best" if rule.top == 1 else f"among the best {rule.top}"
            reason = f"one of {len(remaining)} that may be {best}"
        else:
            reason = ""

        survives = name in survivors
        if not survives:
            state = "eliminated"
        elif is_over:
            state = "promoted"
        else:
            state = "continues"
        verdict = f"{state} after {format_count(num_seeds, 'seed')}"
        if reason:
            verdict += f": {reason}"
        entries.append(entry | {"goes_on": survives, "said": verdict})

    noise = None
    margin = None
    risk = None
    if race is not None:
        noise = nonfinite_to_none({"sigma": race.seed_variance.residual_sd, "freedom": race.seed_variance.residual_df})
        margin = race.pooled_margin(num_seeds)
        risk = _build_risk_record(rule, len(race.initial_losses), race.seed_variance)
    return {
        "seeds": num_seeds,
        "noise": noise,
        "needed": margin,
        "recipes": entries,
        "risk": risk,
        "next": [] if is_over else list(next_seeds),
    }


def _build_race(rule: Promotion, first_analysis: InterimAnalysis | None, complete: Mapping[str, RankedRecipe]) -> Race:
    """Build the race with the recipes and the variance estimate of its first interim analysis."""
    losses = {name: ranked.losses for name, ranked in complete.items()}
    noise = _read_configured_noise(rule)
    if first_analysis is not None:
        losses = {
            serialize_recipe(entry["recipe"]): entry["losses"]
            for entry in first_analysis["recipes"]
            if entry["mean"] is not None
        }
        # Reuse the stored estimate, so that a change to the estimator's code cannot affect a race in progress.
        noise = noise or SeedVariance.from_sd(first_analysis["noise"]["sigma"], first_analysis["noise"]["freedom"])
    return Race.begin(
        losses, top=rule.top, tie=rule.tie or DEFAULT_TIE_MARGIN, risk=rule.risk or DEFAULT_RISK, seed_variance=noise
    )


def _read_configured_noise(rule: Promotion) -> SeedVariance | None:
    return None if rule.noise is None else SeedVariance.from_sd(rule.noise, rule.noise_freedom or math.inf)


def _build_risk_record(rule: Promotion, num_recipes: int, noise: SeedVariance) -> dict[str, Any]:
    """Estimate the risk of losing a truly best recipe. If it exceeds `rule.risk`, suggest settings."""
    assert rule.seeds is not None
    tie = rule.tie or DEFAULT_TIE_MARGIN
    max_risk = rule.risk or DEFAULT_RISK
    risk = estimate_risk(
        num_recipes, rule.seeds, noise, top=rule.top, carry=rule.max_promoted, tie=tie, target=max_risk
    )
    risk_text = f"{risk.total:.1%}" if risk.total >= 0.001 else "below 0.1%"
    summary = (
        f"risk of losing a true top-{rule.top} recipe, given that promote.carry keeps at most {rule.max_promoted}: "
        f"{risk_text} (assuming normal losses with sd {noise.residual_sd:.2g} for all {num_recipes} recipes, and that "
        f"the other recipes are worse by exactly {tie:g})"
    )
    if risk.total > max_risk:
        fixes = []
        if risk.carry:
            fixes.append(f"carry: {risk.carry}")
        if risk.seeds:
            fixes.append(f"seeds: {[*rule.seeds, risk.seeds]}")
        advice = " or ".join(fixes) or "a larger promote.tie"
        summary += f"; to lower it to {max_risk:g}, set {advice}"
    return to_json(risk) | {"summary": summary}


def format_race_forecast(
    definition: CampaignDefinition, stage_forecasts: Sequence[Forecast], gpus: Mapping[str, int]
) -> Iterator[str]:
    """Yield the lowest and highest remaining cost of a campaign with races, and warn about races with too few seeds.

    Args:
        gpus: Stage → GPUs per job.
    """
    races = []
    for name, stage in definition.stages.items():
        if stage.promote and stage.promote.seeds:
            races.append((name, stage.promote, stage.promote.seeds[0]))
    if not races or not stage_forecasts:
        return

    uses_gpus = all(gpus[forecast.stage] or forecast.device == "cuda" for forecast in stage_forecasts)
    unit = "GPU-hours" if uses_gpus else "hours"
    scenarios = {
        "if every race ends at its first interim analysis": definition.min_runs,
        "if every race needs all its seeds": definition.max_runs,
    }
    for scenario, count_runs in scenarios.items():
        num_runs = {}
        stage_hours = []
        for forecast in stage_forecasts:
            num_ended = definition.max_runs(forecast.stage) - forecast.num_jobs
            num_runs[forecast.stage] = max(0, count_runs(forecast.stage) - num_ended)
            if forecast.hours_per_run is not None:
                held_gpus = max(1, gpus[forecast.stage], forecast.whole_node_gpus)
                stage_hours.append(num_runs[forecast.stage] * forecast.hours_per_run * held_gpus)
        cost = format_count(sum(num_runs.values()), "run")
        if len(stage_hours) == len(stage_forecasts):
            cost += f", {sum(stage_hours):.3g} {unit}"
        yield f"{cost} {scenario}"

    for name, rule, num_first_seeds in races:
        num_recipes = definition.max_recipes(name)
        if num_recipes > rule.top and (noise := _read_configured_noise(rule)):
            risk = _build_risk_record(rule, num_recipes, noise)
            yield f"stages.{name}.promote: {risk['summary']}"
        degrees_of_freedom = (num_recipes - 1) * (num_first_seeds - 1)
        if rule.noise is None and degrees_of_freedom < 4:
            yield (
                f"stages.{name}.promote.seeds: {num_recipes} recipes with {num_first_seeds} seeds give a poor "
                "estimate of the seed variance, so eliminations will be slow. Start with more seeds, or set "
                "promote.noise to the standard deviation across seeds from earlier runs, such as 0.0035."
            )
