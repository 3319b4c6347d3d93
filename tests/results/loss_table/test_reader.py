"""Loss tables from other tools and from llama-c4: every row is used as meant, named in a warning, or rejected."""

import csv
import json
import math
import os
import random
import re
from contextlib import suppress

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import DataError
from llama_c4.results.comparable_runs import read_comparable_runs
from llama_c4.results.diagnostics import format_seed
from llama_c4.results.loss_table.options import MAX_RUNS, TableOptions
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.run_table import format_tsv
from llama_c4.results.runs.run_summary import scan
from tests.results.fake_recipes import write_recipes

PLAIN = "recipe,seed,loss\na,1,3.25\na,2,3.5\nb,1,3.125\nb,2,3.75\n"
EXPECTED = {"a": {"1": 3.25, "2": 3.5}, "b": {"1": 3.125, "2": 3.75}}
WITH_STATUS = PLAIN.replace("5\n", "5,finished\n").replace("loss", "loss,State")


@pytest.fixture
def read(tmp_path):
    def read(content, over=None, **options):
        path = tmp_path / "t.csv"
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return RecipeSet.from_table(path, TableOptions(**options, over=over))

    return read


def losses(table):
    return {
        recipe: {format_seed(seed): "nan" if math.isnan(loss) else loss for seed, loss in runs.items()}
        for recipe, runs in table.losses.items()
    }


FORMS = {
    "decimal commas": PLAIN.replace(",", ";").replace(".", ","),
    "byte order mark": PLAIN.encode("utf-8-sig"),
    "carriage returns": PLAIN.replace("\n", "\r"),
    "spaces and case": PLAIN.replace(",", "  ,  ").replace("seed", "SEED"),
    "invisible characters": PLAIN.replace("a,1", "\u200ba\xa0,1\ufeff"),
    "empty rows and columns": PLAIN.replace("\n", ",,\n,,,,\n\n"),
    "full-width digits": PLAIN.replace("3.", "\uff13\uff0e"),
    "seeds as floats": PLAIN.replace("a,1", "a,1.0").replace("b,2", "b,02"),
    "semicolon in a column name": PLAIN.replace("\n", ",x;y\n"),
    "Markdown with emphasis": "recipe|seed|**loss**\n-|-|-\n`a`|1|_3.25_\na|2|3.5\n**b**|*1*|***3.125***\nb|2|3.75\n",
    "Markdown": "".join(f"| {line} |\n|:--|--|--|\n" for line in PLAIN.replace(",", " | ").splitlines()),
}


@pytest.mark.parametrize("content", FORMS.values(), ids=FORMS)
def test_file_format_does_not_change_the_result(read, content):
    table = read(content)
    assert (losses(table), table.notes) == (EXPECTED, [])


@pytest.mark.parametrize(
    "row",
    [
        *("c,1,0.000000,", "c,1,-1,keep", "c,1,,", "c,1,#N/A,", "c,1,OOM,", "a,1,2.0,crashed", "a,3,2.0,Failed"),
        *("a,3,2.0,running", "a,3,nan,running", "a,3,2.0,training?", "a,3,2.0,killed", "a,3,2.0,not finished"),
        *("a,mean,3.375,", "a,Mittelwert,3.375,", "a,mean (n=2),3.3 ± 0.1,", "a,50%,3.3,", "a Average,,3.375,"),
        *("Total,6,13.6,", "Average,1.5,3.4,", ",,3.4,", "recipe,seed,loss,State", "# rerun a, b", "exported today"),
    ],
)
def test_rows_that_are_not_completed_runs_are_skipped_and_named(read, row):
    table = read(WITH_STATUS + row)
    assert losses(table) == EXPECTED
    assert "line 6" in table.notes[0]


def test_titles_and_long_lists_of_skipped_rows_are_named(read):
    table = read("Loss, by optimizer\n\n" + PLAIN + "c,1,\n" * 30)
    assert losses(table) == EXPECTED
    assert "line 1" in table.notes[0] and "18-37" in table.notes[1]


