"""The rule of a tuning campaign: a ladder search per arm, the runs that confirm it, and their cost.

Costs are in runs of the largest size, whichever arm they belong to. Only `write_tuning` and `read_tuning` do I/O.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from itertools import combinations, pairwise
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.formatting import escape_control_characters, format_duration
from llama_c4.launch.campaign.arms import diff_arms, list_starts
from llama_c4.launch.campaign.candidates import CandidateRun
from llama_c4.launch.campaign.plans import PlannedRun, build_outcome
from llama_c4.launch.campaign.schema import (
    ARM_KEY,
    CONFIRM_SUFFIX,
    LONG_KEY,
    LONG_SUFFIX,
    CampaignDefinition,
    Round,
    Search,
)
from llama_c4.launch.sweeps.cost_forecast import Forecast
from llama_c4.launch.tasks import measure_size
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.storage.checkpoint.paths import SEARCH_FILE
from llama_c4.studies.ladder_search import Axis, Candidate, LadderSearch, SearchResult
from llama_c4.studies.results.run_summary import RunSummary
from llama_c4.studies.stats.scaling import MUP_LR_SLOPE

Losses = Mapping[str, Mapping[Candidate, float | None]]
"""Arm → the losses of its tuning runs; see `LadderSearch.advance`."""


@dataclass(frozen=True)
class Arm:
    """An alternative to compare.

    Attributes:
        axes: The searched settings that it has, with the values that are valid at every size.
        varied: Its differences from the baseline, as `key: baseline's value → value`.
        notes: Statements about the settings that the campaign has added.
    """

    axes: Sequence[Axis]
    varied: Sequence[str] = ()
    notes: Sequence[str] = ()


@dataclass(frozen=True)
class Tuning:
    """A tuning campaign with its composed sizes and arms.

    Attributes:
        parameters: Stage → the baseline's parameter count.
        tokens: Stage → the training tokens of every arm.
        arms: The baseline first.
    """

    definition: CampaignDefinition
    parameters: Mapping[str, int]
    tokens: Mapping[str, int]
    arms: Mapping[str, Arm]

    @property
    def search(self) -> Search:
        assert self.definition.search is not None
        return self.definition.search

    @property
    def baseline(self) -> str:
        return next(iter(self.arms))

    def list_rounds(self, stage: str, *, is_confirmation: bool = False) -> list[Round]:
        return [round_ for round_ in self.definition.list_rounds(stage) if round_.is_confirmation == is_confirmation]

    @cached_property
    def run_costs(self) -> dict[str, float]:
        """Stage → the cost of one run."""
        compute = {stage: size * self.tokens[stage] for stage, size in self.parameters.items()}
        return {stage: value / max(compute.values()) for stage, value in compute.items()}

    @cached_property
    def confirmation_cost(self) -> tuple[float, float]:
        """The cost of the runs on new seeds, without near-ties and with the most."""
        low = high = 0.0
        for stage, cost in self.run_costs.items():
            confirm, *long = self.list_rounds(stage, is_confirmation=True)
            low += cost * len(confirm.seeds) * (len(self.arms) + 2 * len(long))
            high += cost * len(confirm.seeds) * (confirm.max_recipes + 2 * len(long))
        return low, high

    @cached_property
    def searches(self) -> dict[str, LadderSearch]:
        """Arm → its search. Raises ConfigError if the budget is too small."""

        def build(arm: Arm, budget: float) -> LadderSearch:
            rounds = [len(self.list_rounds(stage)) for stage in self.parameters]
            sizes, tokens = list(self.parameters.values()), list(self.tokens.values())
            return LadderSearch(arm.axes, sizes, not self.search.predict, budget, tokens, rounds)

        reserved = self.confirmation_cost[1]
        share = ((self.search.budget or math.inf) - reserved) / len(self.arms)
        if share < (least := max(build(arm, math.inf).cost_range[0] for arm in self.arms.values())):
            raise ConfigError(
                f"budget {self.search.budget:g}: expected at least {math.ceil(reserved + least * len(self.arms))} runs "
                f"of the largest size, of which the confirmation may need {reserved:.1f}. Raise it, use fewer seeds, "
                "or add --no-speedup or --predict."
            )
        return {name: build(arm, share) for name, arm in self.arms.items()}

    def advance(self, losses: Losses) -> dict[str, SearchResult]:
        """Replay every arm's search."""
        return {name: search.advance(losses.get(name, {})) for name, search in self.searches.items()}

    def list_recipes(self, results: Mapping[str, SearchResult], round_name: str) -> list[dict[str, Any]]:
        """List the recipes of a round, given the state of the searches before it.

        The confirmation has each arm's best run and the baseline's near-ties. Tuning on one seed may have missed the
        baseline's best settings, which would overstate the gain of the other arms.
        """
        stage, _, _ = round_name.partition("@")
        size, recipes = self.parameters[stage], []
        for arm, result in results.items():
            if not round_name.endswith((CONFIRM_SUFFIX, LONG_SUFFIX)):
                recipes += [{ARM_KEY: arm, **run.settings} for run in result.next_runs if run.parameters == size]
            elif done := next((done for done in result.sizes if done.parameters == size and done.best), None):
                assert done.best is not None
                if round_name.endswith(CONFIRM_SUFFIX):
                    max_ties = self.list_rounds(stage, is_confirmation=True)[0].max_recipes - len(self.arms)
                    ties = done.list_near_ties(self.search.tie)[:max_ties] if arm == self.baseline else []
                    recipes += [{ARM_KEY: arm, **run.settings} for run in (done.best, *ties)]
                elif arm == self.baseline:
                    recipes.append({ARM_KEY: arm, **done.best.settings, LONG_KEY: True})
        return recipes

    def has_ended(self, run: PlannedRun, summary: RunSummary | None) -> bool:
        """Check whether a run has a loss, or is accepted without one."""
        is_skipped = self.search.skip_failed and summary is not None and summary.status.get("state") == "failed"
        return is_skipped or build_outcome(run, summary).is_final

    def to_candidate(self, stage: str, recipe: Mapping[str, Any]) -> Candidate:
        axes = self.arms[recipe[ARM_KEY]].axes
        return Candidate(self.parameters[stage], tuple((axis.key, recipe[axis.key]) for axis in axes))


