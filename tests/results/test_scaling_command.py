"""`llama-c4 scaling` on loss tables: predictions, records, scores and rejected inputs."""

import json
import math
import random
from dataclasses import replace

import pytest

from llama_c4.commands.main import main
from llama_c4.results.loss_table.options import TableOptions
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.scaling.observations import Observation, Target, select_settings
from llama_c4.results.scaling.prediction import Prediction, predict, score
from tests.results.fake_recipes import write_recipes

HEADER = "recipe,parameters,tokens,loss"
ROWS = ["c4,78914048,1578280960,3.80028", "c4,153677376,3073547520,3.43265"]  # Gadre et al. 2024
LARGEST = "c4,411616256,8232325120,"
TARGET = ("--predict", "parameters=411616256", "tokens=8232325120")


@pytest.fixture
def scaling(tmp_path, capsys):
    """Run the command on a table, and return its output, or its error if it must fail."""

    def run(rows, *arguments, header=HEADER, code=0):
        (tmp_path / "losses.csv").write_text("\n".join([header, *rows]) + "\n")
        assert main(["scaling", str(tmp_path / "losses.csv"), *arguments]) == code
        output = capsys.readouterr()
        return output.err if code else json.loads(output.out) if "--json" in arguments else output.out

    return run


def test_a_table_gives_the_worked_value(scaling):
    (prediction,) = scaling(ROWS, *TARGET, "--json")["predictions"]
    assert (prediction["loss"], prediction["sd"]) == pytest.approx((3.02650, 0.04993), abs=1e-5)
    assert (prediction["recipe"], prediction["lr"], prediction["warnings"]) == ("c4", None, [])
    assert "95% prediction interval [2.929, 3.124]" in scaling(ROWS, *TARGET[:2])


def test_a_target_may_have_thousands_separators(scaling):
    rows = ["a,150k,3M,5", "a,300k,6M,4.6"]
    expected = scaling(rows, "--predict", "parameters=700000", "tokens=14000000")
    assert scaling(rows, "--predict", "parameters=700,000", "tokens=14,000,000") == expected


def test_a_target_without_the_option_gets_a_hint(scaling):
    assert "--predict parameters=1B" in scaling(ROWS, "parameters=1B", code=2)


def test_toy_sizes_are_uncalibrated(scaling):
    output = scaling(["a,150k,3M,5", "a,300k,6M,4.6"], "--predict", "parameters=0.7M")
    assert "uncalibrated prediction interval" in output
    assert "95%" not in output


@pytest.mark.slow
def test_a_record_is_written_once_and_scored_on_reading(scaling, tmp_path):
    scaling(ROWS, *TARGET, "--record")
    (path,) = tmp_path.glob("predictions/losses.csv/*.json")
    stored = path.read_bytes()
    assert "only once" in scaling(ROWS, *TARGET, "--record", code=2)
    assert "not scored" in scaling(ROWS)
    assert "3.042, error +0.015, z = +0.31, inside" in scaling([*ROWS, f"{LARGEST}3.04174"]).split("recorded")[1]
    (diverged,) = scaling([*ROWS, f"{LARGEST}nan"], "--json")["records"][0]["predictions"]
    assert (diverged["diverged"], diverged["inside"], diverged["observed"]) == (True, False, None)
    assert path.read_bytes() == stored


def test_a_finished_target_cannot_be_recorded(scaling, tmp_path):
    assert "already started" in scaling([*ROWS, f"{LARGEST}3.04"], *TARGET, "--record", code=2)
    assert not (tmp_path / "predictions").exists()


@pytest.mark.parametrize(("loss", "is_missed"), [(3.04, False), (3.3, True)])
def test_a_miss_of_the_largest_size_is_a_warning(scaling, loss, is_missed):
    assert ("misses the largest" in scaling([*ROWS, f"{LARGEST}{loss}"], "--predict", "parameters=1B")) == is_missed


def test_without_a_common_recipe_the_best_of_each_size_is_used(scaling):
    rows = [ROWS[0].replace("c4", "a"), "b,78914048,1578280960,3.9", ROWS[1]]
    (prediction,) = scaling(rows, *TARGET, "--json")["predictions"]
    assert prediction["loss"] == pytest.approx(3.02650, abs=1e-5)
    assert "each size's best" in prediction["warnings"][0]