@pytest.mark.parametrize("row", ["c,1,NaN,failed", "c,1,,diverged", "c,1,2.0,diverged", "c,1,-Infinity,", "c,1,1e999,"])
def test_diverged_runs_count_against_their_recipe(read, row):
    assert losses(read(WITH_STATUS + row))["c"] == {"1": "nan"}


def test_recipes_may_be_named_like_summaries(read):
    assert list(read(PLAIN.replace("a,", "mean,").replace("b,", "max,") + "c,1,3\nc,2,3").losses) == [
        "mean",
        "max",
        "c",
    ]


@pytest.mark.parametrize(
    ("content", "named"),
    [
        (WITH_STATUS + "c,1,3,baseline", "baseline"),
        (PLAIN + "A,3,3", "'A'"),
        ("recipe,seed,loss,_step\na,1,3.4,1000\nb,1,3.3,2000", "'_step'"),
    ],
)
def test_doubtful_readings_warn(read, content, named):
    assert named in read(content).notes[0]


@pytest.mark.parametrize(
    ("first", "second", "count"),
    [
        *(("lr=0.004", other, 1) for other in ("lr=4.0e-03", "lr = .0040", "lr=0,004", "lr=4E-3")),
        ("adamw_lr0.001_wd0", "adamw_lr1e-3_wd0.0", 1),
        ("beta2=0.9 lr=1", "lr=1.0,  beta2=0.90", 1),
        ("gr\u00f6\u00dfer", "gro\u0308\u00dfer", 1),
        *[("v1.1", "v1.10", 2), ("2.1.1", "2.1.10", 2), ("x=-1", "x=1", 2), ("1e3a", "1000a", 2), ("a b", "b a", 2)],
        ("n=9007199254740992", "n=9007199254740993", 2),
    ],
)
def test_numbers_in_recipe_names_are_compared_by_value(read, first, second, count):
    recipes = list(read(f"recipe;seed;loss\n{first};1;3.1\n{second};2;3.2").losses)
    assert (recipes[0], len(recipes)) == (first, count)


@pytest.mark.parametrize(
    ("content", "options", "recipes"),
    [
        ("lr,seed,loss\n0.001,1,3\n1e-3,2,3\n0.002,1,3", {}, ["lr=0.001", "lr=0.002"]),
        ("lr;p;seed;loss\n0,5;1.024;1;3,1\n1,5;512;1;3,2", {}, ["lr=0.5 p=1024", "lr=1.5 p=512"]),
        ('batch_size,seed,loss\n"1,024",1,3.1\n1024,2,3.1\n512,1,3.2', {}, ["batch_size=1024", "batch_size=512"]),
        ("recipe,lr,seed,loss\na,1,1,3\na,2,1,3", {}, ["a lr=1", "a lr=2"]),
        ("recipe,lr,seed,loss\na,1,1,3\na,2,2,3", {"over": "lr"}, ["a lr=1", "a lr=2"]),
        ("optim.lr,seed,loss\n1,1,3\n2,1,3", {"over": "lr"}, ["lr=1", "lr=2"]),
        ("recipe,seed,loss\nlr=1 wd=0.1,1,3\nlr=2 wd=1e-1,1,3", {}, ["lr=1 wd=0.1", "lr=2 wd=0.1"]),
        ("recipe,lr,seed,loss\na,1,1,3\na,1,2,3\na,2,3,3", {}, ["a lr=1", "a lr=2"]),
        ("name,lr,seed,loss\na,1,1,3\nb,1,1,3\na,2,1,3", {"recipe_column": ["name"]}, ["a lr=1", "b lr=1", "a lr=2"]),
        ("name,lr,seed,loss\na,1,1,3\nbest,1,2,3\nb,2,1,3", {}, ["lr=1", "lr=2"]),
        ("Name,loss\na-seed1,3\na-seed2,3\nb_seed1,3", {}, ["a", "b"]),
        (
            "commit\tval_bpb\tmemory_gb\tstatus\nab\t1\t4\tkeep\ncd\t2\t5\tdiscard\nef\t0\t0\tcrash",
            {"recipe_column": ["commit"], "ignore_column": ["memory_gb"]},
            ["ab", "cd"],
        ),
        ("x,y,z,seed,loss\n1,2,3,1,3\n1,2,4,2,3", {"recipe_column": ["x,y"], "ignore_column": ["z"]}, ["x=1 y=2"]),
    ],
)
def test_settings_may_be_columns(read, content, options, recipes):
    assert list(read(content, **options).losses) == recipes


