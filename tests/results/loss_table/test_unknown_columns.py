"""A column without a role stops the command if it varies or may count runs, and the offered options continue it."""

import csv
import json
import re
import shlex
from itertools import product

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import DataError
from llama_c4.results.loss_table.options import TableOptions
from llama_c4.results.recipe_set import RecipeSet
from tests.results.mixed_folders import write_table

RUNS = [("adamw", 1, 3.41), ("adamw", 2, 3.39), ("muon", 1, 3.31), ("muon", 2, 3.29)]
NAMINGS = {"recipe": {}, "optimizer": {}, "variant": {"recipe_column": ["variant"]}}
EXPORT_HEADER = "run,state,final_loss,best_subset_loss,update,role,runtime.seed"


@pytest.fixture
def read(tmp_path):
    def read(header, rows, **options):
        return RecipeSet.from_table(write_table(tmp_path, header, rows), TableOptions(**options))

    return read


@pytest.fixture
def run(capsys):
    def run(*args, code=0):
        assert main(list(map(str, args))) == code
        captured = capsys.readouterr()
        return captured.err if code else captured.out

    return run


def count_runs(table):
    return [len(losses) for losses in table.losses.values()]


@pytest.mark.parametrize("names", NAMINGS)
@pytest.mark.parametrize("heading", ["val_ce", "ci95", "n", "N", "D", "step", "global_step", "update", "role"])
@pytest.mark.parametrize("cells", [(1, 2, 3, 4), (8, 8, 9, 9), ("a", "a", "b", "b"), ("", "", "", 5)])
def test_unknown_column_that_varies_stops_however_the_recipes_are_named(read, names, heading, cells):
    header = f"{names},seed,loss,{heading}"
    rows = [(*row, cell) for row, cell in zip(RUNS, cells, strict=True)]
    with pytest.raises(DataError, match=f"'{heading}'.*--ignore-column"):
        read(header, rows, **NAMINGS[names])
    table = read(header, rows, **NAMINGS[names], ignore_column=[heading])
    assert (count_runs(table), table.notes) == ([2, 2], [])


@pytest.mark.parametrize("names", NAMINGS)
@pytest.mark.parametrize("cell", [1, 2, "5.0", 100, 101, 1024, 0, 2.5, "A100", ""])
@pytest.mark.parametrize("replicates", ["", "seed", "seeds", "name"])
def test_unknown_constant_stops_only_if_it_may_count_runs(read, names, cell, replicates):
    header = f"{names},loss,extra,{replicates}"
    replicate = {"": "", "seed": 1, "seeds": 3, "name": "run-seed1"}[replicates]
    rows = [("adamw", 3.4, cell, replicate), ("muon", 3.3, cell, replicate)]
    if replicates or cell not in (2, "5.0", 100):
        assert len(read(header, rows, **NAMINGS[names]).recipes) == 2
        return
    with pytest.raises(DataError, match=r"'extra'.*--count-column"):
        read(header, rows, **NAMINGS[names])
    assert count_runs(read(header, rows, **NAMINGS[names], count_column="extra")) == [float(cell)] * 2
    assert count_runs(read(header, rows, **NAMINGS[names], ignore_column=["extra"])) == [1, 1]


@pytest.mark.parametrize("values", [(0, 1), (1000, 8000), ("20m", "90m"), ("final", -1)])
def test_lone_unknown_column_with_numbers_needs_a_role(read, values):
    rows = list(zip(values, (3.4, 3.3), strict=True))
    with pytest.raises(DataError, match="'variant'"):
        read("variant,loss", rows)
    assert len(read("variant,loss", rows, recipe_column=["variant"]).recipes) == 2


def test_lone_unknown_column_of_text_names_the_recipes_once_the_others_are_ignored(read):
    rows = [(*row, number) for number, row in enumerate(RUNS)]
    with pytest.raises(DataError, match=r"'variant'.*'minutes'"):
        read("variant,seed,loss,minutes", rows)
    assert list(read("variant,seed,loss,minutes", rows, ignore_column=["minutes"]).losses) == ["adamw", "muon"]


def test_star_ignores_only_the_columns_without_a_role_and_names_them(read):
    rows = [(*row, lr, lr + 1, lr + 2) for lr, row in product((1, 2), RUNS)]
    table = read("optimizer,seed,loss,lr,minutes,memory", rows, ignore_column=["memory", "*"])
    assert count_runs(table) == [2] * 4
    assert re.findall(r"'(\w+)'", table.notes[0]) == ["minutes"]


