"""Ranking recipes and summarizing the ranking, mostly on published losses."""

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from llama_c4.results.comparison import Comparison, build_table
from llama_c4.results.descriptions import (
    condense_table,
    format_gap_to_best,
    format_list,
    format_loss_with_ci,
    summarize_ranking,
)
from llama_c4.results.document import to_html
from llama_c4.results.recipe_set import RecipeSet, share_variance
from llama_c4.results.report.sections import build_seed_table
from llama_c4.results.runs.final_losses import Recipe, group_by_recipe
from llama_c4.results.runs.run_summary import scan
from llama_c4.results.stats.seed_variance import estimate_pooled_variance
from tests.fake_runs import healthy, write_run
from tests.results.stats.published import COSINE

AT_80 = {name: runs for name, runs in COSINE.items() if name.endswith("80")}
ONE_SEED = {name: {42: runs[42]} for name, runs in AT_80.items()}


def test_summary_names_the_contenders() -> None:
    recipe_set = RecipeSet.from_losses(AT_80)
    assert recipe_set.contenders == ["4 workers 80", "8 workers 80"]
    assert "4 workers 80, 8 workers 80" in summarize_ranking(recipe_set)[0]
    variance = np.var(list(AT_80["sync 80"].values()), ddof=1)  # also the median of the three
    half_width = 2.447 * math.sqrt((4 * variance / math.log(2) + 2 * variance) / 6 / 3)
    assert format_loss_with_ci(recipe_set.ranking[0]) == f"3.3474 ± {half_width:.4f}"


def test_single_seeds_have_no_interval() -> None:
    recipe_set = RecipeSet.from_losses(ONE_SEED)
    assert [entry.recipe for entry in recipe_set.ranking] == ["sync 80", "4 workers 80", "8 workers 80"]
    second = recipe_set.ranking[1]
    assert (format_loss_with_ci(second), format_gap_to_best(second)) == ("3.3497", "+0.0042")
    no_test, sd_hint = summarize_ranking(recipe_set)
    assert no_test.startswith("No significance test")
    assert "runtime.seed" not in no_test  # `campaign` rejects that override
    assert "0.0042 lower" in sd_hint and "less than 0.0015" in sd_hint  # 0.004156 / (1.96 √2)


def test_borrowed_noise_is_marked() -> None:
    noise = estimate_pooled_variance(COSINE, near=1)
    assert noise is not None
    recipe_set = replace(RecipeSet.from_losses(ONE_SEED), borrowed_variance=noise, variance_source="stage 20m")
    assert recipe_set.contenders == ["4 workers 80", "8 workers 80"]
    sentence = summarize_ranking(recipe_set)[-1]
    assert "0.0035" in sentence and "9 recipes of stage 20m" in sentence
    recipe_sets = [RecipeSet.from_losses(losses, name=str(i)) for i, losses in enumerate((ONE_SEED, AT_80, COSINE))]
    assert [recipe_set.variance_source for recipe_set in share_variance(recipe_sets)] == ["2", "", ""]


@pytest.mark.slow
def test_selection_bias_excludes_the_shared_seed_effect() -> None:
    random, actual_bias, predicted_bias = np.random.default_rng(1), [], []
    for _ in range(300):
        losses = 3 + random.normal(0, 0.02, 3) + random.normal(0, 0.003, (6, 3))
        recipe_set = RecipeSet.from_losses(
            {str(index): dict(enumerate(runs.tolist())) for index, runs in enumerate(losses)}
        )
        actual_bias.append(losses.mean() - recipe_set.ranking[0].loss)
        predicted_bias.append(recipe_set.selection_bias)
    assert np.mean(predicted_bias) == pytest.approx(np.mean(actual_bias), rel=0.1)


def test_distant_recipe_uses_its_own_variance() -> None:
    near = {"a": {1: 3.0, 2: 3.002}, "b": {1: 3.01, 2: 3.012}}
    entries = {
        entry.recipe: entry for entry in RecipeSet.from_losses(near | {"c": {1: 3.4, 2: 3.5}, "d": {1: 3.6}}).ranking
    }
    assert entries["c"].half_width == pytest.approx(4.3027 * 0.05, rel=1e-4)  # its own sd, the prior's 2 df
    assert (entries["d"].half_width, entries["d"].gap_low, entries["d"].may_be_best) == (None, None, False)


def test_two_recipes_use_the_paired_test() -> None:
    recipe_set = RecipeSet.from_losses({"a": {1: 3.54, 2: 3.49}, "b": {1: 3.542, 2: 3.491}})
    second = recipe_set.ranking[1]
    assert format_gap_to_best(second) == "+0.0015 [-0.0049, +0.0079], p = 0.20"  # 0.0015 ± 12.706 · 0.0005
    assert recipe_set.runner_up_contrast is not None
    assert recipe_set.runner_up_contrast.difference.df == 1


def test_clear_winner_is_reported_as_significant() -> None:
    assert summarize_ranking(RecipeSet.from_losses(AT_80 | {"new": {42: 3.2, 43: 3.201}}))[0].startswith(
        "new is significantly"
    )
    assert summarize_ranking(RecipeSet.from_losses({"": {1: 3.0, 2: 3.1}})) == []


def test_long_name_lists_are_truncated() -> None:
    assert [format_list(list("abcdefgh")[:n]) for n in (1, 2, 5, 8)] == [
        "a",
        "a, b",
        "a, b, c, d, e",
        "a, b, c, d, e and 3 more",
    ]


@pytest.mark.slow
def test_seed_table_counts_diverged_and_unfinished_runs(tmp_path: Path) -> None:
    for lr in (0.001, 0.002):
        for seed in (1, 2):
            write_run(tmp_path, f"{lr}-{seed}", lr=lr, seed=seed, loss=lambda u, s=seed, r=lr: healthy(u) + s / 100 + r)
    write_run(tmp_path, "bad", lr=0.001, seed=3, loss=lambda update: math.nan)
    write_run(tmp_path, "on", lr=0.002, seed=3, updates=60, state="interrupted")
    page = to_html(build_seed_table(scan(tmp_path)))
    assert "3, 1 diverged" in page and "3, 1 not finished" in page
    assert page.count("±") == 2  # the mean of the other recipe, and the caption


def test_same_settings_in_different_folders_are_one_recipe(tmp_path: Path) -> None:
    for parent in ("a", "b"):
        write_run(tmp_path / parent, "run")
    (recipe,) = group_by_recipe(scan(tmp_path))
    assert len(recipe.runs) == 2 and len(recipe.losses) == 1 and not build_seed_table(scan(tmp_path))


def test_a_table_with_mixed_levels_gives_each_row_its_level():
    recipes = [Recipe("best", {1: 3.0, 2: 3.01, 3: 3.03}), Recipe("other", {1: 3.12, 2: 3.1, 3: 3.11})]
    recipes.append(Recipe("extended", {1: 3.2, 2: 3.23, 3: 3.21}, confidence=0.99))
    table = condense_table(build_table(Comparison(RecipeSet(recipes))))
    column = table.header.index("CI level")
    assert table.header[column - 1] == "difference [CI]"
    assert [row[column] for row in table.rows] == ["", "95%", "99%"]