def test_choice_implies_only_its_section_and_a_warning_names_those_columns(read):
    content = "optim.beta1,optim.beta2,optim.name,training.batch_tokens,loss\n1,1,adamw,1,3\n2,2,muon,2,4"
    table = read(content)
    assert list(table.losses) == ["adamw batch_tokens=1", "muon batch_tokens=2"]
    assert "'optim.beta1', 'optim.beta2'" in table.notes[-1]
    assert list(read(content, recipe_column=["optim.name,optim.beta1"]).losses) == ["adamw beta1=1", "muon beta1=2"]


@pytest.mark.parametrize(("column", "unit"), [("val_loss", "nats per token"), ("val_bpb", "bits per byte")])
@pytest.mark.parametrize("command", ["report", "report --format=latex", "compare --format=latex"])
def test_losses_have_the_unit_of_their_column(command, column, unit, tmp_path, capsys):
    path = tmp_path / "t.csv"
    for content in (PLAIN, "n_layer,lr,loss\n8,1,3.3\n8,2,3.4\n9,1,3.1\n9,2,3.2\n"):
        path.write_text(content.replace("loss", column))
        assert main([*command.split(), str(path), "--noise=0.01"]) == 0
        assert set(re.findall("nats per token|bits per byte", capsys.readouterr().out)) == {unit}


def test_wandb_export_needs_no_options(read):
    header = "Name,State,Notes,Runtime,optim.name,runtime.seed,evaluation.batch_size,runtime.loss,train/loss"
    rows = [
        f'sunny-{loss},finished,"two\nlines",{loss},{recipe},{seed},{seed},auto,{loss - 1},{loss}'
        for recipe, runs in EXPECTED.items()
        for seed, loss in runs.items()
    ]
    assert losses(read("\n".join([f"{header},final_validation/loss", *rows]))) == EXPECTED


@pytest.mark.slow
def test_tables_written_by_pandas(read):
    pandas = pytest.importorskip("pandas")
    rows = [(recipe, float(seed), loss) for recipe, runs in EXPECTED.items() for seed, loss in runs.items()]
    frame = pandas.DataFrame([*rows, ("c", 1.0, math.nan)], columns=["optimizer", "seed", "val_loss"])
    for text in (frame.to_csv(), frame.to_csv(sep=";", decimal=","), frame.to_json(orient="records", lines=True)):
        assert losses(read(text)) == EXPECTED
    means = read(frame.groupby("optimizer").val_loss.agg(seeds="count", loss="mean", sd="std").to_csv())
    assert means.is_mean and losses(means)["a"] == {"1": 3.375, "2": 3.375}
    assert means.stated_variance is not None