def test_listed_column_can_be_ignored(read):
    rows = [(*row, number + 1) for number, row in enumerate(RUNS)]
    assert count_runs(read("optimizer,seed,loss,steps", rows)) == [1] * 4
    assert count_runs(read("optimizer,seed,loss,steps", rows, ignore_column=["steps"])) == [2, 2]


@pytest.mark.parametrize("heading", ["_step", "summary._step", "_runtime"])
def test_counters_of_wandb_need_no_option(read, heading):
    rows = [(*row, number) for number, row in enumerate(RUNS)]
    assert count_runs(read(f"recipe,seed,loss,{heading}", rows)) == [2, 2]


@pytest.mark.parametrize("command", ["compare", "report"])
def test_options_for_means_give_the_result_of_the_listed_headings(run, tmp_path, command):
    rows = [("adamw", 3.3, 0.004, 5), ("muon", 3.28, 0.005, 4)]
    expected = run(command, write_table(tmp_path, "recipe,loss,sd,seeds", rows), "--json")
    path = write_table(tmp_path, "recipe,loss,val_std,n", rows)
    assert run(command, path, "--json", "--count-column", "n", "--sd-column", "val_std") == expected


@pytest.mark.parametrize(
    ("header", "options", "fix"),
    [
        ("recipe,loss,std,n", {"sd_column": "std"}, "--count-column NAME"),
        ("recipe,loss,seed,n", {"count_column": "n"}, "--ignore-column 'seed'"),
        ("recipe,loss,std,n", {"ignore_column": ["m"]}, "--ignore-column m: no such column"),
    ],
)
def test_options_that_cannot_apply_are_rejected(read, header, options, fix):
    with pytest.raises(DataError, match=fix):
        read(header, [("adamw", 3.3, 1, 5), ("muon", 3.28, 1, 5)], **options)


@pytest.mark.parametrize("command", ["compare", "report", "scaling"])
def test_stop_offers_only_options_that_the_command_has(run, tmp_path, command):
    rows = [(name, size, 20 * size, 3.3, size) for name, size in product("ab", (10**7, 10**8))]
    path = write_table(tmp_path, "recipe,parameters,tokens,loss,flops", rows)
    flags = set(re.findall(r"--[\w-]+", run(command, path, code=2)))
    assert {"--ignore-column", "--count-column", "--sd-column"} < flags
    for flag in flags:
        assert f"{flag} typo: no such column" in run(command, path, flag, "typo", code=2)
    run(command, path, "--ignore-column", "flops")


@pytest.mark.parametrize("heading", ["time", "Time (s)", "Ann's $HOME", 'it\'s "a"', "a, b", "a\\b"])
def test_heading_in_a_stop_can_be_pasted_into_a_shell(run, tmp_path, heading):
    path = tmp_path / "t.csv"
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([("recipe", "seed", "loss", heading), *((*row, row[1]) for row in RUNS)])
    (quoted,) = re.findall(r"the result: (.*) \('1', '2'\)", run("compare", path, code=2))
    assert shlex.split(quoted) == [heading]
    assert json.loads(run("compare", path, "--json", "--ignore-column", heading))["reference"] == "adamw"


def build_export_rows(*columns):
    rows = []
    for number, (_, seed, loss) in enumerate(RUNS):
        rows.append((f"r{number}", "finished", loss, loss, number, number, seed, *(cells[number] for cells in columns)))
    return rows


def test_export_of_another_programs_runs_needs_no_option(read):
    setting = (0.1, 0.1, 0.2, 0.2)
    assert list(read(f"{EXPORT_HEADER},drop", build_export_rows(setting)).losses) == ["drop=0.1", "drop=0.2"]
    assert list(read(f"{EXPORT_HEADER},drop,recipe", build_export_rows(setting, "aabb")).losses) == ["a", "b"]


def test_column_that_was_added_to_an_export_stops_if_it_splits_a_recipe(read):
    header = f"{EXPORT_HEADER},blocks_used,recipe"
    rows = build_export_rows((6, 12, 6, 12), "aabb")
    with pytest.raises(DataError, match="'blocks_used'"):
        read(header, rows)
    assert list(read(header, rows, ignore_column=["blocks_used"]).losses) == ["a", "b"]


@pytest.mark.parametrize("count", [0, 2.5])
def test_count_column_needs_whole_numbers_of_runs(read, count):
    with pytest.raises(DataError, match=f"count '{count}'"):
        read("recipe,loss,n", [("adamw", 3.4, 3), ("muon", 3.3, count)], count_column="n")