@pytest.mark.slow
def test_learning_rates_follow_a_power_law_in_any_row_order(scaling):
    rows = [
        f"{size},{20 * size},{lr},{seed},{loss + 0.02 * math.log(lr / best) ** 2 + 0.001 * seed}"
        for size, loss, best in ((10**7, 4.0, 0.004), (4 * 10**7, 3.5, 0.004 * 4**-0.4))
        for lr in (0.0007, 0.001, 0.0014, 0.002, 0.0028, 0.004, 0.0056, 0.008, 0.011)
        for seed in (-1, 1)
    ]
    arguments, header = ("--predict", "parameters=16e7", "--json"), "parameters,tokens,lr,seed,loss"
    (prediction,) = scaling(rows, *arguments, header=header)["predictions"]
    assert prediction["lr"] == pytest.approx(0.004 * 16**-0.4, rel=0.05)  # the error of the fitted optima
    assert [loss for _, loss in prediction["anchors"]] == pytest.approx([4.0, 3.5], abs=0.001)
    random.Random(0).shuffle(rows)
    (shuffled,) = scaling(rows, *arguments, header=header)["predictions"]
    assert [shuffled[key] for key in ("loss", "sd", "lr")] == pytest.approx(
        [prediction[k] for k in ("loss", "sd", "lr")]
    )


@pytest.mark.parametrize(
    ("rows", "arguments", "message"),
    [
        (ROWS[:1], TARGET, "only one size"),
        (["a,100,2000,4", "a,140,2800,3.9", "b,50,1000,5", "b,140,2800,5"], ("--predict", "parameters=300"), "1.6x"),
        (ROWS, ("--predict", "model=90m"), "expected either parameters=N"),
        (ROWS, ("--predict", "parameters=many"), "expected a count"),
        (ROWS, ("--predict", "parameters=1000"), "Choose a larger size"),
        (ROWS, ("--record",), "needs a target"),
        ([*ROWS, ROWS[0]], TARGET, "line 4: recipe 'c4 parameters=78914048 tokens=1578280960' repeats line 2"),
        (["c4,big,20,3.8"], TARGET, "line 2: parameters='big'"),
    ],
)
def test_invalid_input_is_rejected(scaling, rows, arguments, message):
    assert message in scaling(rows, *arguments, code=2)


@pytest.mark.parametrize(
    ("key", "larger_value", "is_reported"),
    [("optim.beta2", 0.99, True), ("optim.beta2", 0.95, False), ("model.dropout", 0.99, False)],
)
def test_a_tunable_setting_that_changes_with_the_size_is_a_warning(key, larger_value, is_reported):
    runs = [
        Observation(recipe={}, parameters=size, tokens=20 * size, settings={key: value}, lr=None, losses={1: loss})
        for size, value, loss in [(10**7, 0.95, 4.0), (4 * 10**7, larger_value, 3.5)]
    ]
    target = Target(recipe={}, parameters=16 * 10**7, tokens=32 * 10**8, settings={key: larger_value})
    prediction = predict(runs, target)
    assert prediction.loss is not None
    assert any(key in warning for warning in prediction.warnings) == is_reported


@pytest.mark.parametrize(
    ("key", "off", "on"), [("model.qk_norm", False, True), ("model.parametrization", "standard", "mup")]
)
@pytest.mark.parametrize("is_changed", [False, True])
def test_a_switch_of_the_model_that_changes_with_the_size_is_a_warning(key, off, on, is_changed):
    runs = [
        Observation(recipe={}, parameters=size, tokens=20 * size, settings={key: value}, lr=None, losses={1: loss})
        for size, value, loss in [(10**7, off if is_changed else on, 4.0), (4 * 10**7, on, 3.5)]
    ]
    target = Target(recipe={}, parameters=16 * 10**7, tokens=32 * 10**8, settings={key: on})
    assert any(key in warning for warning in predict(runs, target).warnings) == is_changed


def test_a_stored_setting_that_does_not_affect_the_loss_does_not_prevent_scoring():
    settings = {"data.name": "files", "data.max_duplicates": 0.5}
    run = Observation(recipe={}, parameters=10, tokens=200, settings=select_settings(settings), lr=None, losses={1: 3})
    assert score(Prediction(recipe="", parameters=10, tokens=200, settings=settings), [run]).observed == 3


# --- tables of other programs -----------------------------------------------------------------------------------------

