"""`compare` tests within the scales of `report`."""

import csv
import io
import itertools
import json
import random
import re
import shlex
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.results.comparability.scales import split_by_scale
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.report.card import read_recipe_sets
from llama_c4.results.runs.evaluations import TASKS_FOLDER
from tests.fake_runs import TOTAL, write_run
from tests.results.compare_command import run_compare
from tests.results.mixed_folders import plant

TWO_SIZES = """model,optimizer,seed,loss
20m,adamw,1,3.560
20m,adamw,2,3.563
20m,muon,1,3.501
20m,muon,2,3.502
90m,adamw,1,3.100
90m,adamw,2,3.102
"""


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_table(text):
    path = Path("losses.csv")
    path.write_text(text)
    return path


def read_rows(capsys, *args):
    lines = run_compare(capsys, *args, "--format", "csv").splitlines()
    return list(csv.DictReader(io.StringIO("\n".join(line for line in lines if not line.startswith("#")))))


def draw_cells(rng, sizes, budgets, variants):
    """Draw (size, budget, variant, seed, loss), such that the losses of two scales differ by over 0.5."""
    cells = []
    for index, (size, budget) in enumerate(itertools.product(sizes, budgets)):
        num_variants = rng.randint(2 if index == 0 else 1, len(variants))
        for variant in rng.sample(variants, num_variants):
            mean = 8 - index + rng.uniform(0, 0.1)
            cells += [(size, budget, variant, seed, round(rng.gauss(mean, 0.003), 4)) for seed in range(2)]
    return cells


def assert_tests_equal_those_of_report(capsys, path, recipe_sets):
    scales = split_by_scale(recipe_sets)
    rows = read_rows(capsys, path)
    assert list(dict.fromkeys(row["scale"] for row in rows)) == [scale.name for scale in scales]
    for scale in scales:
        own_rows = [row for row in rows if row["scale"] == scale.name]
        assert len(own_rows) == len(scale.recipe_set.recipes)
        differences = sorted(abs(float(row["difference"])) for row in own_rows if row["difference"])
        expected = [entry.gap for entry in scale.recipe_set.ranking[1:]]
        assert differences == pytest.approx(expected, abs=1e-4)
        assert all(difference < 0.5 for difference in differences)
        p_values = sorted(float(row["p"]) for row in own_rows if row["p"])
        assert p_values == pytest.approx(sorted(entry.p for entry in scale.recipe_set.ranking[1:]), rel=0.05, abs=1e-4)


@pytest.mark.parametrize("seed", range(12))
def test_drawn_tables_are_tested_within_the_scales_of_report(capsys, seed):
    rng = random.Random(seed)
    sizes = rng.sample(["20m", "50m", "90m"], rng.randint(2, 3))
    budgets = rng.sample([10**9, 7 * 10**9], rng.randint(1, 2))
    cells = draw_cells(rng, sizes, budgets, ["adamw", "muon", "soap"])
    rng.shuffle(cells)
    lines = ["model,tokens,optimizer,seed,loss", *(",".join(map(str, cell)) for cell in cells)]
    path = write_table("\n".join(lines))
    assert_tests_equal_those_of_report(capsys, path, [RecipeSet.from_table(path)])


def write_runs(cells):
    for index, (depth, tokens, lr, seed, loss) in enumerate(cells):
        overrides = (f"model.num_layers={depth}", f"training.total_tokens={tokens}")
        folder = write_run(Path("runs"), f"r{index}", loss=lambda _, y=loss: y, lr=lr, seed=seed, overrides=overrides)
        for name, key in ("environment.json", "parameters"), ("result.json", "num_parameters"):
            record = json.loads((folder / name).read_text())
            (folder / name).write_text(json.dumps(record | {key: depth * 300_000}))
    return Path("runs")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_drawn_run_folders_are_tested_within_the_scales_of_report(capsys, seed):
    cells = draw_cells(random.Random(seed), [2, 6], [TOTAL, 2 * TOTAL], [0.002, 0.004])
    folder = write_runs(cells)
    assert_tests_equal_those_of_report(capsys, folder, read_recipe_sets(folder))