@pytest.mark.parametrize(
    ("content", "options", "parts"),
    [
        ("", {}, ["empty"]),
        ("recipe,seed,loss\n", {}, ["'loss'"]),
        (b"PK\x03\x04\x00", {}, ["CSV"]),
        ("recipe,seed,loss,loss\na,1,3,4", {}, ["column 3", "column 4"]),
        ("recipe,seed,loss,loss\na,1,3,4", {"loss_column": "loss"}, ["column 3", "column 4"]),
        ("recipe,seed,val_loss,val/loss\na,1,3,4", {}, ["val_loss", "val/loss", "--loss-column"]),
        ("recipe,seed,final_loss,val_loss\na,1,2,3", {}, ["'final_loss'", "'val_loss'", "--loss-column"]),
        ("recipe,seed,score\na,1,3", {}, ["score", "--loss-column"]),
        (PLAIN, {"seed_column": "sed"}, ["--seed-column sed", "'seed'"]),
        (PLAIN, {"seed_column": "loss", "loss_column": "loss"}, ["--seed-column loss"]),
        *((PLAIN + row, {}, ["line 6"]) for row in ("c,1,3,25", "c,1", "c,1,good", "c,1,3_1", ",3,3", "c,,3")),
        (PLAIN + '"c,1,3\nc,2,3\n', {}, ["line 6", "quote"]),
        (PLAIN + "a,1.0,3", {}, ["line 6", "line 2"]),
        ("recipe,seed,_step,loss\na,1,10,4\na,1,20,3", {}, ["line 3", "line 2"]),
        ("recipe,loss\na,4\na,3", {}, ["Add a column `seed`"]),
        ("recipe,rep,loss\na,1,4\na,2,3", {}, ["'rep'", "--seed-column"]),
        ("lr,score,seed,loss\n1,5,1,3\n1,6,2,3\n2,7,1,3", {}, ["'score'", "--recipe-column"]),
        ("recipe,seeds,loss\na,2.5,3", {}, ["line 2", "2.5"]),
        ("recipe,seeds,loss,sd\na,2,3,-1", {}, ["line 2", "-1"]),
        ("recipe,seeds,loss\na,1000000000000,3", {}, ["line 2", "--max-table-runs"]),
        ("recipe,seeds,loss\na,3,3\nb,3,3", {"max_table_runs": 5}, ["line 3", "--max-table-runs"]),
        ('{"loss": 1, "loss": 2}', {}, ["line 1", "'loss'"]),
        ('[{"loss": 1}]', {}, ["lines=True"]),
    ],
)
def test_invalid_tables_are_rejected(read, content, options, parts):
    with pytest.raises(DataError) as error:
        read(content, **options)
    assert all(part in str(error.value) for part in parts), error.value


@pytest.mark.slow
def test_reading_stops_at_the_size_limit_which_can_be_raised(read):
    with pytest.raises(DataError, match="--max-table-runs"):
        read(PLAIN + "a,1,3\n" * MAX_RUNS + "\0")  # the invalid last line is never reached
    table = read(f"recipe,seeds,loss\na,{MAX_RUNS + 1},3", max_table_runs=MAX_RUNS + 1)
    assert len(table.losses["a"]) == MAX_RUNS + 1


@pytest.mark.slow
def test_command_line_options_apply_to_a_pipe_and_are_rejected_for_folders(tmp_path, capsys):
    reader, writer = os.pipe()
    os.write(writer, (WITH_STATUS.replace("recipe,seed,loss,State", "arm,rep,nll,end") + "c,1,1,crash").encode())
    os.close(writer)
    options = ["--recipe-column=arm", "--seed-column=rep", "--loss-column=nll", "--status-column=end"]
    assert main(["compare", f"/dev/fd/{reader}", "--json", *options]) == 0
    os.close(reader)
    assert [row["recipe"] for row in json.loads(capsys.readouterr().out)["recipes"]] == ["a", "b"]
    assert main(["compare", str(tmp_path), *options]) == 2
    assert "--loss-column" in capsys.readouterr().err


