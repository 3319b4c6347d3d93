"""Explain why the searches behind a study's verdicts have no bracket, and build the command that continues them."""

import math
import os
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from llama_c4.config.formatting import quote_path
from llama_c4.config.overrides.from_config import format_override
from llama_c4.results.descriptions import join_words
from llama_c4.results.ladder_search import DEFAULT_SPAN, Axis, Candidate, SizeResult
from llama_c4.results.report.plotting.axis_names import name_setting
from llama_c4.tuning.planner import RunKey, find_unbracketed_search
from llama_c4.tuning.presentation.tables import Names, select_verdict_rows
from llama_c4.tuning.request import SIZE_KEYS, parse_key, spell_arm
from llama_c4.tuning.results import TuningResults
from llama_c4.tuning.size_names import name_stage
from llama_c4.tuning.templates import name_change

_BUDGET_FACTOR = 2


class Advice(NamedTuple):
    """Some sentences, and any command that they introduce."""

    text: str
    command: str = ""


@dataclass
class _Remedy:
    """The changes of a study that let its searches continue.

    Attributes:
        bounds: Key → its new bounds, for all arms.
        moved_arms: The arms that start again from their best run at the smallest size.
    """

    bounds: dict[str, list[float | None]] = field(default_factory=dict)
    moved_arms: set[str] = field(default_factory=set)
    raises_budget: bool = False
    retries: bool = False


def describe_continuation(results: TuningResults, names: Names, folder: Path) -> list[Advice]:
    """Describe the searches of a finished study that have ended early. `folder` is its name in a command."""
    if not results.is_finished:
        return []
    remedy = _Remedy()
    settings_by_cause: dict[tuple[str, str], dict[str, None]] = {}
    is_cut_short = False
    for stage, arm in _list_deciding_searches(results):
        search = results.plan.get_result(stage, arm)
        is_cut_short |= search is not None and search.is_over_budget
        if unbracketed := find_unbracketed_search(results.tuning, results.plan, stage, arm):
            searched_stage, keys = unbracketed
            for key in keys:
                cause = _add_remedy(remedy, results, searched_stage, arm, key)
                settings_by_cause.setdefault((arm, cause), {})[name_setting(key)] = None

    sentences = []
    for (arm, cause), settings in settings_by_cause.items():
        sentences.append(f"{names[arm]} has no bracket for the {join_words(list(settings))}: {cause}.")
    if is_cut_short and not remedy.raises_budget:  # it has only prevented a finer step
        sentences.append("The budget has cut a search short.")
        remedy.raises_budget = True
    if not sentences:
        return []
    causes = [Advice(sentence) for sentence in sentences]
    command = _format_command(results, remedy, folder)
    if not command:
        return causes
    if folder == results.study.folder and not os.access(folder, os.W_OK):
        return [*causes, Advice("For the command that continues, run `llama-c4 report` on a writable copy.")]
    action = "Fix the error, and continue" if remedy.retries else "Continue"
    return [*causes, Advice(f"{action} the search:", command)]


def _list_deciding_searches(results: TuningResults) -> list[tuple[str, str]]:
    """List the (stage, arm) pairs that the verdicts compare."""
    searches = []
    for row in select_verdict_rows(results):
        searches += [(row.stage, results.reference), (row.stage, row.arm)]
    return list(dict.fromkeys(searches))


def _get_search(results: TuningResults, stage: str, arm: str) -> tuple[SizeResult, Candidate, dict[str, Axis]]:
    """Return a completed search, its best run, and key → its axis with the final step."""
    search = results.plan.get_result(stage, arm)
    assert search is not None and search.best is not None
    axes = results.tuning.stages[stage].axes[arm]
    return search, search.best, {axis.key: replace(axis, is_fine=axis.key in search.fine_keys) for axis in axes}


