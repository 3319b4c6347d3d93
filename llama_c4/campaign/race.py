"""The looks of a race: after each, which recipes are out and why, and which run with more seeds.

A look is a file that is written once. It follows from the losses of the runs and the looks before it alone, so one that
dies ends the same when it starts again.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from llama_c4.campaign.candidates import words_of
from llama_c4.campaign.definition import CampaignDefinition, Promotion
from llama_c4.campaign.outcomes import outcomes_of
from llama_c4.campaign.paths import look_file
from llama_c4.campaign.promotion import RankedRecipe, Recipe, key_of, rank, too_few
from llama_c4.config.errors import TrainingError
from llama_c4.config.formatting import counted
from llama_c4.launch.sweeps.cost_forecast import Forecast
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.stats.race import RISK, Race
from llama_c4.stats.race_risk import estimate_risk
from llama_c4.stats.seed_variance import Noise
from llama_c4.stats.t_tests import TIE

Look = Mapping[str, Any]
"""
    seeds     how many each recipe had
    noise     its standard deviation and degrees of freedom (null if infinite); null where nothing had to be decided
    needed    how far behind is too far for two recipes that scatter as all do, nats per target
    recipes   those that were still in, best first: recipe, losses by seed, mean; if it is out, by which others, how far
              it is behind the last of them and what was too far there; whether it goes on; what is said of it
    risk      the fields of `RaceRisk` and a `summary` of them; null or absent if it was not estimated
    next      seeds with which those that go on run now; empty where the race is over
"""


def read_looks(folder: Path, stage: str, rule: Promotion | None) -> list[Look]:
    """The looks that were taken, in their order. Raises CheckpointError where a file is damaged."""
    places = [look_file(folder, stage, seeds) for seeds in (rule and rule.seeds) or ()]
    return [read_json(place) for place in places if place.exists()]


def in_race(look: Look) -> list[Recipe]:
    """The recipes that go on after a look, best first."""
    return [entry["recipe"] for entry in look["recipes"] if entry["goes_on"]]


def look_after(definition: CampaignDefinition, folder: Path, stage: str, number: int) -> Look | None:
    """The look after a round, taken now if it was not, or the earlier one that ended the race; None without a race.

    Raises:
        TrainingError: Runs have not ended, or nothing is left; nothing was decided.
        CheckpointError: What comes before was not decided.
    """
    rule = definition.stages[stage].promote
    if rule is None or rule.seeds is None:
        return None
    looks, rounds = read_looks(folder, stage, rule), definition.rounds_of(stage)
    if looks and (number < len(looks) or not looks[-1]["next"]):
        return looks[min(number, len(looks) - 1)]
    outcomes = outcomes_of(definition, folder, stage, rounds=number + 1)
    if looks:
        racing = [key_of(recipe) for recipe in in_race(looks[-1])]
        outcomes = [outcome for outcome in outcomes if key_of(outcome.recipe) in racing]
    open_ones = [f"\n  {outcome.label}: {outcome.reason}" for outcome in outcomes if not outcome.is_final]
    if open_ones and rule.min_ok is None:
        raise TrainingError(
            f"stages.{stage}: a race takes no other seed for a run that failed, so nothing is decided without:"
            f"{''.join(open_ones)}\n`llama-c4 resume` on the campaign's folder runs them again"
        )
    more = rounds[number + 1].seeds if number + 1 < len(rounds) else ()
    places = rank(outcomes, ties=rule.ties)
    if sum(place.rank is not None for place in places) < (least := 1 if looks else rule.least):
        raise TrainingError(too_few(stage, places, least))
    look = take_look(rule, places, first=looks[0] if looks else None, more=more)
    write_json(look_file(folder, stage, look["seeds"]), look)
    for entry in look["recipes"]:
        print(f"{' '.join(words_of(entry['recipe']))}: {entry['said']}")
    for line in risk_lines([look]):
        print(line)
    return look


def risk_lines(looks: Sequence[Look]) -> list[str]:
    """Return the latest summary of a race's risk, if any of its interim analyses has one."""
    return [look["risk"]["summary"] for look in looks if look.get("risk")][-1:]


