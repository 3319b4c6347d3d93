"""Rows and columns of loss tables that have two plausible readings."""

from itertools import product

import pytest

from llama_c4.config.errors import DataError
from llama_c4.results.recipe_set import RecipeSet


@pytest.fixture
def read(tmp_path):
    def read(rows, header="recipe,seed,loss"):
        (tmp_path / "losses.csv").write_text("\n".join([header, *rows.split()]))
        table = RecipeSet.from_table(tmp_path / "losses.csv")
        return {name: len(runs) for name, runs in table.losses.items()}, " ".join(table.notes)

    return read


@pytest.mark.parametrize(
    ("rows", "counts", "warning"),
    [
        ("a,1,3.3 #a,2,2.0 #360,1,3.4", {"a": 1, "#360": 1}, "line 3"),
        ("cls,1,3.4 last,1,3.5 mean,1,3.2 max,1,3.3", {"cls": 1, "last": 1, "mean": 1, "max": 1}, ""),
        ("cls,1,3.4 last,1,3.5 mean,1,3.45 std,1,0.07", {"cls": 1, "last": 1}, "line 4"),
        ("torch=2.1,1,3.4 torch=2.10,1,3.5", {"torch=2.1": 1, "torch=2.10": 1}, "torch=2.10"),
        ("wd=1.2,1,3.4 wd=1.20,2,3.5", {"wd=1.2": 2}, "wd=1.20"),
        ("a,1,3.4 b,1,3.3 b,2,0 b,3,failed", {"a": 1, "b": 1}, "2 of 4"),
    ],
)
def test_ambiguous_rows(read, rows, counts, warning):
    recipes, warnings = read(rows)
    assert recipes == counts and warning in warnings


@pytest.mark.parametrize("column", ["grad_acc", "z_loss", "opt/momentum"])
def test_a_hyperparameter_named_like_a_metric_is_reported(read, column):
    header = f"optimizer,seed,{column},val_loss"
    assert f"ignored {column!r}" in read("a,1,1,3.3 a,2,1,3.31 b,1,1,3.32 b,2,8,3.4", header)[1]
    assert f"ignored {column!r}" not in read("a,1,0.1,3.3 a,2,0.2,3.31 b,1,0.3,3.32 b,2,0.4,3.4", header)[1]


@pytest.mark.parametrize("seeds", [(1,), (1, 2)])
def test_an_unknown_column_with_a_value_per_run_is_a_result(read, seeds):
    grid = list(product(("adamw", "muon"), (1, 2, 4), seeds))
    rows = [f"{name},{lr},{seed},{60 + index / 8},3.5" for index, (name, lr, seed) in enumerate(grid)]
    recipes, warnings = read(" ".join(rows), "optimizer,lr,seed,wall_min,val_loss")
    assert recipes == {f"optimizer={name} lr={lr}": len(seeds) for name, lr, _ in grid}
    assert "results or names: 'wall_min'" in warnings


def test_unequal_training_lengths_are_reported(read):
    assert "1000 to 2000" in read("a,1,3.4,1000 b,1,3.3,2000", "recipe,seed,loss,_step")[1]


@pytest.mark.parametrize(("first", "expected"), [("optimizer", 3.5), ("recipe", 3.0)])
def test_the_validation_loss_is_preferred_to_a_training_loss(first, expected, tmp_path):
    (tmp_path / "t.csv").write_text(f"{first},seed,loss,eval_loss\na,1,3.0,3.5\nb,1,3.1,3.4")
    table = RecipeSet.from_table(tmp_path / "t.csv")
    assert list(table.losses["a"].values()) == [expected] and "eval_loss" in table.notes[0]


def test_column_oriented_json_is_rejected_with_the_pandas_call(read):
    with pytest.raises(DataError, match="orient='records'"):
        read("", '{"recipe":{"0":"a","1":"b"},"loss":{"0":3.3,"1":3.4}}')