def test_task_results_are_omitted_at_several_scales(capsys):
    folder = write_runs([(2, TOTAL, 0.002, 0, 4.0), (2, TOTAL, 0.004, 0, 4.1), (6, TOTAL, 0.002, 0, 3.0)])
    assert "--tasks" not in run_compare(capsys, folder)
    (folder / "r0" / TASKS_FOLDER).mkdir(parents=True)
    output = json.loads(run_compare(capsys, folder, "--json"))
    assert "tasks" not in output
    assert "--tasks" in output["warnings"][-1]


def test_each_format_names_the_scales(capsys):
    path = write_table(TWO_SIZES)
    text = run_compare(capsys, path)
    assert "-0.0600" in text
    assert "--baseline" in text.splitlines()[-1]
    assert [scale["name"] for scale in json.loads(run_compare(capsys, path, "--json"))["scales"]] == ["90m", "20m"]
    assert re.search(r"\| scale +\|\n", run_compare(capsys, path, "--format", "markdown"))


@pytest.mark.parametrize("dropped", ["90m", "muon"])
def test_one_scale_or_one_recipe_per_scale_is_not_split(capsys, dropped):
    lines = [line for line in TWO_SIZES.splitlines() if dropped not in line]
    rows = read_rows(capsys, write_table("\n".join(lines)))
    assert "scale" not in rows[0]
    assert rows[1]["p"]


def test_recipe_that_is_alone_in_its_scale_has_no_test(capsys):
    largest, *_, last_line = run_compare(capsys, write_table(TWO_SIZES)).split("\n\n")
    assert "the only recipe of this scale" in largest
    assert "--baseline" in last_line


def test_latex_names_each_rows_scale_first(capsys):
    text = run_compare(capsys, write_table(TWO_SIZES), "--format", "latex")
    rows = [line for line in text.splitlines() if "muon" in line and "&" in line]
    assert rows
    assert all("20m" in row.partition("&")[0] or "90m" in row.partition("&")[0] for row in rows)


def test_baseline_tests_across_scales_with_a_caveat(capsys):
    text = run_compare(capsys, write_table(TWO_SIZES), "--baseline", "muon")
    assert "-0.4005" in text
    (caveat,) = [line for line in text.splitlines() if "another model size" in line]
    assert "90m" in caveat


def list_references(capsys, *args):
    """Map each scale's name to its reference, and also return the warnings."""
    output = json.loads(run_compare(capsys, *args, "--json"))
    return {scale["name"]: scale["reference"] for scale in output["scales"]}, output["warnings"]


@pytest.mark.parametrize("seed", range(12))
def test_baseline_with_several_matches_is_the_reference_of_each_scale_that_has_it(capsys, seed):
    rng = random.Random(seed)
    means = {}
    for index, size in enumerate(["20m", "50m", "90m", "200m"]):
        names = rng.sample(["muon", "soap", "lion"], rng.randint(1, 3))
        if index < 2 or rng.random() < 0.5:
            names.insert(rng.randint(0, len(names)), "adamw")
        means[size] = {name: round(8 - index + rng.uniform(0, 0.04), 3) for name in names}
    lines = ["model,optimizer,seed,loss"]
    for size, losses in means.items():
        for name, mean in losses.items():
            lines += [f"{size},{name},1,{mean - 0.001}", f"{size},{name},2,{mean + 0.001}"]
    path = write_table("\n".join(lines))

    rows = read_rows(capsys, path, "--baseline", "adamw")
    _, warnings = list_references(capsys, path, "--baseline", "adamw")
    for size, losses in means.items():
        is_named = any(f"at {size}," in warning for warning in warnings)
        assert is_named == ("adamw" not in losses and len(losses) > 1)
        if "adamw" in losses:
            differences = {row["recipe"]: float(row["difference"] or 0) for row in rows if row["scale"] == size}
            expected = {f"optimizer={name}": mean - losses["adamw"] for name, mean in losses.items()}
            assert differences == pytest.approx(expected, abs=1e-4)


