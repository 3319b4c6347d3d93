"""A column's role comes from an option or from the closed list of names, and never from its values."""

import csv
import dataclasses
import json
import random
import re
from itertools import product
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.composition.command import compose_without_inputs
from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import DataError
from llama_c4.results.caveats import describe_ranking_caveats
from llama_c4.results.comparability.scales import split_by_scale
from llama_c4.results.loss_table.names import SCALE_ROLES, SETTING_ROLES, Role, find_role
from llama_c4.results.loss_table.options import TableOptions
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.runs.scale_keys import is_scale_key, states_scale
from llama_c4.storage.metrics.wandb.description import ENVIRONMENT_KEYS
from llama_c4.storage.metrics.wandb.pipe import build_log_item
from tests.results.mixed_folders import write_table

GRID = list(product(("adamw", "muon"), (1, 2, 4), (1, 2, 3)))
HEADER = "optimizer,lr,seed"
TOKENS = 2_000_000_000
OPTION_BY_ROLE = {
    Role.LOSS: "loss_column",
    Role.SEED: "seed_column",
    Role.STATUS: "status_column",
    Role.RECORD: "ignore_column",
    **dict.fromkeys((Role.RECIPE, *SETTING_ROLES), "recipe_column"),
    **dict.fromkeys(SCALE_ROLES, "scale_column"),
}


@pytest.fixture
def read(tmp_path):
    def read(header, rows, **options):
        return RecipeSet.from_table(write_table(tmp_path, header, rows), TableOptions(**options))

    return read


def count_recipes(table):
    return {scale.name: len(scale.recipe_set.recipes) for scale in split_by_scale([table])}


def plant_sizes(small, large):
    """Muon beats AdamW at both sizes, but the large AdamW beats the small Muon."""
    rows = []
    for (size, base), (optimizer, gain) in product(((small, 3.6), (large, 3.2)), (("adamw", 0), ("muon", 0.06))):
        rows += [(size, optimizer, seed, base - gain + seed**2 * base / 1000) for seed in (1, 2, 3)]
    return rows


@pytest.mark.parametrize("heading", ["model_name", "arch", "Network size", "num_blocks", "depth", "train/tokens"])
def test_unknown_column_of_sizes_is_refused_until_an_option_names_it(heading, tmp_path, capsys):
    path = str(write_table(tmp_path, f"{heading},optimizer,seed,val_loss", plant_sizes("gpt small", "gpt large")))
    assert main(["report", path]) == 2
    assert re.search(f"{heading!r} .'gpt small', 'gpt large'.*--recipe-column.*--scale-column", capsys.readouterr().err)
    assert main(["report", path, "--scale-column", heading, "--json"]) == 0
    scales = json.loads(capsys.readouterr().out)["scales"]
    assert [scale["recipes"][0]["recipe"] for scale in scales] == ["optimizer=muon"] * 2


@pytest.mark.parametrize("values", [("20m", "50m"), ("gpt", "mamba"), (6, 12), (0.5, 0.501)])
def test_model_sets_a_scale_whatever_its_values(read, values):
    table = read("Model,optimizer,seed,loss", plant_sizes(*values))
    assert count_recipes(table) == {str(value): 2 for value in values}


@pytest.mark.parametrize("heading", ["model.name", "config.model.name"])
def test_config_key_of_the_model_sets_a_scale(read, heading):
    table = read(f"{heading},optimizer,seed,loss", plant_sizes("llama-20m", "llama-50m"))
    assert list(count_recipes(table).values()) == [2, 2]


@pytest.mark.parametrize("heading", ["model", "size", "arch", "dataset"])
def test_scales_do_not_compete_if_each_has_one_recipe(heading, tmp_path, capsys):
    rows = [row for row in plant_sizes("a", "b") if row[:2] in (("a", "muon"), ("b", "adamw"))]
    path = str(write_table(tmp_path, f"{heading},optimizer,seed,loss", rows))
    options = ["--scale-column", heading] if heading in ("arch", "dataset") else []
    assert main(["report", path, *options]) == 2
    assert re.search("nothing to rank.*--recipe-column", capsys.readouterr().err)
    assert main(["report", path, "--recipe-column", heading]) == 0
    assert "significantly worse" in capsys.readouterr().out


