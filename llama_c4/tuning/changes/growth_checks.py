"""Check that a stored study can take a new definition, and adjust its error rates."""

import math
from collections.abc import Collection, Mapping
from dataclasses import replace

from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import diff_settings
from llama_c4.launch.campaign.schema import CampaignDefinition
from llama_c4.results.stats.multiple_comparisons import EXTENDED_CONFIDENCE
from llama_c4.tuning.changes.growth import NEW_FOLDER_HINT, describe_other_baseline
from llama_c4.tuning.planner import Outcomes, Stage, Tuning, plan_study

_COST_TOLERANCE = 1e-9
_RULE_KEYS = ("predict", "rounds", "interactions", "tie", "max_ties")
_LARGER_ONLY_HINT = (
    "Each search starts from the optima before it, so a study grows only by larger sizes and token budgets. Remove it, "
    f"or {NEW_FOLDER_HINT}"
)


def check_definition(stored: Tuning, outcomes: Outcomes, definition: CampaignDefinition) -> None:
    """Raise ConfigError if a definition has another rule or baseline, or stages or seeds that a study cannot take."""
    changes = diff_settings(_select_rule(stored.definition), _select_rule(definition))
    if changes:
        raise ConfigError(
            f"{'; '.join(changes.values())}: a study tunes all its arms and sizes by one rule. Keep the stored value, "
            f"or {NEW_FOLDER_HINT}."
        )
    first_arm = next(iter(definition.arms))
    if first_arm != stored.baseline:
        raise ConfigError(describe_other_baseline(first_arm, stored.baseline))
    _check_new_stages(stored, outcomes, definition)
    _check_seeds_are_kept(outcomes, definition)


def _select_rule(definition: CampaignDefinition) -> dict[str, object]:
    rule = {f"search.{key}": getattr(definition.search, key) for key in _RULE_KEYS}
    return {**rule, "seeds": list(definition.seeds or ())}


def _check_seeds_are_kept(outcomes: Outcomes, definition: CampaignDefinition) -> None:
    for key, outcome in outcomes.items():
        if key.role != "confirm" or outcome.state == "failed" or key.stage not in definition.stages:
            continue
        seeds = definition.list_arms(key.stage).get(key.arm)
        if seeds is not None and key.seed not in seeds:
            raise ConfigError(
                f"seed {key.seed} is removed, but {key.arm} at {key.stage} already has a result on it. Choosing seeds "
                "by their results would invalidate the CIs, so list it again."
            )


def _check_new_stages(stored: Tuning, outcomes: Outcomes, definition: CampaignDefinition) -> None:
    """Raise ConfigError if a stage is inserted, or if a larger size would change the finished searches."""
    for name in definition.stages.keys() & stored.stages.keys():
        inserted = set(definition.list_ancestors(name)) - set(stored.definition.list_ancestors(name))
        if inserted:
            raise ConfigError(f"stages.{min(inserted)}: is inserted before {name}. {_LARGER_ONLY_HINT}.")
    new_sizes = [name for name in definition.stages if definition.find_size(name) not in stored.stages]
    if not new_sizes:
        return
    if stored.search.predict:
        raise ConfigError(
            f"{' '.join(definition.stages[new_sizes[0]].overrides)}: under --predict, the study's largest size was not "
            f"searched, so a larger one has no optimum to extrapolate from. Remove this size, or {NEW_FOLDER_HINT}."
        )
    plan = plan_study(stored, outcomes)
    is_binding = any(search.result and search.result.is_over_budget for search in plan.searches.values())
    assert definition.search is not None
    if is_binding and definition.search.budget is not None:
        raise ConfigError(
            f"--budget {stored.search.budget:g} has cut a search short, and it counts runs of the largest size. Adding "
            "a size would therefore change finished searches. First repeat the command without that size and "
            "with a higher --budget, or lift the limit with --budget inf."
        )


def check_stage_names(stored: Tuning, stages: Mapping[str, Stage]) -> None:
    """Raise ConfigError if a stage is renamed, because its runs are stored under its name."""
    removed = {(old.parameters, old.tokens): name for name, old in stored.stages.items() if name not in stages}
    for name, stage in stages.items():
        old_name = removed.get((stage.parameters, stage.tokens))
        if old_name is not None:
            raise ConfigError(
                f"stages.{name}: has the size of {old_name}, whose runs would train again. Keep that name."
            )


