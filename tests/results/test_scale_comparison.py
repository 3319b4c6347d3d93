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


@pytest.mark.parametrize(
    "heading",
    ["eval_loss", "eval/loss", "test_loss", "valid_ppl", "evalLoss", "loss_val", "val_loss", "val_bits_per_byte"],
)
@pytest.mark.parametrize("listed", ["loss", "final_loss"])
def test_loss_beside_a_held_out_loss_needs_a_choice(capsys, heading, listed):
    path = write_table(f"recipe,seed,{listed},{heading}\na,1,3.1,3.5\nb,1,3.2,3.4\n")
    error = run_compare(capsys, path, code=2)
    assert heading in error
    assert "--loss-column" in error
    assert "3.1000" in run_compare(capsys, path, "--loss-column", listed)
    assert "3.5000" in run_compare(capsys, path, "--loss-column", heading)


@pytest.mark.parametrize("listed", ["val_loss", "validation/loss", "val_bpb", "final_validation/loss"])
def test_validation_loss_beside_a_test_loss_needs_no_choice(capsys, listed):
    path = write_table(f"recipe,seed,{listed},test_loss\na,1,3.1,3.5\nb,1,3.2,3.4\n")
    assert "3.1000" in run_compare(capsys, path)


@pytest.mark.parametrize(
    "heading",
    ["z_loss", "loss_std", "train_loss", "eval_loss_std", "std_val_loss", "latest_loss", "interval_loss", "eval_steps"],
)
def test_loss_beside_another_column_needs_no_choice(capsys, heading):
    path = write_table(f"recipe,seed,loss,{heading}\na,1,3.1,1\nb,1,3.2,1\n")
    assert "3.1000" in run_compare(capsys, path)


@pytest.mark.parametrize(
    ("columns", "code"),
    [
        ("sd,n", 2),
        ("sd,N", 2),
        ("std,n", 2),
        ("loss_sem,n", 2),
        ("val_loss_std,n", 2),
        ("std_loss,n", 2),
        ("val_bpb_std,n", 2),
        ("val_bits_per_byte_std,n", 2),
        ("init_std,n", 0),
        ("sd,seeds", 0),
        ("sd,parameters", 0),
        ("seed,n", 0),
    ],
)
def test_n_beside_sd_is_ambiguous(capsys, columns, code):
    path = write_table(f"recipe,loss,{columns}\na,3.1,1,3\nb,3.2,1,5\n")
    output = run_compare(capsys, path, code=code)
    assert ("`seeds` or `parameters`" in output) == bool(code)


def test_n_beside_sd_is_the_size_if_seeds_are_counted_or_an_option_says_so(capsys):
    run_compare(capsys, write_table("recipe,loss,sd,n,seeds\na,3.1,0.01,1e6,3\nb,3.2,0.01,1e6,3\n"))
    path = write_table("recipe,loss,sd,n\na,3.1,0.01,1e6\nb,3.2,0.01,1e6\n")
    assert main(["report", str(path), "--parameters-column", "n"]) == 0


@pytest.mark.parametrize("column", ["size", "model"])
def test_report_advises_the_tables_own_scale_column(capsys, column):
    path = write_table(f"{column},seed,loss\nsmall,1,3.5\nsmall,2,3.51\nlarge,1,3.1\nlarge,2,3.11\n")
    assert main(["report", str(path)]) == 2
    error = capsys.readouterr().err
    assert "such as 'large', has" in error
    assert f"--recipe-column {column}." in error
    assert main(["report", str(path), "--recipe-column", column]) == 0


def test_the_command_below_a_report_repeats_it(capsys):
    path = write_table("size,seed,my score\nsmall,1,3.5\nsmall,2,3.51\nlarge,1,3.1\nlarge,2,3.11\n")
    options = ["--recipe-column", "size", "--loss-column", "my score", "--noise", "0.002", "--unpaired"]
    assert main(["report", str(path), *options, "--label", "small=Our model"]) == 0
    text = capsys.readouterr().out
    (command,) = re.findall(r"Generated by `llama-c4 (.*)`", text)
    assert main(shlex.split(command)) == 0
    assert capsys.readouterr().out == text