def build_tuning(definition: CampaignDefinition, candidates: Mapping[str, Sequence[CandidateRun]]) -> Tuning:
    """Describe a campaign from the result of `compose_arms`. Raises ConfigError if it cannot be searched."""
    starts = {stage: list_starts(runs) for stage, runs in candidates.items()}
    baseline, smallest = next(iter(definition.arms)), next(iter(starts.values()))
    sizes = {stage: measure_size(runs[baseline].config) for stage, runs in starts.items()}
    for (a, (_, small)), (b, (_, large)) in pairwise(sizes.items()):
        if small >= large:
            raise ConfigError(
                f"{b} has {large:,} parameters, and {a} has {small:,}. List the sizes in ascending order."
            )
    for a, b in combinations(smallest, 2):
        if not diff_arms(smallest[a], smallest[b]):
            raise ConfigError(f"the arms {a} and {b} differ in nothing but searched settings. Remove one of them.")

    def build_axis(arm: str, key: str) -> Axis:
        values = [{run.recipe[key] for run in runs if run.recipe[ARM_KEY] == arm} for runs in candidates.values()]
        axis = Axis(key, smallest[arm].recipe[key])
        is_mup = getattr(smallest[arm].config.model, "parametrization", "standard") != "standard"
        slope = MUP_LR_SLOPE if is_mup and axis.is_rate else None
        return Axis(key, axis.start, slope=slope, allowed=sorted(set.intersection(*values)))

    arms = {
        name: Arm(
            axes=[build_axis(name, key) for key in start.recipe if key != ARM_KEY],
            varied=list(
                dict.fromkeys(line for runs in starts.values() for line in diff_arms(runs[baseline], runs[name]))
            ),
            notes=list(dict.fromkeys(note for runs in starts.values() for note in runs[name].notes)),
        )
        for name, start in smallest.items()
    }
    return Tuning(
        definition, {s: size[1] for s, size in sizes.items()}, {s: size[0] for s, size in sizes.items()}, arms
    )