@pytest.mark.parametrize("heading", ["size", "model", "parameters"])
def test_size_that_only_the_first_row_of_a_block_has_is_refused(read, heading):
    rows = [("124M", "adamw", 3.3), ("", "muon", 3.25), ("350M", "adamw", 3.0), ("", "soap", 2.98)]
    with pytest.raises(DataError, match=f"line 3: {heading} is empty"):
        read(f"{heading},optimizer,loss", rows)


@pytest.mark.parametrize("heading", ["Group", "Name", "run"])
def test_methods_in_a_column_of_names_are_not_pooled(read, heading):
    rows = [(name, lr, number, 3.5) for number, (name, lr, _) in enumerate(GRID)]
    header = f"{heading},lr,seed,loss"
    with pytest.raises(DataError, match=f"{heading!r} .'adamw', 'muon'.*--recipe-column"):
        read(header, rows)
    assert len(read(header, rows, recipe_column=[heading]).recipes) == 6


def test_only_the_word_seed_gives_a_seed_in_a_name(read):
    rows = [(f"muon-s{length}-seed{seed}", 3.5) for length in (512, 1024) for seed in (1, 2)]
    table = read("name,loss", rows)
    assert {name: list(losses) for name, losses in table.losses.items()} == {
        "muon-s512": ["1", "2"],
        "muon-s1024": ["1", "2"],
    }


def test_name_that_may_hold_a_seed_is_refused_without_a_seed_column(read):
    rows = [(f"{name}-s{seed}", seed, 3.5) for name in ("adamw", "muon") for seed in (1, 2)]
    assert list(read("Name,seed,loss", rows).losses) == ["adamw", "muon"]
    rows = [(name, loss) for name, _, loss in rows]
    with pytest.raises(DataError, match="s1 may be a seed or a setting"):
        read("Name,loss", rows)
    assert len(read("Name,loss", rows, recipe_column=["Name"]).recipes) == 4


def test_some_of_our_keys_do_not_make_a_table_our_export(read):
    rows = [(*row, TOKENS) for row in plant_sizes("small", "large")]
    with pytest.raises(DataError, match="'model_name'"):
        read("model_name,optimizer,seed,final_validation/loss,training.total_tokens", rows)


@pytest.mark.parametrize("heading", ["model_size", "Model Size", "depth", "N"])
@pytest.mark.parametrize("values", [("20M", "90M"), (6, 12)])
def test_recipe_column_that_states_a_size_splits_like_a_name(read, heading, values):
    table = read(f"{heading},optimizer,seed,loss", plant_sizes(*values), recipe_column=[heading, "optimizer"])
    assert list(count_recipes(table).values()) == [2, 2]


@pytest.mark.parametrize(("key", "num_scales"), [("N", 2), ("D", 2), ("rank", 0)])
def test_symbols_state_a_scale_in_a_name(read, key, num_scales):
    rows = [(f"{key}={size} {name}", *rest) for size, name, *rest in plant_sizes("20M", "90M")]
    assert len(count_recipes(read("recipe,seed,loss", rows))) == num_scales


def test_option_lets_models_compete(read):
    assert not count_recipes(read("model,optimizer,seed,loss", plant_sizes("gpt", "mamba"), recipe_column=["model"]))


@pytest.mark.parametrize("heading", ["model", "n_layer", "Params (M)", "steps", "model.hidden_size"])
@pytest.mark.parametrize("names", ["{optimizer}", "{optimizer}{size}"])
def test_listed_size_keeps_its_role_next_to_a_recipe_column(read, heading, names):
    rows = [(size, names.format(optimizer=name, size=size), *rest) for size, name, *rest in plant_sizes(60, 120)]
    table = read(f"{heading},recipe,seed,loss", rows)
    assert list(count_recipes(table).values()) == [2, 2]


def test_size_that_no_name_shows_is_a_caveat_of_a_comparison(read):
    table = read("recipe,tokens,seed,loss", [("a", "1B", 1, 3.5), ("b", "2B", 1, 3.4)])
    assert "'tokens'" in describe_ranking_caveats(table.recipes)[0]