SIZES = {25_000_000: 4.4, 75_000_000: 3.7, 200_000_000: 3.2}
BY_BATCH = ("--recipe-column=bs",)
LARGER = ("--predict", "parameters=6e8", "--json")


def summarize(result):
    return [(p["recipe"], p["loss"], p["lr"]) for p in result["predictions"]]


def build_sweep(template):
    """Build a sweep over learning rates and batch sizes, with the columns that `template` selects."""
    return [
        template.format(n=n, d=20 * n, lr=lr, bs=bs, steps=n // 100 // bs, width=round(n**0.35), loss=loss)
        for n, best in SIZES.items()
        for bs in (64, 128)
        for lr in (0.0005, 0.001, 0.002, 0.004, 0.008)
        for loss in [best + bs / 1e4 + 0.02 * math.log(lr / 0.002) ** 2]
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "template", "options"),
    [
        (
            "h,lr,ti,bs,loss,exp_name,D,N,D/N",
            "{width},{lr},{steps},{bs},{loss},h{width}_{lr}_{bs},{d},{n},20.0",
            (*BY_BATCH, "--parameters-column=N", "--tokens-column=D", "--ignore-column=*"),
        ),
        (
            "name,num_parameters,budget,lr,bs,val_bpb,score",
            "{n}-{lr}-{bs},{n},{d},{lr},{bs},{loss},1{loss}",
            (*BY_BATCH, "--ignore-column=score"),
        ),
        (
            "a,b,c,bs,loss",
            "{n},{d},{lr},{bs},{loss}",
            (*BY_BATCH, "--parameters-column=a", "--tokens-column=b", "--lr-column=c"),
        ),
    ],
)
def test_other_layouts_give_the_same_predictions(scaling, header, template, options):
    plain = build_sweep("bs={bs},{n},{d},{lr},{loss}")
    expected = summarize(scaling(plain, *LARGER, header="recipe,parameters,tokens,lr,loss"))
    assert [(recipe, bool(loss and lr)) for recipe, loss, lr in expected] == [("bs=128", True), ("bs=64", True)]
    assert summarize(scaling(build_sweep(template), *LARGER, *options, header=header)) == expected


def test_columns_that_restate_the_size_define_no_recipe(scaling):
    rows = [f"{depth},{row[3:]},{depth / 50}" for depth, row in zip((8, 12), ROWS, strict=True)]
    header = "n_layer,parameters,tokens,val_bpb,Runtime"
    (prediction,) = scaling(rows, *TARGET, "--json", header=header)["predictions"]
    assert (prediction["loss"], prediction["warnings"]) == (pytest.approx(3.02650, abs=1e-5), [])


@pytest.mark.parametrize("column", ["optimizer", "model", "arch"])
def test_methods_at_other_sizes_never_share_a_scaling_law(scaling, column):
    rows = [f"{name},{n + extra},{20 * n},{x}" for n, x in SIZES.items() for name, extra in (("a", 0), ("b", 1000))]
    header = f"{column},parameters,tokens,loss"
    options = ()
    if column != "optimizer":
        assert repr(column) in scaling(rows, *LARGER, header=header, code=2)
        options = ("--recipe-column", column)
    assert [recipe for recipe, *_ in summarize(scaling(rows, *LARGER, *options, header=header))] == ["a", "b"]


def test_a_missing_size_column_names_its_option(scaling):
    assert "--tokens-column" in scaling(ROWS, header="recipe,parameters,length,loss", code=2)


@pytest.mark.parametrize("cell", ["", "NaN"])
def test_a_row_without_a_learning_rate_is_named(cell, tmp_path):
    (tmp_path / "t.csv").write_text(f"{HEADER},lr\n{ROWS[0]},0.1\n{ROWS[1]},{cell}\n")
    recipe_set = RecipeSet.from_table(tmp_path / "t.csv", TableOptions(has_sizes=True))
    assert [recipe.size.get("lr") for recipe in recipe_set.recipes] == [0.1, None] and "line 3" in recipe_set.notes[0]


def test_a_table_of_means_gives_its_sd(scaling):
    result = scaling([f"{row},3,0.02" for row in ROWS], *TARGET, "--json", header=f"{HEADER},seeds,sd")
    assert result["predictions"][0]["seed_sd"] == 0.02


