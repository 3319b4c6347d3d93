"""The report of a random research history satisfies thirteen invariants, as run folders and as a table.

1. The report neither fails nor rejects its input.
2. Each scale has its own ranking, by mean loss.
3. The counts of runs and seeds agree with the input.

The other ten are the `check_*` functions in `SCALE_CHECKS`.
"""

import json
import math
import random
import re
from collections import Counter
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import fmean

import pytest

from llama_c4.commands.main import main
from llama_c4.results.report.effect_table import MAX_EFFECT_ROWS
from tests.results.report.histories import (
    CONFIG_KEYS,
    OWN_DEFAULTS,
    OWN_FIELDS,
    History,
    Recipe,
    write_folder,
    write_table,
)

SEED = 4243
NUM_HISTORIES = 20
FIELDS = {"name": "optim", "optimizer": "optim", "n_layer": "scale", "num_layers": "scale"}


@dataclass
class ScaleReport:
    """One scale of a report.

    Attributes:
        study: Its JSON.
        opening: The report's first paragraph.
        row: Its row in the overview; empty if the report has one scale.
        section: Its text.
    """

    history: History
    is_table: bool
    study: dict
    opening: str
    row: str
    section: str

    @cached_property
    def recipes(self) -> dict[str, Recipe]:
        """Label → recipe, identified by a loss."""
        by_loss = {loss: recipe for recipe, runs in self.history.runs.items() for loss in runs.values()}
        recipes = {}
        for label, runs in self.study["losses"].items():
            if finite := [loss for loss in runs.values() if isinstance(loss, float)]:
                recipes[label] = by_loss[finite[0]]
        return recipes

    @cached_property
    def ranked(self) -> list[Recipe]:
        return [self.recipes[entry["recipe"]] for entry in self.study["recipes"]]

    @cached_property
    def best(self) -> Recipe:
        return self.ranked[0]

    @cached_property
    def leaders(self) -> dict[str, Recipe]:
        """Optimizer → its best recipe."""
        return {recipe.optim: recipe for recipe in reversed(self.ranked)}

    @cached_property
    def pairs(self) -> list[tuple[Recipe, Recipe]]:
        """The recipe and the reference of each row of the effects."""
        return [(self.recipes[claim["recipe"]], self.recipes[claim["reference"]]) for claim in self.study["claims"]]

    @cached_property
    def runs(self) -> dict[Recipe, list[float | None]]:
        runs = list_visible_runs(self.history, self.is_table)
        return {recipe: losses for recipe, losses in runs.items() if recipe.scale == self.best.scale}

    @cached_property
    def advised(self) -> Recipe | None:
        """The recipe that combines the gains."""
        match = re.search(r"try the best recipe with ([^;]+)", self.study["facts"]["next"])
        if not match:
            return None
        return apply_settings(self.best, dict(re.findall(r"`([\w.]+)=([^`]+)`", match[1])))


def list_visible_runs(history, is_table):
    """Map recipes to their losses. The reader of tables skips unfinished runs."""
    runs = {}
    for recipe in history.runs:
        if losses := history.select_losses(recipe) if is_table else history.runs[recipe]:
            runs[recipe] = list(losses.values())
    return runs


def to_field(key):
    short_key = key.rpartition(".")[2]
    return FIELDS.get(short_key, short_key)


def drop_own_settings(recipe):
    return replace(recipe, **dict.fromkeys(OWN_FIELDS))


def apply_settings(recipe, settings):
    """Apply printed settings to a recipe. Another optimizer starts from the defaults of its own settings."""
    texts = {to_field(key): text for key, text in settings.items()}
    optimizer = texts.get("optim", recipe.optim)
    if optimizer != recipe.optim:
        recipe = replace(drop_own_settings(recipe), optim=optimizer, **OWN_DEFAULTS[optimizer])
    changes = {}
    for field, text in texts.items():
        is_foreign = field in OWN_FIELDS and field not in OWN_DEFAULTS[optimizer]
        if field in CONFIG_KEYS and not is_foreign:
            has_value = re.match(r"\d|true|false", text.lower())
            changes[field] = json.loads(text.lower()) if has_value else None
    return replace(recipe, **changes)


