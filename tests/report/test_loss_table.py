"""Reading loss tables."""

import math

import pytest

from llama_c4.report.loss_table import read_table
from tests.report.test_comparison import compared, table

FORMS = {
    "semicolons and decimal commas": {"mark": ";", "comma": ","},
    "tabs": {"mark": "\t"},
    "tabs and decimal commas": {"mark": "\t", "comma": ","},
    "a byte order mark": {"encoding": "utf-8-sig"},
    "UTF-16": {"encoding": "utf-16", "end": "\r\n", "mark": "\t"},
    "lines of Windows": {"end": "\r\n"},
    "lines of an old Mac": {"end": "\r"},
    "odd case and spaces": {"head": (" Recipe", "SEED ", " Loss "), "mark": " , "},
    "empty lines": {"end": "\n\n"},
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS.keys())
def test_a_table_says_the_same_in_every_form(form, tmp_path):
    recipes = {"=1+1 größer": {1: 3.25, 2: 3.5}, "<b>[red]": {1: 3.125, 2: math.nan}}
    found = read_table(table(tmp_path / "t", recipes, **form)).losses
    assert {name: {draw.seed: str(loss) for draw, loss in own.items()} for name, own in found.items()} == {
        name: {str(seed): str(loss) for seed, loss in own.items()} for name, own in recipes.items()
    }


WRONG = {
    "nothing": (b"", "line 1: no column recipe, seed, loss; it has nothing"),
    "other headings": (b"name,seed,loss\na,1,3\n", "line 1: no column recipe; it has name, seed, loss"),
    "decimal commas between commas": (
        b"recipe,seed,loss\na,1,3,25\n",
        "line 2: 4 cells under 3 headings; numbers with",
    ),
    "a cell too few": (b"recipe,seed,loss\na,1\n", "line 2: 2 cells under 3 headings"),
    "no number": (b"recipe,seed,loss\na,1,3.2\na,2,good\n", "line 3: the loss is good; type a number, or nan"),
    "no loss": (b"recipe,seed,loss\na,1,\n", "line 2: the loss is nothing"),
    "a seed twice": (b"recipe,lr,seed,loss\na,1,1,3\na,2,1,3\n", "line 3: recipe a has seed 1 already; write all"),
    "no recipe": (b"recipe,seed,loss\n,1,3\n", "line 2: no recipe"),
    "no lines": (b"recipe,seed,loss\n", "has no line behind its headings"),
    "no text": (b"\x80\x02\xff\x00", "is no text in UTF-8 or UTF-16"),
    "half a mean": (b"recipe,seeds,loss\na,2.5,3\n", "line 2: seeds is 2.5; type how many"),
}


@pytest.mark.parametrize(("content", "expected"), WRONG.values(), ids=WRONG.keys())
def test_a_message_names_what_is_wrong_with_a_table(content, expected, tmp_path, capsys):
    (tmp_path / "t.csv").write_bytes(content)
    assert expected in compared(capsys, tmp_path / "t.csv", code=2)