@pytest.mark.slow
def test_random_tables_round_trip(tmp_path):
    rng, path = random.Random(0), tmp_path / "t.csv"
    for _ in range(60):
        runs = {(lr, seed): rng.uniform(2, 5) for lr in (0.001, 0.25, 16.0) for seed in (0, 1, 42)}
        with path.open("w", newline="", encoding=rng.choice(["utf-8", "utf-8-sig"])) as file:
            names = rng.sample(["lr", "seed", "loss", "notes"], 4)
            writer = csv.DictWriter(file, names, delimiter=rng.choice(",;\t"), quoting=rng.choice([0, 1]))
            writer.writeheader()
            for (lr, seed), loss in runs.items():
                lr_text, seed_text = (rng.choice(["{:g}", "{:e}", " {:.4f} "]).format(x) for x in (lr, seed))
                note = "".join(rng.choices('ab,;|"\n\té', k=6))
                writer.writerow({"lr": lr_text, "seed": seed_text, "loss": loss, "notes": note})
        table = losses(RecipeSet.from_table(path))
        assert len(table) == len({seed for by_seed in table.values() for seed in by_seed}) == 3
        assert {(float(name[3:]), float(s)): x for name in table for s, x in table[name].items()} == runs


@pytest.mark.slow
def test_corrupt_tables_raise_only_data_errors(read):
    rng = random.Random(0)
    samples = [WITH_STATUS, FORMS["Markdown"], "lr,seeds,loss,sd\n1,2,3,4", '{"loss":3}', "run\n  state  final loss\n"]
    for _ in range(500):
        content = bytearray(rng.choice(samples).encode())
        for _ in range(3):
            start = rng.randrange(len(content) + 1)
            content[start : start + rng.randrange(6)] = rng.choices(b',;"\n\t |=.-e09{\xff\x81', k=rng.randrange(3))
        with suppress(DataError):
            assert read(bytes(content), over="lr").losses


@pytest.fixture
def sweep(tmp_path):
    """Runs with generated names. Two recipes have disjoint seeds and differ in a setting that names do not show."""
    folder = tmp_path / "sweep"
    write_recipes(
        folder,
        {
            (("optim.lr", 0.002), ("optim.beta1", 0.9)): {1: 3.5, 2: 3.51, 3: None},
            (("optim.lr", 0.002), ("optim.beta1", 0.8)): {4: 3.6, 5: 3.61},
            (("optim.lr", 0.004), ("optim.beta1", 0.9)): {1: 3.4, 2: math.nan},
        },
    )
    for number, run in enumerate(scan(folder)):
        run.path.rename(folder / f"20m-adamw-lr{run.lr}-b2_0.98-wd0.1-s{run.seed}-{number:08x}")
    return folder


def export(folder):
    assert main(["export", str(folder), "--as", "dataset", "--to", str(folder.parent / "export")]) == 0
    return (folder.parent / "export" / "runs.jsonl").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("write", [lambda folder: format_tsv(scan(folder)), export], ids=["runs", "export"])
def test_native_tables_match_their_folder(read, sweep, write):
    text = write(sweep)
    assert sorted(map(str, losses(read(text)).items())) == sorted(
        map(str, losses(read_comparable_runs([sweep])).items())
    )
    assert len(read(text).notes) == 1 and "interrupted" in read(text).notes[0]
    for over in ("lr", "optim.lr"):
        assert {f"{over}=0.004", "beta1=0.9"} in [set(name.split()) for name in read(text, over).losses]


@pytest.mark.slow
@pytest.mark.parametrize("write", [lambda folder: format_tsv(scan(folder)), export], ids=["runs", "export"])
def test_native_tables_keep_data_seeds_and_reject_mixed_corpora(read, tmp_path, write):
    write_recipes(tmp_path / "a/runs", {(("runtime.data_seed", seed),): {1: 3.0, 2: 3.1} for seed in (None, 7)})
    assert [set(runs) for runs in losses(read(write(tmp_path / "a/runs"))).values()] == [{"1", "2", "1/7", "2/7"}]
    write_recipes(tmp_path / "b/runs", {(("data.name", name),): {1: 3.0} for name in ("c4", "markov")})
    with pytest.raises(DataError, match="markov"):
        read(write(tmp_path / "b/runs"))


def test_full_width_letters_are_unified_and_a_stray_period_is_named(read):
    assert losses(read(PLAIN.replace("a,2", "\uff41,2"))) == EXPECTED
    assert "'a' and 'a.'" in read(PLAIN.replace("a,2", "a.,2")).notes[0]