def test_run_ids_never_become_recipes(read):
    rows = [(name, seed, f"id-{name}{seed}", 3.4 + seed / 100) for name in ("plain", "gated") for seed in (1, 2, 3)]
    header = "configuration,run,log_uuid,final_loss"
    with pytest.raises(DataError, match=r"'configuration'.*'log_uuid'.*--seed-column"):
        read(header, rows)
    table = read(header, rows, recipe_column=["configuration"], seed_column="run", ignore_column=["*"])
    assert {name: len(losses) for name, losses in table.losses.items()} == {"plain": 3, "gated": 3}
    assert "ignored columns: 'log_uuid'." in table.notes[0]


def test_only_column_that_could_name_the_recipes_names_them(read):
    rows = [(name, seed, 60 + seed, 3.4) for name in "ab" for seed in (1, 2)]
    assert list(read("variant,seed,Runtime,loss", rows).losses) == ["a", "b"]


@pytest.mark.parametrize("heading", ["eval/tokens", "throughput/total_tokens"])
@pytest.mark.parametrize("is_odd", [lambda run: run[1] == 4, lambda run: run == GRID[-1]], ids=["rate", "seed"])
def test_logged_count_of_tokens_is_no_budget(read, heading, is_odd):
    rows = [(*run, 2 * TOKENS if is_odd(run) else TOKENS, 3.5) for run in GRID]
    with pytest.raises(DataError, match=heading):
        read(f"{HEADER},{heading},val_loss", rows)
    assert not count_recipes(read(f"{HEADER},{heading},val_loss", rows, ignore_column=[heading]))


def test_nearly_equal_counts_of_tokens_keep_the_seeds_of_a_recipe_together(read):
    rows = [(*run, budget + index, 3.5) for budget in (TOKENS, 2 * TOKENS) for index, run in enumerate(GRID)]
    table = read(f"{HEADER},seen,loss", rows, tokens_column="seen")
    assert [len(losses) for losses in table.losses.values()] == [3] * 12
    assert count_recipes(table) == {"4B tokens": 6, "2B tokens": 6}


@pytest.mark.parametrize("last", [(10**8, "nan"), ("", "nan"), ("", 3.5), ("1 epoch", 3.5)])
def test_row_without_its_budget_is_refused(read, last):
    rows = [*((*run, TOKENS, 3.5) for run in GRID[:-1]), (*GRID[-1], *last)]
    with pytest.raises(DataError, match=r"line 19: tokens=.*budget"):
        read(f"{HEADER},tokens,loss", rows)


@pytest.mark.parametrize("heading", ["dataset", "tokenizer", "vocab_size", "corpus", "data.name"])
def test_corpora_compete_only_if_an_option_asks_for_it(read, heading):
    header = f"{heading},optimizer,seed,loss"
    rows = plant_sizes("web", "code")
    with pytest.raises(DataError, match=f"{heading}.*not comparable"):
        read(header, rows)
    assert len(count_recipes(read(header, rows, scale_column=[heading]))) == 2
    assert not count_recipes(read(header, rows, recipe_column=[heading]))


def test_case_and_punctuation_matter_only_in_config_keys():
    assert {find_role(name) for name in ("weight_decay", "Weight Decay", "weightDecay")} == {Role.SETTING}
    assert find_role("optim.name") == Role.SETTING
    assert {find_role(name) for name in ("model_name", "optim_lr", "my_seed", "my_loss")} == {Role.UNKNOWN}


def test_manual_lists_only_names_that_have_a_role():
    manual = (Path(__file__).parents[3] / "docs/appendix/formats.md").read_text()
    section = manual.partition("## Loss tables")[2].partition("\n## ")[0]
    cells = [line.split("|")[2] for line in section.splitlines() if line.startswith("| ")]
    names = re.findall("`([^`]+)`", " ".join(cells))
    assert len(names) > 30
    assert [name for name in names if find_role(name) == Role.UNKNOWN] == []


@pytest.mark.parametrize("key", ["steps", "params_M", "tokens_B"])
def test_run_folders_never_use_the_names_of_a_table(key):
    assert find_role(key) != Role.UNKNOWN
    assert not is_scale_key(key)
    assert not states_scale(key, "100000")


