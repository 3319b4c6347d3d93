"""Rows and losses of loss tables that have two plausible readings."""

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


@pytest.mark.parametrize("names", ["optimizer", "recipe"])
@pytest.mark.parametrize("heading", ["val_loss", "eval/loss"])
def test_the_validation_loss_is_preferred_to_a_training_loss(tmp_path, names, heading):
    (tmp_path / "t.csv").write_text(f"{names},seed,loss,{heading}\na,1,3.0,3.5\nb,1,3.1,3.4")
    table = RecipeSet.from_table(tmp_path / "t.csv")
    assert list(table.losses["a"].values()) == [3.5] and heading in table.notes[0]


def test_our_final_loss_is_preferred_to_all_others(tmp_path):
    (tmp_path / "t.csv").write_text("recipe,loss,validation/loss,final_validation/loss\na,3.0,3.4,3.5")
    table = RecipeSet.from_table(tmp_path / "t.csv")
    assert (list(table.losses["a"].values()), table.notes) == ([3.5], [])


def test_column_oriented_json_is_rejected_with_the_pandas_call(read):
    with pytest.raises(DataError, match="orient='records'"):
        read("", '{"recipe":{"0":"a","1":"b"},"loss":{"0":3.3,"1":3.4}}')