def _add_remedy(remedy: _Remedy, results: TuningResults, stage: str, arm: str, key: str) -> str:
    """Add what continues an arm's search on one axis, if anything does, and return why it has ended."""
    search, best, axes = _get_search(results, stage, arm)
    axis = axes[key]
    neighbors = {direction: best.move(axis, direction) for direction in (-1, 1)}
    for direction, neighbor in neighbors.items():
        if neighbor == best:
            return _widen(remedy, results, arm, axis, best.settings[key], direction)

    if any(neighbor not in search.losses for neighbor in neighbors.values()):
        if search.is_over_budget:
            remedy.raises_budget = True
            return "the budget ran out"
        if _needs_other_start(results, arm, key):
            remedy.moved_arms.add(arm)
            return "the rounds ran out"
        size = name_stage(results.study, stage)
        return f"the rounds ran out at {size}, so only a study that starts from its best settings there can continue"

    (seed,) = results.tuning.list_seeds(stage, arm, "tuning")
    outcomes = results.ledger.collect_outcomes(with_retried=True)
    states = {outcomes[RunKey(stage, arm, "tuning", run.values, seed)].state for run in neighbors.values()}
    if "failed" in states:
        remedy.retries = True
        return "a neighbor of the best run has failed"
    return "a neighbor of the best run stopped early, and would do so again"


def _widen(remedy: _Remedy, results: TuningResults, arm: str, axis: Axis, best: float, direction: int) -> str:
    """Move the lower (direction -1) or upper (+1) bound that an arm's best value is at, and return the cause."""
    side = 0 if direction < 0 else 1
    bound = _extend_bound(results, axis, best, direction)
    own_bounds = (bound, axis.bounds[1]) if direction < 0 else (axis.bounds[0], bound)
    # The stored values omit those of the lattice that are invalid. A lattice of integers also ends by itself.
    has_invalid_neighbor = replace(axis, allowed=()).step(best, direction) != best
    if has_invalid_neighbor or replace(axis, allowed=(), bounds=own_bounds).step(best, direction) == best:
        return f"the best value, {best:g}, is the last valid one, so no search can continue"

    moves_start = _needs_other_start(results, arm, axis.key)
    if moves_start:
        remedy.moved_arms.add(arm)
    if axis.bounds[side] is not None or not moves_start:  # a default bound moves with the start
        bounds = remedy.bounds.setdefault(axis.key, list(axis.bounds))
        earlier = bounds[side]
        if earlier is None or (bound - earlier) * direction > 0:
            bounds[side] = bound
    return f"the best value, {best:g}, is at a bound"


def _extend_bound(results: TuningResults, axis: Axis, best: float, direction: int) -> float:
    """Choose a bound that is `DEFAULT_SPAN` beyond a best value. It applies to all arms, so it must narrow no range."""
    position = axis.to_log(best) + direction * math.log(DEFAULT_SPAN)
    value = axis.from_log(position)
    if direction < 0:
        value = float(f"{value:.3g}")
    elif value in axis.scale:
        value = round(value, axis.scale.count_decimals(value))
    candidates = [value if value in axis.scale else best]  # a beta may have reached 0 or 1
    for axes in results.tuning.stages[results.tuning.ladder[0]].axes.values():
        candidates += [other.values[0 if direction < 0 else -1] for other in axes if other.key == axis.key]
    return min(candidates) if direction < 0 else max(candidates)


def _needs_other_start(results: TuningResults, arm: str, key: str) -> bool:
    """Check whether an arm's first search, from which all others start, has too few rounds to continue on an axis."""
    tuning = results.tuning
    stage = tuning.ladder[0]
    search, best, axes = _get_search(results, stage, arm)
    if key not in search.unbracketed or _name_sizes(results, [arm]) is None:
        return False
    # A round moves one setting by a factor of 2.
    distance = sum(abs(axis.to_log(best.settings[name]) - axis.to_log(axis.start)) for name, axis in axes.items())
    has_all_neighbors = all(best.move(axes[key], direction) in search.losses for direction in (-1, 1))
    has_used_half = distance / math.log(2) > tuning.count_rounds(stage) / 2
    return distance > 0 and (has_used_half or not has_all_neighbors)


