"""Convert the harness's samples to per-item records, and aggregate those to scores with confidence intervals."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from numbers import Real
from statistics import fmean
from typing import Any

import numpy as np
from lm_eval.api import metrics as aggregations

from llama_c4.analysis.tasks.harness_model import TIE_BREAK
from llama_c4.results.grouping import group_by
from llama_c4.results.runs.evaluations import ANSWER_BITS, Item, Kind, Score, compute_digest, compute_ratios
from llama_c4.results.stats.sampling_error import Estimate, estimate_mean

_ACCURACIES = ("acc", "acc_norm", "acc_bytes", "acc_mutual_info")
_SCALES = {
    aggregations.mean: 1.0,
    aggregations.perplexity: -1.0,
    aggregations.weighted_perplexity: -1.0,
    aggregations.bits_per_byte: -1 / math.log(2),
}
"""The aggregations that are a ratio of sums, or its exponential → the factor of the items' numerators."""

Sample = Mapping[str, Any]


def build_items(name: str, task: Any, samples: Sequence[Sample], truncated: Collection[tuple[str, ...]]) -> list[Item]:
    """Build one record per document from the harness's samples, of which there is one per document and filter."""
    items: dict[int, dict[str, Any]] = {}
    for sample in samples:
        doc_id = sample["doc_id"]
        if doc_id not in items:
            items[doc_id] = _start_item(name, sample, truncated)
        item = items[doc_id]

        values = {metric: sample[metric] for metric in sample["metrics"]}
        answers: list[int] = []  # the indices of the requests that score a correct answer
        if task.OUTPUT_TYPE == "multiple_choice":
            choices = task.doc_to_choice(sample["doc"])
            answers = _find_answers(task, sample, choices)
            tied_values = _share_ties(task, sample, choices)
            item |= {"choices": len(choices), "answers": answers, "tie": bool(tied_values)}
            values |= tied_values
        elif task.OUTPUT_TYPE == "loglikelihood" and len(sample["arguments"]) == 1:
            answers = [0]

        for metric, value in values.items():
            scale = _SCALES.get(_get_aggregation(task, metric))
            if scale is None:  # not a ratio of sums, so only the harness can aggregate it
                continue
            key = _name_metric(metric, sample["filter"])
            if _is_finite(value):
                item["metrics"][key] = scale * float(value)
            elif isinstance(value, tuple | list) and all(map(_is_finite, value)):  # numerator and denominator
                item["metrics"][key] = [scale * float(value[0]), float(value[1])]

        if answers:
            item["metrics"][ANSWER_BITS] = _compute_answer_bits(item, sample, answers)
    return list(items.values())


def _start_item(name: str, sample: Sample, truncated: Collection[tuple[str, ...]]) -> dict[str, Any]:
    """Build the record of a document of the task `name`, still without metrics."""
    arguments = sample["arguments"]  # per request: (context, continuation), (text,) or (prompt, options)
    request_texts = []
    for request in arguments:
        request_texts.append(tuple(argument for argument in request if isinstance(argument, str)))
    return {
        "task": name,
        "doc_id": sample["doc_id"],
        "doc_hash": sample["doc_hash"][:16],
        "prompt_hash": compute_digest([arguments, sample["target_hash"]]),
        "responses": [responses[0] for responses in sample["resps"]],
        "choices": None,
        "tie": False,
        "truncated": any(texts in truncated for texts in request_texts),
        "metrics": {},
    }


def _compute_answer_bits(item: Item, sample: Sample, answers: Sequence[int]) -> float:
    """Compute the mean loss of the correct answers, in bits per byte."""
    bits_per_byte = []
    for answer in answers:
        log_likelihood = item["responses"][answer][0]
        answer_text = sample["arguments"][answer][1]
        bits_per_byte.append(-log_likelihood / math.log(2) / len(answer_text.encode()))
    return fmean(bits_per_byte)


def _find_answers(task: Any, sample: Sample, choices: Sequence[str]) -> list[int]:
    """Find the indices of the correct choices. A task with its own `process_results` may have a dummy target."""
    if task.config.process_results is not None:
        # Let each choice win in turn, and see which wins the task counts as correct.
        outcomes = [_process_with_winner(task, sample, choice, margin=1e6) for choice in range(len(choices))]
        return [choice for choice, outcome in enumerate(outcomes) if outcome.get("acc") == 1]

    target = task.doc_to_text(sample["doc"]) if task.multiple_input else sample["target"]
    targets = target if isinstance(target, list) else [target]
    indices = []
    for answer in targets:  # the text of a choice, or its index
        if isinstance(answer, str) and answer in choices:
            indices.append(choices.index(answer))
        else:
            indices.append(answer)
    return [index for index in range(len(choices)) if index in indices]