def test_two_matches_in_one_scale_need_a_longer_baseline(capsys):
    names = ["adamw lr=1", "adamw lr=2", "muon lr=1"]
    lines = [
        f"{size} {name},{base + index / 100}"
        for size, base in (("20m", 4), ("90m", 3))
        for index, name in enumerate(names)
    ]
    path = write_table("\n".join(["recipe,loss", *lines]))
    assert "'adamw lr=1', 'adamw lr=2'" in run_compare(capsys, path, "--baseline", "adamw", code=2)
    assert list_references(capsys, path, "--baseline", "adamw lr=2") == (
        dict.fromkeys(["20m", "90m"], "adamw lr=2"),
        [],
    )


def test_whole_label_within_a_scale_wins_over_longer_matches(capsys):
    path = write_table("recipe,loss\n20m adamw fast,3.9\n20m adamw,4\n90m adamw fast,2.9\n90m adamw,3\n")
    assert list_references(capsys, path, "--baseline", "adamw") == ({"20m": "adamw", "90m": "adamw"}, [])


def test_scale_whose_baseline_diverged_keeps_its_default_reference(capsys):
    path = write_table("recipe,loss\n20m muon,3.9\n20m adamw,4\n90m muon,2.9\n90m adamw,nan\n")
    references, (warning,) = list_references(capsys, path, "--baseline", "adamw")
    assert references == {"20m": "adamw", "90m": "muon"}
    assert "90m" in warning


@pytest.mark.parametrize("options", [[], ["--baseline", "lr=0.002"]])
def test_only_the_scale_of_the_best_loss_borrows_the_variance_of_runs_near_it(capsys, options):
    small = plant(Path("runs"), "model=20m", {0.002: 3.6, 0.004: 3.58})
    large = plant(Path("runs"), "model=90m", {0.002: 3.12, 0.004: 3.1})
    plant(Path("runs"), "model=90m", {0.008: 3.11}, seeds=(1, 2, 3))
    rows = read_rows(capsys, *small, *large, *options)
    assert {row["scale"]: bool(row["p"]) for row in rows if row["difference"]} == {"90m": True, "20m": False}


@pytest.mark.parametrize(
    ("folder", "other", "is_split"),
    [("runs/first", "stages", False), ("outputs/sweep", "stages", True), ("runs/sweep", "conf", True)],
)
def test_only_a_campaigns_stage_is_ranked_as_a_whole(capsys, folder, other, is_split):
    Path("campaign.yaml").touch()
    Path(other).mkdir()
    plant(Path(folder), "model=20m", {0.002: 3.6, 0.004: 3.58})
    plant(Path(folder), "model=90m", {0.002: 3.12, 0.004: 3.1})
    assert ("scale" in read_rows(capsys, folder)[0]) == is_split


def test_scale_column_separates_what_compare_tests(capsys):
    path = write_table(TWO_SIZES.replace("model", "corpus"))
    scales = [row["scale"] for row in read_rows(capsys, path, "--scale-column", "corpus")]
    assert scales == ["corpus=90m", "corpus=20m", "corpus=20m"]
    path = write_table("corpus,seed,loss\nweb,1,3.5\ncode,1,1.5\n")
    assert "nothing to rank" in run_compare(capsys, path, "--scale-column", "corpus", code=2)
    assert "-2.0000" in run_compare(capsys, path, "--scale-column", "corpus", "--baseline", "web")


@pytest.mark.parametrize("column", ["size", "model", "model.name"])
def test_report_advises_the_tables_own_scale_column(capsys, column):
    path = write_table(f"{column},seed,loss\nsmall,1,3.5\nsmall,2,3.51\nlarge,1,3.1\nlarge,2,3.11\n")
    assert main(["report", str(path)]) == 2
    error = capsys.readouterr().err
    assert "such as 'large', has" in error
    assert f"--recipe-column {column!r}." in error
    assert main(["report", str(path), "--recipe-column", column]) == 0


def test_the_command_below_a_report_repeats_it(capsys):
    path = write_table("size,seed,my score\nsmall,1,3.5\nsmall,2,3.51\nlarge,1,3.1\nlarge,2,3.11\n")
    options = ["--recipe-column", "size", "--loss-column", "my score", "--noise", "0.002", "--unpaired"]
    assert main(["report", str(path), *options, "--label", "small=Our model"]) == 0
    text = capsys.readouterr().out
    (command,) = re.findall(r"Generated by `llama-c4 (.*)`", text)
    assert main(shlex.split(command)) == 0
    assert capsys.readouterr().out == text
