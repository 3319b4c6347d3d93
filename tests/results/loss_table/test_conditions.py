"""Columns of a loss table that may be a size, a budget, a corpus or a result."""

from itertools import product

import pytest

from llama_c4.results.caveats import describe_ranking_caveats
from llama_c4.results.comparability.scales import split_by_scale
from llama_c4.results.loss_table.options import TableOptions
from llama_c4.results.recipe_set import RecipeSet

GRID = list(product(("adamw", "muon"), (1, 2, 4), (1, 2, 3)))
TOKENS = 2_000_000_000


@pytest.fixture
def read(tmp_path):
    def read(column, rows, header="optimizer,lr,seed", **options):
        lines = [f"{header},{column},val_loss", *(",".join(map(str, row)) for row in rows)]
        (tmp_path / "losses.csv").write_text("\n".join(lines))
        return RecipeSet.from_table(tmp_path / "losses.csv", TableOptions(**options))

    return read


def count_recipes(table):
    return {scale.name: len(scale.recipe_set.recipes) for scale in split_by_scale([table])}


def test_diverged_recipe_states_no_budget(read):
    rows = [(*run, 10**7, "nan") if run[:2] == ("adamw", 4) else (*run, TOKENS, 3.5) for run in GRID]
    assert not count_recipes(read("train/tokens", rows))
    table = read("train/tokens", [*rows, ("muon", 8, 1, 2 * TOKENS, 3.4)])
    assert list(count_recipes(table).values()) == [1, 6]
    assert any("'train/tokens'" in note and "remove" in note for note in table.notes)


@pytest.mark.parametrize(("odd", "step"), list(product((0, TOKENS // 2), (1, -1))))
def test_one_odd_cell_moves_no_recipe(read, odd, step):
    table = read("train/tokens", [(*run, odd if run == GRID[-1] else TOKENS, 3.5) for run in GRID[::step]])
    assert not count_recipes(table)
    assert "'train/tokens'" in " ".join(table.notes)


@pytest.mark.parametrize("column", ["to_3.28/steps", "throughput/tokens", "optimizer_state/size"])
def test_column_that_separates_the_methods_gives_only_a_caveat(read, column):
    table = read(column, [(*run, 50000 if run[0] == "adamw" else 30000, 3.5) for run in GRID])
    assert not count_recipes(table)
    assert column in describe_ranking_caveats(table.recipes)[0]


@pytest.mark.parametrize(("column", "unit"), [("time/data", 0.001), ("norm/params", 1.01), ("perf/tokens", 5000)])
def test_cell_that_differs_between_seeds_is_no_condition(read, column, unit):
    table = read(column, [(*run, unit * (10 + index), 3.5) for index, run in enumerate(GRID)])
    assert not describe_ranking_caveats(table.recipes)
    assert column not in " ".join(table.notes)


def test_random_search_keeps_its_continuous_setting(read):
    runs = ["a,32,cos", "a,64,lin", "b,32,lin", "b,64,wsd", "c,32,wsd", "c,64,cos"]
    table = read("matrix_lr", [(run, 0.01 + n / 64, 3.5) for n, run in enumerate(runs)], "optimizer,batch,schedule")
    assert all("matrix_lr" in label for label in table.losses)


def test_column_that_seeds_share_is_a_setting(read):
    table = read("matrix_lr", [(*run, run[1] / 10 ** len(run[0]), 3.5) for run in GRID])
    assert all("matrix_lr" in label for label in table.losses)


@pytest.mark.parametrize("last", [(TOKENS, 3.5), (10**8, "nan"), ("", "nan")])
def test_named_token_column_keeps_the_seeds_of_a_recipe_together(read, last):
    rows = [(*run, TOKENS + index, 3.5) for index, run in enumerate(GRID[:-1])]
    rows += [(*GRID[-1], *last), *((*run, 2 * TOKENS, 3.4) for run in GRID)]
    table = read("seen", rows, tokens_column="seen")
    assert [len(losses) for losses in table.losses.values()] == [3] * 12


@pytest.mark.parametrize("option", ["parameters_column", "tokens_column"])
def test_small_counts_name_their_scales_by_the_column(read, option):
    table = read("blocks", [(*run, level, 3.5) for run in GRID for level in (6, 12)], **{option: "blocks"})
    assert count_recipes(table) == {"blocks=12": 6, "blocks=6": 6}


@pytest.mark.parametrize("second", [TOKENS, TOKENS * 3 // 4])
def test_recipe_with_shorter_runs_has_the_budget_of_its_longest(read, second):
    rows = [(*run, TOKENS // 2, 3.6) for run in GRID]
    rows += [("adamw", 8, seed, TOKENS, 3.5) for seed in (1, 2, 3)]
    rows += [("muon", 8, seed, tokens, 3.4) for seed, tokens in enumerate((TOKENS, second, TOKENS * 3 // 4))]
    assert count_recipes(read("train/tokens", rows)) == {"2B tokens": 2, "1B tokens": 6}


def test_run_that_diverged_beyond_a_budget_does_not_count_against_it(read):
    rows = [*((*run, TOKENS, 3.5) for run in GRID), ("muon", 4, 4, 2 * TOKENS, "nan")]
    assert len(read("seen", rows, tokens_column="seen").ranking) == 6


def test_nearly_equal_numbers_are_different_tokenizers(read):
    table = read("tokenizer", [(*run, 50257 if run[0] == "adamw" else 50304, 3.5) for run in GRID])
    assert any("runs differ in tokenizer" in note for note in table.notes)
