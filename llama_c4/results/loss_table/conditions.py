"""Derive a recipe's corpus, size and budget from the cells of its runs, which may be inexact or have stopped early."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from llama_c4.results.loss_table.columns import is_corpus_column, is_optimizer_key
from llama_c4.results.loss_table.costs import is_same_cell, shorten_heading, states_scale
from llama_c4.results.loss_table.rows import parse_number, parse_positive
from llama_c4.results.runs.labels import join_label, parse_label

Cells = Mapping[str, str]


def merge_close_amounts(cells: Sequence[str]) -> list[str]:
    """Replace each cell by the largest that it equals within the token tolerance."""
    levels = {}
    level = ""
    for text in sorted(set(cells), key=lambda text: (parse_positive(text) or 0, text), reverse=True):
        if not is_same_cell(text, level):
            level = text
        levels[text] = level
    return [levels[text] for text in cells]


def read_conditions(
    labels: Sequence[str], losses: Sequence[float], columns: Mapping[str, Sequence[str]]
) -> tuple[dict[str, dict[str, str]], list[str]]:
    """Map each recipe to the largest cells of its finished runs, and return that with warnings.

    Args:
        labels: Each row's recipe.
        losses: Each row's loss. A diverged run stops early, so its counts are not those of its recipe.
        columns: Heading → each row's cell, which may be empty.
    """
    conditions: dict[str, dict[str, str]] = {label: {} for label in labels}
    warnings = []
    for heading, cells in columns.items():
        levels = defaultdict(set)
        texts = cells if is_corpus_column(heading) else merge_close_amounts(cells)
        for label, loss, text in zip(labels, losses, texts, strict=True):
            if text and not math.isnan(loss):
                levels[label].add(text)
        values = sorted(set().union(*levels.values()))
        mixed = [label for label in levels if len(levels[label]) > 1]
        is_result = 2 * len(mixed) > len(levels) and all(map(parse_positive, values))
        if len(values) < 2 or is_result:
            continue

        for label, own_texts in levels.items():
            # A run can stop before its budget, and a recipe must not compete with recipes of less compute.
            conditions[label][heading] = max(own_texts, key=lambda text: (parse_positive(text) or 0, text))
        if is_corpus_column(heading):
            warnings.append(
                f"runs differ in {heading} ({values[0]!r}, {values[1]!r}), so their validation losses are comparable "
                "only if they were measured on the same tokens"
            )
        elif mixed:
            warnings.append(f"the finished runs of {min(mixed)!r} differ in {heading!r}, but are averaged")
    return conditions, warnings


def choose_scales(conditions: Mapping[str, Cells]) -> tuple[dict[str, Cells], list[str]]:
    """Map each recipe to the conditions that decide its scale, and return that with a warning that names them.

    A recipe that lacks one of them joins the most common scale that fits what is known of it.
    """
    headings = sorted({heading for cells in conditions.values() for heading in cells})
    headings = [heading for heading in headings if _can_split(heading, conditions)]
    if not headings:
        return {}, []

    stated = {}
    for label, cells in conditions.items():
        stated[label] = {heading: cells[heading] for heading in headings if heading in cells}
    known = {label: _list_scale_parts(label) + tuple(cells.items()) for label, cells in stated.items()}
    complete = Counter(known[label] for label in stated if len(stated[label]) == len(headings))
    scales: dict[str, Cells] = dict(stated)
    for label, cells in stated.items():
        if len(cells) < len(headings) and complete:
            *_, nearest = max((len(set(scale) & set(known[label])), count, scale) for scale, count in complete.items())
            scales[label] = dict(nearest) | cells

    warning = f"read as a size or budget, which can split a report into scales: {', '.join(map(repr, headings))}"
    if scales != stated:
        warning += " (a recipe without a value gets the most common)"
    return scales, [f"{warning}; to rank all recipes together, remove such a column from the table"]


def _can_split(heading: str, conditions: Mapping[str, Cells]) -> bool:
    """Check whether a column states several sizes or budgets, one of which still compares all methods.

    A column that separates the methods may be their result, such as the steps to a target loss, so it gets a caveat.
    """
    methods = defaultdict(set)
    for label, cells in conditions.items():
        if heading in cells and states_scale(shorten_heading(heading), cells[heading]):
            methods[cells[heading]].add(_read_method(label))
    return len(methods) > 1 and set().union(*methods.values()) in methods.values()


def _read_method(label: str) -> str:
    """Select the optimizer in a label, or else its parts that are neither numbers nor a size."""
    parts = {key: text for key, text in parse_label(label).items() if not states_scale(key, text)}
    optimizer = {key: text for key, text in parts.items() if text is ... or is_optimizer_key(key)}
    return join_label(optimizer or {key: text for key, text in parts.items() if parse_number(text) is None})


def _list_scale_parts(label: str) -> tuple[tuple[str, str], ...]:
    return tuple((key, str(text)) for key, text in parse_label(label).items() if states_scale(key, text))


def place_diverged_runs(
    runs: Sequence[tuple[str, str]], losses: Sequence[float], sizes: list[dict[str, float]]
) -> None:
    """Replace, in `sizes`, the tokens at which a run diverged by a larger budget of the finished runs of its size.

    It gets a budget at which its recipe lacks its seed, if possible one that the recipe's other seeds have.

    Args:
        runs: Each row's recipe and seed.
    """
    models = [
        (_list_scale_parts(recipe), size.get("parameters")) for (recipe, _), size in zip(runs, sizes, strict=True)
    ]
    budgets: dict[object, Counter[float]] = defaultdict(Counter)
    finished = set()
    taken = set()
    for (recipe, seed), model, size, loss in zip(runs, models, sizes, losses, strict=True):
        taken.add((recipe, seed, model, size.get("tokens")))
        if not math.isnan(loss):
            budgets[model][size["tokens"]] += 1
            finished.add((recipe, model, size["tokens"]))

    for (recipe, seed), model, size in zip(runs, models, sizes, strict=True):
        free = [tokens for tokens in budgets[model] if (recipe, seed, model, tokens) not in taken]
        free = [tokens for tokens in free if tokens > size.get("tokens", 0)]
        if free and size.get("tokens") not in budgets[model]:
            *_, tokens = max(((recipe, model, tokens) in finished, budgets[model][tokens], tokens) for tokens in free)
            size["tokens"] = tokens
            taken.add((recipe, seed, model, tokens))
