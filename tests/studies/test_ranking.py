"""What is said of recipes in the order of their losses, with published losses."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest

from llama_c4.report.seed_table import seeds_together
from llama_c4.results.final_losses import recipes_of
from llama_c4.results.run_summary import scan
from llama_c4.stats.seed_variance import pooled
from llama_c4.studies.ranking import behind_words, listed, ranking_of, verdicts, with_reach
from tests.fake_runs import healthy, write_run
from tests.stats.published import COSINE

AT_80 = {name: runs for name, runs in COSINE.items() if name.endswith("80")}
ONE_SEED = {name: {42: runs[42]} for name, runs in AT_80.items()}


def test_an_order_is_told_with_what_it_does_not_show() -> None:
    ranking = ranking_of(AT_80)
    assert ranking.rivals == ["4 workers 80", "8 workers 80"]
    assert "4 workers 80 and 8 workers 80" in verdicts(ranking)[0]
    variance = np.var(list(AT_80["sync 80"].values()), ddof=1)  # also the median of the three
    half_width = 2.447 * math.sqrt((4 * variance / math.log(2) + 2 * variance) / 6 / 3)
    assert with_reach(ranking.places[0]) == f"3.3474 ± {half_width:.4f}"


def test_one_run_each_has_no_interval_but_the_way_to_one() -> None:
    ranking = ranking_of(ONE_SEED)
    assert [place.recipe for place in ranking.places] == ["sync 80", "4 workers 80", "8 workers 80"]
    assert (with_reach(ranking.places[1]), behind_words(ranking.places[1])) == ("3.3497", "+0.0042")
    nothing, needed = verdicts(ranking)
    assert nothing.startswith("No significance test") and nothing.endswith("runtime.seed=43,44.")
    assert "0.0042 lower" in needed and "less than 0.0015" in needed  # 0.004156 / (1.96 √2)


def test_borrowed_noise_is_marked() -> None:
    noise = pooled(COSINE, near=1)
    assert noise is not None
    ranking = ranking_of(ONE_SEED, (noise, "stage 20m"))
    assert ranking.rivals == ["4 workers 80", "8 workers 80"]
    assert "0.0035" in verdicts(ranking)[-1] and "9 recipes of stage 20m" in verdicts(ranking)[-1]
    assert ranking_of(AT_80, (noise, "stage 20m")).lender == ""


def test_luck_that_a_seed_gives_to_all_recipes_picks_no_winner() -> None:
    random, low, said = np.random.default_rng(1), [], []
    for _ in range(300):
        losses = 3 + random.normal(0, 0.02, 3) + random.normal(0, 0.003, (6, 3))
        ranking = ranking_of({str(at): dict(enumerate(own.tolist())) for at, own in enumerate(losses)})
        low.append(losses.mean() - ranking.places[0].loss)
        said.append(ranking.luck)
    assert np.mean(said) == pytest.approx(np.mean(low), rel=0.1)


def test_a_recipe_far_behind_has_its_own_variance() -> None:
    near = {"a": {1: 3.0, 2: 3.002}, "b": {1: 3.01, 2: 3.012}}
    places = {place.recipe: place for place in ranking_of(near | {"c": {1: 3.4, 2: 3.5}, "d": {1: 3.6}}).places}
    assert places["c"].reach == pytest.approx(4.3027 * 0.05, rel=1e-4)  # its own sd, the prior's 2 df
    assert (places["d"].reach, places["d"].behind_low, places["d"].may_be_best) == (None, None, False)


def test_two_recipes_are_as_far_apart_as_their_pairs_say() -> None:
    ranking = ranking_of({"a": {1: 3.54, 2: 3.49}, "b": {1: 3.542, 2: 3.491}})
    assert behind_words(ranking.places[1]) == "+0.0015 [-0.0049, +0.0079], p = 0.20"  # 0.0015 ± 12.706 · 0.0005
    assert ranking.nearest is not None
    assert ranking.nearest.freedom == 1


def test_a_clear_winner_is_said_to_be_one() -> None:
    assert verdicts(ranking_of(AT_80 | {"new": {42: 3.2, 43: 3.201}}))[0].startswith("new is significantly")
    assert verdicts(ranking_of({"": {1: 3.0, 2: 3.1}})) == []


def test_of_many_names_the_first_are_said() -> None:
    assert [listed(list("abcdefgh")[:n]) for n in (1, 2, 5, 8)] == [
        "a",
        "a and b",
        "a, b, c, d and e",
        "a, b, c, d and 4 more",
    ]


def test_a_page_says_who_has_diverged_or_goes_on(tmp_path: Path) -> None:
    for lr in (0.001, 0.002):
        for seed in (1, 2):
            write_run(tmp_path, f"{lr}-{seed}", lr=lr, seed=seed, loss=lambda u, s=seed, r=lr: healthy(u) + s / 100 + r)
    write_run(tmp_path, "bad", lr=0.001, seed=3, loss=lambda update: math.nan)
    write_run(tmp_path, "on", lr=0.002, seed=3, updates=60, state="interrupted")
    page = seeds_together(scan(tmp_path))
    assert "3, 1 diverged" in page and "3, 1 not finished" in page
    assert page.count("±") == 2  # the mean of the other recipe, and the caption


def test_runs_with_the_same_settings_but_other_folders_are_one_recipe(tmp_path: Path) -> None:
    for place in ("a", "b"):
        write_run(tmp_path / place, "run")
    (recipe,) = recipes_of(scan(tmp_path))
    assert len(recipe.runs) == 2 and len(recipe.losses) == 1 and not seeds_together(scan(tmp_path))