def take_look(rule: Promotion, places: Sequence[RankedRecipe], *, first: Look | None, more: Sequence[int]) -> Look:
    """Decide who is out.

    Args:
        places: The recipes that are still in, by all their runs so far.
        first: The first look; None where this is it.
        more: Seeds that those who stay in would run with next.
    """
    complete = {key_of(place.recipe): place for place in places if place.rank is not None}
    seeds = max(len(place.losses) + len(place.reasons) for place in places)
    race = _race(rule, first, complete) if len(complete) > rule.top else None
    out = {} if race is None else race.look({name: place.losses for name, place in complete.items()})
    left = [name for name in complete if name not in out]
    is_over = len(left) <= rule.top or not more
    carried = left[: rule.most] if is_over else left
    entries = []
    for place in places:
        name = key_of(place.recipe)
        entry: dict[str, Any] = {"recipe": place.recipe, "losses": place.losses, "mean": place.loss}
        if name in out:
            entry |= asdict(out[name]) | {"by": [complete[other].recipe for other in out[name].by]}
            reason = "within the tie, " if race is not None and out[name].behind <= race.tie else ""
            reason += f"worse than {counted(len(out[name].by), 'other')} by {out[name].behind:.4f} or more "
            reason += f"(threshold: {out[name].needed:.4f})"
        elif name in left and name not in carried:
            reason = f"not significantly worse, but carry promotes only the {len(carried)} lowest means"
        elif name in left:
            best = "the best" if rule.top == 1 else f"among the best {rule.top}"
            reason = f"one of {len(left)} that may be {best}" if len(left) > rule.top else ""
        else:
            reason = "; ".join(f"{label}: {why}" for label, why in place.reasons.items())
        goes_on = name in carried
        state = "eliminated" if not goes_on else "promoted" if is_over else "continues"
        said = f"{state} after {counted(seeds, 'seed')}{reason and f': {reason}'}"
        entries.append(entry | {"goes_on": goes_on, "said": said})
    return {
        "seeds": seeds,
        "noise": None if race is None else _noise_record(race.noise),
        "needed": None if race is None else race.needed(seeds),
        "recipes": entries,
        "risk": None if race is None else _risk_record(rule, len(race.first), race.noise),
        "next": [] if is_over else list(more),
    }


def _race(rule: Promotion, first: Look | None, complete: Mapping[str, RankedRecipe]) -> Race:
    """The race as its first look fixed it."""
    losses = {name: place.losses for name, place in complete.items()}
    noise = _given_noise(rule)
    if first is not None:
        losses = {key_of(entry["recipe"]): entry["losses"] for entry in first["recipes"] if entry["mean"] is not None}
        # Reading the stored estimate keeps a running race independent of the estimator.
        noise = noise or Noise.known(first["noise"]["sigma"], first["noise"]["freedom"])
    return Race.begin(losses, top=rule.top, tie=rule.tie or TIE, risk=rule.risk or RISK, noise=noise)


def _noise_record(noise: Noise) -> dict[str, float | None]:
    return {"sigma": noise.sigma, "freedom": None if math.isinf(noise.freedom) else noise.freedom}


def _given_noise(rule: Promotion) -> Noise | None:
    return None if rule.noise is None else Noise.known(rule.noise, rule.noise_freedom or math.inf)


def _risk_record(rule: Promotion, recipes: int, noise: Noise) -> dict[str, Any]:
    """Estimate the risk of the whole race, and name the settings that would meet `rule.risk`."""
    assert rule.seeds is not None
    tie, target = rule.tie or TIE, rule.risk or RISK
    risk = estimate_risk(recipes, rule.seeds, noise, top=rule.top, carry=rule.most, tie=tie, target=target)
    total = f"{risk.total:.1%}" if risk.total >= 0.001 else "below 0.1%"
    summary = (
        f"risk of losing a true top-{rule.top} recipe, including the cut to {rule.most} by carry: {total} (assuming "
        f"normal losses with sd {noise.sigma:.2g} for all {recipes} recipes, and the others worse by exactly {tie:g})"
    )
    if risk.total > target:
        fixes = [f"carry: {risk.carry}"] if risk.carry else []
        fixes += [f"seeds: {[*rule.seeds, risk.seeds]}"] if risk.seeds else []
        summary += f"; risk: {target:g} needs {' or '.join(fixes) or 'a larger tie'}"
    return asdict(risk) | {"summary": summary}


def race_lines(definition: CampaignDefinition, expected: Sequence[Forecast], gpus: Mapping[str, int]) -> Iterator[str]:
    """What a campaign with races takes at least and at most, and which of them can hardly decide anything.

    Args:
        gpus: Stage → those of a job.
    """
    races = {name: rule.seeds for name in definition.stages if (rule := definition.stages[name].promote) and rule.seeds}
    if not races:
        return
    unit = "GPU-hours" if all(gpus[one.stage] or one.device == "cuda" for one in expected) else "hours"
    ends = {"if the first look decides every race": definition.least_runs, "if the last one does": definition.num_slots}
    for when, runs_of in ends.items():
        runs = {one.stage: runs_of(one.stage) for one in expected}
        each = [
            None if one.hours_of_a_run is None else runs[one.stage] * one.hours_of_a_run * max(1, gpus[one.stage])
            for one in expected
        ]
        hours = "" if None in each else f", {sum(filter(None, each)):.3g} {unit}"
        yield f"{counted(sum(runs.values()), 'run')}{hours} {when}"
    for name, looks in races.items():
        recipes, rule = definition.max_recipes(name), definition.stages[name].promote
        if rule and recipes > rule.top and (noise := _given_noise(rule)):
            yield f"stages.{name}.promote: {_risk_record(rule, recipes, noise)['summary']}"
        if rule and rule.noise is None and (recipes - 1) * (looks[0] - 1) < 4:
            yield (
                f"stages.{name}.promote.seeds: {recipes} recipes with {looks[0]} seeds say little of the noise, so "
                "none is out soon; begin with more seeds, or set noise: 0.0035 as an earlier study found it"
            )