def _name_sizes(results: TuningResults, arms: Sequence[str]) -> list[str] | None:
    """List the overrides that keep `--arm` from adding some arms to further stages; None if no overrides can."""
    tuning = results.tuning
    incomplete = [name for name, stage in tuning.stages.items() if any(arm not in stage.axes for arm in arms)]
    if not incomplete:
        return []
    smallest = tuning.ladder[0]
    overrides = list(tuning.definition.stages[smallest].overrides)
    is_only_size = bool(overrides) and all(parse_key(text) in SIZE_KEYS for text in overrides)
    has_all_budgets = all(tuning.definition.find_size(name) != smallest for name in incomplete)
    return overrides if is_only_size and has_all_budgets else None


def _list_new_starts(results: TuningResults, moved_arms: set[str]) -> dict[str, list[str]]:
    """Return each arm that the command must name → the overrides of its start. The baseline is first."""
    tuning = results.tuning
    stage = tuning.ladder[0]
    starts: dict[str, list[str]] = {}
    for arm, axes in tuning.stages[stage].axes.items():
        template = results.study.templates[stage, arm]
        if arm in moved_arms:
            _, best, _ = _get_search(results, stage, arm)
            overrides = [format_override(*pair) for pair in best.values]
            for pair in best.values:  # the change of a rate includes the rates of the parameter groups that follow it
                overrides += template.changes[name_change(*pair)].overrides
            starts[arm] = list(dict.fromkeys(overrides))
        elif tuning.baseline in moved_arms and template.start.optim.custom_class:
            # It would otherwise take the baseline's new start.
            given_keys = set(map(parse_key, (*tuning.definition.overrides, *tuning.definition.arms[arm])))
            if kept := [format_override(axis.key, axis.start) for axis in axes if axis.key not in given_keys]:
                starts[arm] = kept
    return {tuning.baseline: [], **starts} if len(starts) > 1 else starts


def _format_command(results: TuningResults, remedy: _Remedy, folder: Path) -> str:
    """Format the command that makes some changes; empty if there are none."""
    starts = _list_new_starts(results, remedy.moved_arms)
    arguments = list(_name_sizes(results, list(starts)) or ())
    for arm, overrides in starts.items():
        replaced_keys = set(map(parse_key, overrides))
        kept = [text for text in results.tuning.definition.arms[arm] if parse_key(text) not in replaced_keys]
        arguments += ["--arm", f"{spell_arm(arm)}={shlex.join([*kept, *overrides])}"]
    if remedy.bounds:
        arguments += ["--search", _format_bounds(remedy.bounds)]
    if _undoes_correction(results, remedy):
        arguments.append("run.code_change=restart")
    budget = results.tuning.search.budget
    if remedy.raises_budget and budget is not None:
        arguments += ["--budget", str(math.ceil(_BUDGET_FACTOR * budget))]
    if arguments:  # this command also trains failed runs again
        return f"llama-c4 tune --folder {quote_path(folder)} {shlex.join(arguments)}"
    return f"llama-c4 resume {quote_path(folder)}" if remedy.retries else ""


def _undoes_correction(results: TuningResults, remedy: _Remedy) -> bool:
    """Check whether a remedy returns to bounds or to a start that the user has replaced, which needs a confirmation."""
    for correction in results.study.corrections:
        if correction.kind == "bounds" and (correction.key, correction.old) in remedy.bounds.items():
            return True
        if correction.kind == "start" and correction.arm in remedy.moved_arms:
            _, best, _ = _get_search(results, results.tuning.ladder[0], correction.arm)
            if (correction.key, correction.old) in best.values:
                return True
    return False


def _format_bounds(bounds: Mapping[str, Sequence[float | None]]) -> str:
    entries = []
    for key, pair in bounds.items():
        low, high = ("" if bound is None else f"{bound:.10g}" for bound in pair)
        entries.append(f"{key}={low}:{high}")
    return ",".join(entries)
