"""Convert the harness's samples to per-item records, and aggregate those to scores with confidence intervals."""

from __future__ import annotations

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
from llama_c4.studies.results.evaluations import ANSWER_BITS, Item, Kind, Score, compute_digest, compute_ratios
from llama_c4.studies.stats.sampling_error import Estimate, estimate_mean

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
        arguments = sample["arguments"]
        item = items.setdefault(
            sample["doc_id"],
            {
                "task": name,
                "doc_id": sample["doc_id"],
                "doc_hash": sample["doc_hash"][:16],
                "prompt_hash": compute_digest([arguments, sample["target_hash"]]),
                "responses": [responses[0] for responses in sample["resps"]],
                "choices": None,
                "tie": False,
                "truncated": any(tuple(a for a in texts if isinstance(a, str)) in truncated for texts in arguments),
                "metrics": {},
            },
        )
        values, answers = {metric: sample[metric] for metric in sample["metrics"]}, []
        if task.OUTPUT_TYPE == "multiple_choice":
            choices = task.doc_to_choice(sample["doc"])
            answers = _find_answers(task, sample, choices)
            shared = _share_ties(task, sample, choices)
            item |= {"choices": len(choices), "answers": answers, "tie": bool(shared)}
            values |= shared
        elif task.OUTPUT_TYPE == "loglikelihood" and len(arguments) == 1:
            answers = [0]
        for metric, value in values.items():
            scale = _SCALES.get(_get_aggregation(task, metric))
            if scale is not None and _is_finite(value):
                item["metrics"][_name_metric(metric, sample["filter"])] = scale * float(value)
            elif scale is not None and isinstance(value, tuple | list) and all(map(_is_finite, value)):
                item["metrics"][_name_metric(metric, sample["filter"])] = [scale * float(value[0]), float(value[1])]
        if answers:
            bits = (-item["responses"][i][0] / math.log(2) / len(arguments[i][1].encode()) for i in answers)
            item["metrics"][ANSWER_BITS] = fmean(bits)
    return list(items.values())


def _find_answers(task: Any, sample: Sample, choices: Sequence[str]) -> list[int]:
    """Find the indices of the correct choices. A task with its own `process_results` may have a dummy target."""
    if task.config.process_results is not None:
        outcomes = [_process_with_winner(task, sample, choice, 1e6) for choice in range(len(choices))]
        return [choice for choice, outcome in enumerate(outcomes) if outcome.get("acc") == 1]
    target = task.doc_to_text(sample["doc"]) if task.multiple_input else sample["target"]
    targets = target if isinstance(target, list) else [target]
    indices = [choices.index(target) if isinstance(target, str) and target in choices else target for target in targets]
    return [index for index in range(len(choices)) if index in indices]


def _share_ties(task: Any, sample: Sample, choices: Sequence[str]) -> dict[str, float]:
    """Average each metric over the choices that tie for the best score under that metric's normalization."""
    values = np.array([response[0] for response in sample["filtered_resps"]])
    conditional, unconditional = values[: len(choices)], values[len(choices) :]
    normalized = {
        "acc_norm": conditional / [max(1, len(str(choice))) for choice in choices],
        "acc_bytes": conditional / [max(1, len(str(choice).encode())) for choice in choices],
        "acc_mutual_info": conditional - unconditional if len(unconditional) == len(choices) else conditional,
    }
    shared, tolerance = {}, 2 * TIE_BREAK * (1 + np.abs(values).max())
    for metric in sample["metrics"]:
        scores = normalized.get(metric, conditional)
        best = np.flatnonzero(scores >= scores.max() - tolerance).tolist()
        if len(best) > 1 and _is_finite(sample[metric]):
            margin = 1e4 * tolerance  # still decisive after a division by the length
            shared[metric] = fmean(_process_with_winner(task, sample, choice, margin)[metric] for choice in best)
    return shared


def _process_with_winner(task: Any, sample: Sample, winner: int, margin: float) -> Mapping[str, Any]:
    """Compute an item's metrics with the log-likelihoods of all other choices lowered by `margin`."""
    responses, num_choices = sample["filtered_resps"], len(task.doc_to_choice(sample["doc"]))
    lowered = [
        (value - margin * (index != winner and index < num_choices), is_greedy)
        for index, (value, is_greedy) in enumerate(responses)
    ]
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
    ratios, items_by_task = compute_ratios(items), defaultdict(list)
    for item in items:
        items_by_task[item["task"]].append(item)

    def build_score(name: str, metric: str, weights: dict[str, float], kind: Kind, is_higher: bool | None) -> Score:
        members = [item for task in weights for item in items_by_task[task]]
        if kind == "other":
            value = harness_scores.get(name, {}).get(metric if "," in metric else f"{metric},none", math.nan)
            estimate = Estimate(float(value) if _is_finite(value) else math.nan, None)
        else:
            parts = [ratios[task, metric] for task in weights]
            estimate = estimate_mean(parts, list(weights.values()), is_proportion=kind == "proportion")
        numbers = np.array([estimate.value, *(estimate.interval or ())])
        with np.errstate(over="ignore"):
            value, *interval = (np.exp(numbers) if kind == "exp" else numbers).tolist()
        chance = None
        if (
            metric in _ACCURACIES
            and all(item["choices"] for item in members)
            and any(item["answers"] for item in members)
        ):
            chance = sum(
                weight * fmean(len(item["answers"]) / item["choices"] for item in items_by_task[task])
                for task, weight in weights.items()
            )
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

    task_scores = {
        (name, metric): build_score(name, metric, {name: 1.0}, kind, is_higher)
        for name, task in loaded["tasks"].items()
        for metric, kind, is_higher in _list_metrics(task, items_by_task[name], harness_scores[name])
    }
    group_scores = []
    for name, group in loaded["groups"].items():
        by_size = {config.metric: config.weight_by_size for config in group.aggregate_metric_list or ()}
        by_size |= {ANSWER_BITS: next(iter(by_size.values()))} if by_size else {}
        tasks = {task.task_name for task in group.get_all_tasks()}
        for metric in dict.fromkeys(metric for task, metric in task_scores if task in tasks):
            if (is_weighted := by_size.get(metric.partition(",")[0])) is None:
                continue
            scores = [score for key, score in task_scores.items() if key[0] in tasks and key[1] == metric]
            sizes = {score.task: score.items if is_weighted else 1 for score in scores}
            kinds = {score.kind for score in scores}
            # The harness averages the perplexities of a group's tasks, not their logarithms.
            kind = "other" if kinds & {"exp", "other"} else "mean" if "mean" in kinds else "proportion"
            weights = {task: size / sum(sizes.values()) for task, size in sizes.items()}
            group_scores.append(build_score(name, metric, weights, kind, scores[0].higher_is_better))  # type: ignore[arg-type]
    grouped = {task for score in group_scores for task in score.weights}
    return (*group_scores, *(replace(score, is_subtask=score.task in grouped) for score in task_scores.values()))


def _list_metrics(
    task: Any, items: Sequence[Item], harness_scores: Mapping[str, Any]
) -> Iterator[tuple[str, Kind, bool | None]]:
    """Yield each metric of a task with its kind, and whether higher is better."""
    for key in harness_scores:
        metric, _, filter_name = key.partition(",")
        if not filter_name or metric.endswith("_stderr"):
            continue
        name, aggregation = _name_metric(metric, filter_name), _get_aggregation(task, metric)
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