def build_wandb_row(number, optimizer, model, seed, loss):
    """Build a row of W&B's export from the config and the values that a run logs."""
    config = compose_without_inputs([f"optim={optimizer}", f"model={model}", f"runtime.seed={seed}"])
    row = {"Name": f"sunny-{number}", "State": "finished", "Created": f"2026-01-{number + 1:02}", "Runtime": number}
    row |= flatten_keys(dataclasses.asdict(config))
    row |= {f"environment.{key}": 1000 + number for key in ENVIRONMENT_KEYS}
    row |= {"choices.optim": optimizer, "optim": optimizer}
    for kind in ("train", "validation", "final_validation", "my_callback"):
        row |= build_log_item({"kind": kind, "update": number, "targets": 10**number, "loss": loss}, 1, Path())[
            "values"
        ]
    return row


def test_wandb_export_of_our_runs_needs_no_option(tmp_path):
    runs = product(("adamw", "muon"), ("20m", "50m"), (1, 2))
    rows = [build_wandb_row(number, *run, 3 + number / 100) for number, run in enumerate(runs)]
    with (tmp_path / "export.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, dict.fromkeys(key for row in rows for key in row))
        writer.writeheader()
        writer.writerows(rows)
    table = RecipeSet.from_table(tmp_path / "export.csv")
    assert [list(losses) for losses in table.losses.values()] == [["1", "2"]] * 4
    assert list(count_recipes(table).values()) == [2, 2]


def draw_table(rng):
    """Draw a header and rows with some of the listed columns, in any order."""
    axes = {rng.choice(["optimizer", "method", "recipe", "optim.name"]): ["adamw", "muon"]}
    optional = {
        rng.choice(["lr", "learning_rate", "weight_decay", "batch_size"]): [1, 2, 4],
        rng.choice(["model", "n_layer", "parameters", "model.hidden_size"]): [64, 128],
        rng.choice(["tokens", "steps", "tokens_per_parameter"]): [20000, 80000],
    }
    axes |= {heading: values for heading, values in optional.items() if rng.random() < 0.5}
    has_shared_seeds = rng.random() < 0.5
    rows = []
    for cell in product(*axes.values()):
        mean = rng.uniform(3, 3.1)
        for seed in range(3):
            row = dict(zip(axes, cell, strict=True))
            row["seed"] = seed if has_shared_seeds else len(rows)
            row["state"] = rng.choices(["finished", "running"], [9, 1])[0]
            row["Runtime"] = rng.randrange(1000)
            row["val_loss"] = round(rng.gauss(mean, 0.01), 5)
            row["train/loss" if "recipe" in axes else "loss"] = round(rng.uniform(2, 3), 5)
            rows.append(row)
    header = rng.sample(list(rows[0]), len(rows[0]))
    return header, [[row[heading] for heading in header] for row in rows]


def list_verdicts(table):
    """List each scale's mean losses, best first, with the results of their tests against the best."""
    recipe_sets = [scale.recipe_set for scale in split_by_scale([table])] or [table]
    return [[(entry.loss, entry.may_be_best, entry.p) for entry in own.ranking] for own in recipe_sets]


@pytest.mark.slow
def test_renamed_column_changes_no_verdict_or_stops_until_an_option_gives_its_role(read):
    rng = random.Random(0)
    outcomes = set()
    for _ in range(200):
        header, rows = draw_table(rng)
        if {"steps", "batch_size"} <= set(header):  # only these headings make their product the budget
            continue
        expected = list_verdicts(read(",".join(header), rows))
        index = rng.randrange(len(header))
        role = find_role(header[index])
        is_training_loss = header[index] == "loss"
        word = "x" + "".join(rng.choices("abcdefgh", k=5))
        header[index] = word
        try:
            table = read(",".join(header), rows)
            outcomes.add("opened")
        except DataError as error:
            assert word in str(error), header
            option = OPTION_BY_ROLE[Role.RECORD if is_training_loss else role]
            value = word if option in ("loss_column", "seed_column", "status_column") else [word]
            table = read(",".join(header), rows, **{option: value})
            outcomes.add(option)
        assert sorted(list_verdicts(table)) == sorted(expected), header
    assert outcomes == {"opened", *OPTION_BY_ROLE.values()}