@pytest.mark.slow
def test_3000_recipes_are_rejected_before_any_prediction(scaling):
    rows = [f"run{n}x{i}q,{n},{20 * n},{loss + i / 1e4}" for n, loss in SIZES.items() for i in range(1000)]
    assert "--recipe-column" in scaling(rows, code=2)


@pytest.mark.parametrize(
    ("parametrization", "expected"), [("standard", 0.01 / 4), ("mup", 0.1 / 2), ("completep", None)]
)
def test_the_rate_comes_from_sweeps_of_the_same_parametrization_and_its_slope_prior(parametrization, expected):
    def place(name, parameters):
        settings = {"model.parametrization": name}
        return {"recipe": settings, "settings": settings, "parameters": parameters, "tokens": 20 * parameters}

    runs = [
        Observation(**place(name, 10**6), lr=best * 2**k, losses={1: 4 + 0.05 * k**2})
        for name, best in (("standard", 0.01), ("mup", 0.1))
        for k in range(-2, 3)
    ]
    runs = [replace(run, recipe={**run.recipe, "optim.lr": run.lr}) for run in runs]
    assert predict(runs, Target(**place(parametrization, 32 * 10**6))).lr == (
        expected and pytest.approx(expected, rel=0.01)
    )


@pytest.mark.slow
@pytest.mark.parametrize("command", ["runs", "export"])
def test_native_tables_give_the_predictions_of_their_folder(command, tmp_path, capsys):
    folder, table = tmp_path / "runs", tmp_path / "dataset" / "runs.jsonl"
    for n, loss in SIZES.items():
        size = (("model.hidden_size", n // 10**5), ("training.total_tokens", 20 * n))
        cells = {(*size, ("optim.beta2", b), ("optim.lr", 0.1)): {1: loss + b, 2: loss + b + 0.01} for b in (0.8, 0.9)}
        write_recipes(folder / str(n), cells)
        for path in folder.glob(f"{n}/*/result.json"):
            path.write_text(json.dumps(json.loads(path.read_text()) | {"num_parameters": n}))
    if command == "export":
        assert main(["export", str(folder), "--as", "dataset", "--to", str(table.parent)]) == 0
    else:
        assert main(["runs", str(folder)]) == 0
        (table := tmp_path / "runs.tsv").write_text(capsys.readouterr().out)
    capsys.readouterr()
    results = []
    for source in (folder, table):
        assert main(["scaling", str(source), *LARGER]) == 0
        results.append(summarize(json.loads(capsys.readouterr().out)))
    assert results[0] == results[1] and [recipe for recipe, *_ in results[0]] == ["beta2=0.8", "beta2=0.9"]


def write_budgets(folder, key, budgets):
    """Write two optimizers at 50 and 100 updates of 1,024 tokens, with these values of a budget key."""
    for budget, tokens in zip(budgets, (51200, 102400), strict=True):
        cells = {}
        for name, loss in {"adamw": 5.0, "muon": 4.8}.items():
            cells[("optim.name", name), (key, budget)] = {1: loss - tokens / 1e6}
        write_recipes(folder / str(budget), cells)
        for path in folder.glob(f"{budget}/*/result.json"):
            counts = {"num_parameters": 2560, "targets": tokens, "total_targets": tokens}
            path.write_text(json.dumps(json.loads(path.read_text()) | counts))
        for path in folder.glob(f"{budget}/*/status.json"):
            path.write_text(json.dumps({"state": "finished", "targets": tokens, "total_targets": tokens}))


def test_budgets_in_updates_and_in_tokens_give_the_same_predictions(tmp_path, capsys):
    predictions = []
    for key, budgets in {"training.total_tokens": (51200, 102400), "training.total_updates": (50, 100)}.items():
        write_budgets(tmp_path / key, key, budgets)
        assert main(["scaling", str(tmp_path / key), "--predict", "tokens=204800", "--json"]) == 0
        rows = json.loads(capsys.readouterr().out)["predictions"]
        predictions.append([(row["recipe"], row["loss"]) for row in rows])
    assert len(predictions[0]) == 2
    assert predictions[1] == predictions[0]


def test_budget_keys_of_a_target_are_listed_as_alternatives(scaling):
    error = scaling(ROWS, "--predict", "optim.lr=1", code=2)
    assert "one of training.tokens_per_parameter, training.total_tokens, training.total_updates" in error