def check_ranking_and_counts(scale):
    assert scale.ranked == scale.history.rank(scale.best.scale)
    for entry, recipe in zip(scale.study["recipes"], scale.ranked, strict=True):
        assert entry["seeds"] == len(scale.history.select_losses(recipe))
    if scale.row:
        num_runs = sum(map(len, scale.runs.values()))
        assert re.search(rf"\| {num_runs}\b(?!\.)", scale.row)


def check_gap_is_that_of_the_two_recipes(scale):
    for claim, pair in zip(scale.study["claims"], scale.pairs, strict=True):
        a, b = map(scale.history.select_losses, pair)
        gaps = [fmean(a.values()) - fmean(b.values())]
        if shared_seeds := a.keys() & b.keys():
            gaps.append(fmean(a[seed] - b[seed] for seed in shared_seeds))
        assert min(abs(claim["costs"] - gap) for gap in gaps) <= 1e-6


def check_winner_is_called_worse_only_after_the_row_of_its_lead(scale):
    for index, (recipe, reference) in enumerate(scale.pairs):
        is_worse = scale.study["claims"][index]["verdict"] == "worse"
        if is_worse and recipe.optim == scale.best.optim != reference.optim:
            assert (scale.leaders[reference.optim], scale.best) in scale.pairs[:index]


def check_each_optimizer_has_a_printed_row_against_the_best(scale):
    for leader in scale.leaders.values():
        assert leader == scale.best or (leader, scale.best) in scale.pairs[:MAX_EFFECT_ROWS]


def check_rival_is_the_best_of_another_optimizer_or_the_second_best(scale):
    indices = [index for index, recipe in enumerate(scale.ranked) if recipe.optim != scale.best.optim]
    if indices:
        gaps = [abs(scale.study["recipes"][index]["behind"]) for index in (1, indices[0])]
        assert any(f"{gap:.4f}" in (scale.row or scale.opening) for gap in gaps)


def check_row_names_all_differences_unless_the_grid_is_crossed(scale):
    fields = [field for field in CONFIG_KEYS if not (scale.is_table and is_set_by_optimizer(scale.history, field))]
    for claim, pair in zip(scale.study["claims"], scale.pairs, strict=True):
        if is_crossed_row(scale, claim, *pair):
            continue
        for side, recipe in enumerate(pair):
            tested = {key: values[side] for key, values in claim["changes"].items()}
            stated = apply_settings(scale.best, claim["context"] | tested)
            for field in fields:
                assert getattr(stated, field) == getattr(recipe, field), claim


def is_set_by_optimizer(history, field):
    """Check whether each optimizer has one value of a setting, which a table's labels then omit with a warning."""
    combinations = {(recipe.optim, getattr(recipe, field)) for recipe in history.runs if history.select_losses(recipe)}
    return len(combinations) == len({optimizer for optimizer, _ in combinations})


def is_crossed_row(scale, claim, recipe, reference):
    """Check whether a row compares a value's best recipe with the best recipe, which was also run with that value."""
    tested = {field: getattr(recipe, field) for field in map(to_field, claim["changes"])}
    with_value = [other for other in scale.ranked if any(getattr(other, key) == tested[key] for key in tested)]
    crossing = drop_own_settings(replace(scale.best, **tested))
    is_crossed = crossing in map(drop_own_settings, scale.ranked)
    return is_crossed and not claim["context"] and (recipe, reference) == (with_value[0], scale.best)


def check_advice_has_not_been_tried(scale):
    assert scale.advised not in scale.runs
    for end, key in re.findall(r"has the (lowest|highest) `([\w.]+)`: try", scale.study["facts"]["next"]):
        field = to_field(key)
        value = getattr(scale.best, field)
        line = [getattr(recipe, field) for recipe in scale.runs if replace(recipe, **{field: value}) == scale.best]
        assert value == (max(line) if end == "highest" else min(line))