def _share_ties(task: Any, sample: Sample, choices: Sequence[str]) -> dict[str, float]:
    """Average each metric over the choices that tie for the best score under that metric's normalization."""
    values = np.array([response[0] for response in sample["filtered_resps"]])
    conditional = values[: len(choices)]
    unconditional = values[len(choices) :]  # the harness requests these only for acc_mutual_info
    num_characters = [max(1, len(str(choice))) for choice in choices]
    num_bytes = [max(1, len(str(choice).encode())) for choice in choices]
    normalized = {
        "acc_norm": conditional / num_characters,
        "acc_bytes": conditional / num_bytes,
        "acc_mutual_info": conditional - unconditional if len(unconditional) == len(choices) else conditional,
    }

    tolerance = 2 * TIE_BREAK * (1 + np.abs(values).max())  # covers the noise of `HarnessModel.loglikelihood`
    shared = {}
    for metric in sample["metrics"]:
        scores = normalized.get(metric, conditional)
        best = np.flatnonzero(scores >= scores.max() - tolerance).tolist()
        if len(best) > 1 and _is_finite(sample[metric]):
            margin = 1e4 * tolerance  # still decisive after a division by the length
            outcomes = [_process_with_winner(task, sample, choice, margin) for choice in best]
            shared[metric] = fmean(outcome[metric] for outcome in outcomes)
    return shared


def _process_with_winner(task: Any, sample: Sample, winner: int, margin: float) -> Mapping[str, Any]:
    """Compute an item's metrics with the log-likelihoods of all other choices lowered by `margin`."""
    num_choices = len(task.doc_to_choice(sample["doc"]))
    lowered = []
    for index, (value, is_greedy) in enumerate(sample["filtered_resps"]):
        if index != winner and index < num_choices:
            value -= margin
        lowered.append((value, is_greedy))
    with np.errstate(all="ignore"):  # the task's other metrics may divide by a probability that is now 0
        return task.process_results(sample["doc"], lowered)


def build_scores(
    loaded: Mapping[str, Any], items: Sequence[Item], harness_scores: Mapping[str, Mapping[str, Any]]
) -> tuple[Score, ...]:
    """Aggregate items to the scores of groups, followed by those of their tasks.

    Args:
        loaded: The tasks and groups, as returned by `TaskManager.load`.
        harness_scores: The harness's results, which supply the metrics that are not a ratio of sums, such as F1.
    """
    ratios = compute_ratios(items)
    items_by_task = defaultdict(list, group_by(items, lambda item: item["task"]))

    def build_score(name: str, metric: str, weights: dict[str, float], kind: Kind, is_higher: bool | None) -> Score:
        """Build the score of a task or group. `weights` maps each of its tasks to its share; they sum to 1."""
        members = [item for task in weights for item in items_by_task[task]]
        if kind == "other":
            harness_key = metric if "," in metric else f"{metric},none"
            harness_value = harness_scores.get(name, {}).get(harness_key, math.nan)
            estimate = Estimate(float(harness_value) if _is_finite(harness_value) else math.nan, None)
        else:
            parts = [ratios[task, metric] for task in weights]
            estimate = estimate_mean(parts, list(weights.values()), is_proportion=kind == "proportion")

        numbers = np.array([estimate.value, *(estimate.interval or ())])
        if kind == "exp":
            with np.errstate(over="ignore"):
                numbers = np.exp(numbers)
        value, *interval = numbers.tolist()

        chance = _compute_chance(weights, items_by_task) if metric in _ACCURACIES else None

        return Score(
            task=name,
            metric=metric,
            value=value if math.isfinite(value) else None,
            interval=(interval[0], interval[1]) if interval and math.isfinite(sum(interval)) else None,
            chance=chance,
            items=len(members),
            ties=sum(item["tie"] for item in members),
            truncated=sum(item["truncated"] for item in members),
            kind=kind,
            higher_is_better=is_higher,
            weights=weights,
            is_subtask=False,
        )

    task_scores: dict[tuple[str, str], Score] = {}
    for name, task in loaded["tasks"].items():
        for metric, kind, is_higher in _list_metrics(task, items_by_task[name], harness_scores[name]):
            task_scores[name, metric] = build_score(name, metric, {name: 1.0}, kind, is_higher)

    group_scores = []
    grouped_tasks: set[str] = set()
    for name, group in loaded["groups"].items():
        for metric, scores, weights in _list_group_metrics(group, task_scores.values()):
            kind = _combine_kinds({score.kind for score in scores})
            group_scores.append(build_score(name, metric, weights, kind, scores[0].higher_is_better))
            grouped_tasks.update(weights)

    marked_task_scores = [replace(score, is_subtask=score.task in grouped_tasks) for score in task_scores.values()]
    return (*group_scores, *marked_task_scores)