def write_tuning(tuning: Tuning, folder: Path) -> None:
    arms = [{"name": name, **asdict(arm)} for name, arm in tuning.arms.items()]
    sizes = [
        {"stage": stage, "parameters": n, "tokens": tuning.tokens[stage]} for stage, n in tuning.parameters.items()
    ]
    write_json(folder / SEARCH_FILE, {"sizes": sizes, "arms": arms})


def read_tuning(definition: CampaignDefinition, folder: Path) -> Tuning:
    """Read what `write_tuning` has stored. Raises CheckpointError if the file is missing or corrupt."""
    stored = read_json(folder / SEARCH_FILE)
    try:
        parameters, tokens = (
            {size["stage"]: size[key] for size in stored["sizes"]} for key in ("parameters", "tokens")
        )
        arms = {a["name"]: Arm([Axis(**axis) for axis in a["axes"]], a["varied"], a["notes"]) for a in stored["arms"]}
    except (KeyError, TypeError) as error:
        raise CheckpointError(f"{folder / SEARCH_FILE} is corrupt ({error}). Restore the original.") from error
    return Tuning(definition, parameters, tokens, arms)


# --- the forecast -----------------------------------------------------------------------------------------------------


def split_off_confirmations(
    definition: CampaignDefinition, candidates: Mapping[str, Sequence[CandidateRun]]
) -> tuple[dict[str, list[CandidateRun]], dict[str, int]]:
    """Group the candidates by STAGE, STAGE@confirm and STAGE@long, and return each group's most runs too."""
    groups: dict[str, list[CandidateRun]] = {}
    max_runs: dict[str, int] = {}
    for stage, runs in candidates.items():
        for run in runs:
            groups.setdefault(stage + definition.find_round_suffix(run.recipe, run.seed), []).append(run)
        for round_ in definition.list_rounds(stage):
            name = round_.name if round_.is_confirmation else stage
            max_runs[name] = max_runs.get(name, 0) + round_.max_recipes * len(round_.seeds)
    return groups, max_runs


def format_tuning_forecast(tuning: Tuning, forecasts: Sequence[Forecast]) -> str:
    """Format what each arm searches and varies, and the range of the total cost."""
    lines = []
    for name, arm in tuning.arms.items():
        ranges = (
            f"{axis.key} from {axis.start:g}, within [{axis.values[0]:g}, {axis.values[-1]:g}]" for axis in arm.axes
        )
        lines += [f"arm {name}{' (baseline)' * (name == tuning.baseline)}: searches {'; '.join(ranges)}"]
        lines += [f"  {line}" for line in (*arm.notes, *arm.varied)]
    if len({len(arm.axes) for arm in tuning.arms.values()}) > 1:
        lines.append(
            "note: the arms search different numbers of settings, which favors those with more. If an arm has a "
            "setting under another key, search both, as in --search optim.lr,optim.beta2,optim.betas.1."
        )
    search_cost = [sum(search.cost_range[end] for search in tuning.searches.values()) for end in (0, 1)]
    low, high = map(sum, zip(search_cost, tuning.confirmation_cost, strict=True))
    largest = list(tuning.parameters)[-1]
    hours = next((forecast.hours_per_run for forecast in forecasts if forecast.stage == largest), None)
    time = f" (about {format_duration(3600 * hours * low)} to {format_duration(3600 * hours * high)})" if hours else ""
    lines.append(
        f"cost: {low:.1f} to {high:.1f} runs of {largest}{time}, of which the confirmation on new seeds takes "
        "{:.1f} to {:.1f}. The table counts every job; those that are not needed end at once.".format(
            *tuning.confirmation_cost
        )
    )
    return "\n".join(map(escape_control_characters, lines))