def check_stage_order(definition: CampaignDefinition, stages: Mapping[str, Stage], *, is_started: bool) -> None:
    """Raise ConfigError unless the sizes, and the token budgets of each size, ascend."""
    for name, stage in stages.items():
        ancestors = definition.list_ancestors(name)
        if not ancestors:
            continue
        unit = "tokens" if definition.stages[name].longer_than else "parameters"
        own_count = getattr(stage, unit)
        previous_count = getattr(stages[ancestors[-1]], unit)
        if own_count > previous_count:
            continue
        hint = _LARGER_ONLY_HINT if is_started else "List the sizes and token budgets in ascending order"
        overrides = " ".join(definition.stages[name].overrides)
        raise ConfigError(f"{overrides} has {own_count:,} {unit}, but follows one with {previous_count:,}. {hint}.")


def check_own_budgets(definition: CampaignDefinition, stages: Mapping[str, Stage]) -> None:
    """Raise ConfigError if an arm has a budget of its own in a study with several token budgets."""
    if not any(stage.longer_than for stage in definition.stages.values()):
        return
    for stage in stages.values():
        if stage.own_tokens:
            arm, tokens = next(iter(stage.own_tokens.items()))
            raise ConfigError(
                f"the arm {arm} has a budget of its own ({tokens:,} tokens instead of {stage.tokens:,}), so it cannot "
                f"follow a list of token budgets. Remove the list or the arm's budget, or {NEW_FOLDER_HINT}."
            )


def check_budget(tuning: Tuning, stored: Tuning | None, outcomes: Outcomes, changed_arms: Collection[str]) -> None:
    """Raise ConfigError if the budget does not cover one round per stage and the rounds that are already chosen.

    The searches of `changed_arms` start again, so their earlier rounds cost nothing.
    """
    budget = tuning.search.budget
    if budget is None:
        return
    shortfalls = {}
    for arm in tuning.definition.arms:
        shortfalls[arm] = tuning.compute_first_round_cost(arm, tuning.list_stages(arm)) - tuning.search_budget
    if stored is not None:
        old_runs = []
        for key in plan_study(stored, outcomes).runs:
            is_kept = key.stage in tuning.list_stages(key.arm) and key.arm not in changed_arms
            if key.role == "tuning" and is_kept:
                old_runs.append(key)
        new_runs = set(plan_study(tuning, outcomes).runs)
        for arm in {key.arm for key in old_runs if key not in new_runs}:
            own_runs = [key for key in old_runs if key.arm == arm]
            spent = sum(tuning.compute_run_cost(key.stage, arm=arm) for key in own_runs)
            started_stages = list({key.stage for key in own_runs})
            shortfalls[arm] += max(0.0, spent - tuning.compute_first_round_cost(arm, started_stages))
    shortfall = max(shortfalls.values())
    if shortfall > _COST_TOLERANCE:
        needed = math.ceil(budget + shortfall * len(shortfalls) - _COST_TOLERANCE)
        hint = "Raise it" if stored else "Raise it, use fewer seeds, or add --no-speedup or --predict"
        raise ConfigError(
            f"--budget {budget:g}: expected at least {needed} runs of the largest size, of which the confirmation may "
            f"need {tuning.confirmation_cost:.1f} and the arms get equal shares of the rest. {hint}."
        )


def adjust_confidence(tuning: Tuning, stored: Tuning, outcomes: Outcomes) -> Tuning:
    """Raise the confidence level of the stages that get more seeds after a comparison there has finished."""
    plan = plan_study(stored, outcomes)
    stages = dict(tuning.stages)
    for name, stage in stored.stages.items():
        if name not in stages:
            continue
        old_seeds = stored.definition.list_arms(name)
        new_seeds = tuning.definition.list_arms(name)
        has_more_seeds = any(set(new_seeds.get(arm, ())) - set(seeds) for arm, seeds in old_seeds.items())
        num_confirmed = sum(plan.is_confirmed(name, arm) for arm in old_seeds)
        confidence = EXTENDED_CONFIDENCE if has_more_seeds and num_confirmed > 1 else stage.confidence
        stages[name] = replace(stages[name], confidence=confidence)
    return replace(tuning, stages=stages)
