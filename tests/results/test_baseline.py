"""`llama-c4 compare --baseline`."""

import json
import math

import pytest

from tests.results.compare_command import run_compare
from tests.results.fake_recipes import write_recipes

pytestmark = pytest.mark.slow

LOSSES = {"muon lr=1": [3.39, 3.41], "adamw": [3.51, 3.49], "adamw lr=1": [3.59, 3.61]}


@pytest.fixture
def compare(tmp_path, capsys):
    def run(recipes, *args, code=0):
        rows = ["recipe,seed,loss"]
        for name, losses in recipes.items():
            rows += [f"{name},{seed},{loss}" for seed, loss in enumerate(losses)]
        path = tmp_path / "losses.csv"
        path.write_text("\n".join(rows))
        return run_compare(capsys, path, *args, code=code)

    return run


def test_differences_are_from_the_baseline_and_adjusted_for_all_pairs(compare):
    result = json.loads(compare(LOSSES, "--baseline", "adamw", "--noise", 0.01, "--json"))
    better, baseline, worse = result["recipes"]
    assert result["reference"] == "adamw" and "difference" not in baseline
    half_width = 3.314 * 0.01 / math.sqrt(2)  # the tabulated studentized range of three means
    for row, gap in ((better, -0.1), (worse, 0.1)):
        assert row["difference"]["interval"] == pytest.approx([gap - half_width, gap + half_width], abs=1e-5)
    text = compare(LOSSES, "--baseline", "adamw", "--noise", 0.01)
    assert "better: muon lr=1" in text and "worse: adamw lr=1" in text and "\n  next" not in text
    assert "for adamw and muon lr=1" in compare(LOSSES, "--baseline", "adamw", "--noise", 0.1)


@pytest.mark.parametrize("table_format", ["csv", "markdown", "latex"])
def test_every_table_has_the_renamed_baseline_as_its_reference(compare, table_format):
    text = compare(LOSSES, "--label", "adamw lr=1=old", "--baseline", "old", "--noise", 0.01, "--format", table_format)
    (row,) = [line for line in text.splitlines() if "reference" in line]
    assert "old" in row


def test_the_second_of_two_recipes_is_compared_as_if_it_came_first(compare):
    a, b = {"a": [3.0, 3.1, 3.2]}, {"b": [3.2, 3.31, 3.39]}
    assert compare(a | b, "--baseline", "b") == compare(b | a) != compare(a | b)


@pytest.mark.parametrize(
    ("text", "label"),
    [
        ("optim=muon", "muon lr=1"),
        ("optim=adamw optim.lr=1e0", "adamw lr=1"),
        ("soap", "optimizer=soap inner=muon2"),
        ("muon2", "muon2 lr=2"),  # the same spelling takes precedence
    ],
)
def test_a_part_may_be_spelled_as_an_override_or_as_a_value(compare, text, label):
    recipes = LOSSES | {"optimizer=soap inner=muon2": [3.4, 3.42], "muon2 lr=2": [3.4, 3.43]}
    assert json.loads(compare(recipes, "--baseline", text, "--noise", 0.01, "--json"))["reference"] == label


@pytest.mark.parametrize("label", ["sgd", "lr=1", "", "optim.lr=1.0", "muon optim.outer_lr=1", "muon lr=10"])
def test_an_unknown_or_ambiguous_label_gets_all_labels(compare, label):
    recipes = LOSSES | {f"other{index}": [4.0] for index in range(4)}
    error = compare(recipes, "--baseline", label, code=2)
    assert all(repr(name) in error for name in recipes)


def test_a_baseline_needs_a_finished_run_and_excludes_an_optimum(compare):
    assert "--baseline 'sgd'" in compare(LOSSES | {"sgd": [math.nan]}, "--baseline", "sgd", code=2)
    assert "--baseline" in compare(LOSSES, "--baseline", "adamw", "--over", "lr", code=2)
    result = json.loads(compare(LOSSES | {"sgd": [3.7, 3.72, math.nan]}, "--baseline", "sgd", "--json"))
    best = result["recipes"][0]
    assert "difference" not in best and best["finished_runs_difference"]["mean"] == pytest.approx(-0.31)


@pytest.mark.parametrize(("baseline", "result", "count"), [("adamw", "worse", 1), ("sgd", "better", 3)])
def test_a_single_run_far_from_the_best_gives_no_interval(compare, baseline, result, count):
    assert compare(LOSSES | {"sgd": [6.0]}, "--baseline", baseline).count(f"{result} (one run, no CI)") == count


def test_caveats_refer_to_the_baseline_and_speedups_keep_their_own(tmp_path, capsys):
    cells = {}
    for name, tokens, loss in (("adamw", 4000, 3.45), ("adamw", 8000, 3.37), ("muon", 4000, 3.43)):
        cells[("optim.name", name), ("training.total_tokens", tokens)] = {1: loss}
    write_recipes(tmp_path, cells)
    output = run_compare(capsys, tmp_path, "--baseline", "muon", "--speedup", "adamw", "--noise", 0.003, "--json")
    long, muon, short = json.loads(output)["recipes"]
    assert long["caveats"][0]["text"] == "2 times the tokens" and "caveats" not in short
    assert short["difference"]["mean"] == pytest.approx(0.02) and muon["speedup"]["ratio"] > 1