def _list_group_metrics(
    group: Any, task_scores: Collection[Score]
) -> Iterator[tuple[str, list[Score], dict[str, float]]]:
    """Yield each metric that a group aggregates, with the scores and the weights of its tasks.

    Tasks of 100 and 300 items weigh 0.25 and 0.75 if the group sets `weight_by_size`, and otherwise 0.5 each.
    """
    weight_by_size = {config.metric: config.weight_by_size for config in group.aggregate_metric_list or ()}
    if weight_by_size:  # the harness does not know this metric, so weight it like the group's first metric
        weight_by_size[ANSWER_BITS] = next(iter(weight_by_size.values()))

    task_names = {task.task_name for task in group.get_all_tasks()}
    member_scores = [score for score in task_scores if score.task in task_names]
    for metric, scores in group_by(member_scores, lambda score: score.metric).items():
        is_weighted = weight_by_size.get(metric.partition(",")[0])
        if is_weighted is None:  # the group does not aggregate this metric
            continue
        sizes = {score.task: score.items if is_weighted else 1 for score in scores}
        total_size = sum(sizes.values())
        weights = {task: size / total_size for task, size in sizes.items()}
        yield metric, scores, weights


def _combine_kinds(kinds: Collection[Kind]) -> Kind:
    """Determine the kind of a group's score from the kinds of its tasks' scores."""
    # The harness averages the perplexities of a group's tasks, not their logarithms.
    if "exp" in kinds or "other" in kinds:
        return "other"
    if "mean" in kinds:
        return "mean"
    return "proportion"


def _compute_chance(weights: Mapping[str, float], items_by_task: Mapping[str, Sequence[Item]]) -> float | None:
    """Compute the accuracy of guessing at random. Return None if an item has no choices, or no answer is known."""
    items = [item for task in weights for item in items_by_task[task]]
    if not all(item["choices"] for item in items):
        return None
    if not any(item["answers"] for item in items):
        return None

    weighted_chances = []
    for task, weight in weights.items():
        task_chance = fmean(len(item["answers"]) / item["choices"] for item in items_by_task[task])
        weighted_chances.append(weight * task_chance)
    return sum(weighted_chances)


def _list_metrics(
    task: Any, items: Sequence[Item], harness_scores: Mapping[str, Any]
) -> Iterator[tuple[str, Kind, bool | None]]:
    """Yield each metric of a task with its kind, and whether higher is better."""
    for key in harness_scores:
        metric, _, filter_name = key.partition(",")  # such as "acc,none"
        if not filter_name or metric.endswith("_stderr"):
            continue
        name = _name_metric(metric, filter_name)
        aggregation = _get_aggregation(task, metric)
        values = [item["metrics"][name] for item in items if name in item["metrics"]]
        kind: Kind = "mean"
        if not values or not _is_finite(harness_scores[key]):
            kind = "other"
        elif aggregation in (aggregations.perplexity, aggregations.weighted_perplexity):
            kind = "exp"
        elif metric in (*_ACCURACIES, "exact_match", "em") and all(0 <= value <= 1 for value in values):
            kind = "proportion"
        yield name, kind, task.higher_is_better().get(metric)
    if any(ANSWER_BITS in item["metrics"] for item in items):
        yield ANSWER_BITS, "mean", False


def _get_aggregation(task: Any, metric: str) -> Any:
    return task.aggregation().get(metric, aggregations.mean)


def _name_metric(metric: str, filter_name: str) -> str:
    return metric if filter_name == "none" else f"{metric},{filter_name}"


def _is_finite(value: Any) -> bool:
    return isinstance(value, Real | np.bool_) and math.isfinite(value)