def check_advised_recipe_is_not_worse(scale):
    if scale.advised:
        assert scale.history.compute_true_loss(scale.advised) <= scale.history.compute_true_loss(scale.best) + 0.005


def check_edge_with_a_real_gain_beyond_is_stated(scale):
    best = scale.best
    line = [recipe for recipe in scale.ranked if replace(recipe, lr=best.lr) == best]
    rates = [recipe.lr for recipe in scale.runs if recipe.optim == best.optim]
    for end, factor in ((max(rates), 2), (min(rates), 0.5)):
        beyond = replace(best, lr=best.lr * factor)
        gain = scale.history.compute_true_loss(best) - scale.history.compute_true_loss(beyond)
        if len(line) > 1 and best.lr == end and gain > 0.01:
            assert re.search(r"(highest|lowest) `(optim\.)?lr`|edge", scale.section + scale.row)


def check_leader_with_fewer_seeds_is_marked(scale):
    best, *others = scale.study["recipes"]
    if all(entry["seeds"] <= best["seeds"] for entry in others):
        return
    texts = [scale.row] if scale.row else []
    if f"{best['loss']:.4f}" in scale.opening:
        texts.append(scale.opening)
    for text in texts:
        about_leader = text.partition(";")[0].replace("(one run, no CI)", "")
        assert re.search(rf"one run|{best['seeds']} seeds?|fewer seeds", about_leader)


def check_diverged_and_unfinished_runs_are_counted(scale):
    states = Counter()
    for losses in scale.runs.values():
        states["stopped"] += losses.count(None)
        states["diverged"] += sum(loss is not None and math.isnan(loss) for loss in losses)
    for state, count in states.items():
        assert not count or f"{count} {state}" in (scale.row or scale.opening)


SCALE_CHECKS = (
    check_gap_is_that_of_the_two_recipes,
    check_winner_is_called_worse_only_after_the_row_of_its_lead,
    check_each_optimizer_has_a_printed_row_against_the_best,
    check_rival_is_the_best_of_another_optimizer_or_the_second_best,
    check_row_names_all_differences_unless_the_grid_is_crossed,
    check_advice_has_not_been_tried,
    check_advised_recipe_is_not_worse,
    check_edge_with_a_real_gain_beyond_is_stated,
    check_leader_with_fewer_seeds_is_marked,
    check_diverged_and_unfinished_runs_are_counted,
)


@pytest.mark.slow
@pytest.mark.parametrize("is_table", [False, True], ids=["folder", "table"])
@pytest.mark.parametrize("number", range(NUM_HISTORIES))
def test_report_of_a_random_history_satisfies_the_invariants(number, is_table, tmp_path, capsys):
    history = History(random.Random(f"{SEED}/{number}"))
    path = tmp_path / ("runs.csv" if is_table else "runs")
    write = write_table if is_table else write_folder
    write(history, path)
    assert main(["report", str(path), "--json"]) == 0
    card = json.loads(capsys.readouterr().out)
    assert main(["report", str(path)]) == 0
    text = capsys.readouterr().out

    runs = list_visible_runs(history, is_table)
    opening = text.split("\n\n")[1]
    for count in re.findall(r"of (\d+) runs", opening):
        assert int(count) == sum(map(len, runs.values()))
    recipes_per_scale = Counter(recipe.scale for recipe in runs)
    if len(recipes_per_scale) > 1 and max(recipes_per_scale.values()) == 1:
        return  # the scales are what is compared

    studies = card.get("scales") or card["studies"]
    assert len(studies) == len(recipes_per_scale)
    for study in studies:
        if not study["recipes"]:
            continue
        row = ""
        section = text
        if "scales" in card:
            name = re.escape(study["name"])
            row = re.search(rf"^\| `?{name}`? \|.*", text, re.MULTILINE)[0]
            section = "".join(re.findall(rf"^## {name}\n.*?(?=^## )", text, re.MULTILINE | re.DOTALL))
        scale = ScaleReport(history, is_table, study, opening, row, section)
        check_ranking_and_counts(scale)
        for check in SCALE_CHECKS:
            check(scale)
