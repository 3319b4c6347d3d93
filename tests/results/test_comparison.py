"""`llama-c4 compare` on tables of published losses and on run folders."""

import json
import math
import re
from dataclasses import replace

import pytest

from llama_c4.results.comparison import Comparison, build_table
from llama_c4.results.recipe_set import RecipeSet
from tests.fake_runs import always_nan, healthy, write_run
from tests.results.compare_command import run_compare
from tests.results.fake_recipes import write_recipes
from tests.results.stats.published import COSINE, WSD


def write_table(
    path, recipes, *, delimiter=",", decimal_mark=".", header=("recipe", "seed", "loss"), end="\n", encoding="utf-8"
):
    rows = [
        header,
        *(
            (name, str(seed), str(loss).replace(".", decimal_mark))
            for name, runs in recipes.items()
            for seed, loss in runs.items()
        ),
    ]
    path.write_bytes("".join(delimiter.join(row) + end for row in rows).encode(encoding))
    return path


# --- tables -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_two_recipes(tmp_path, capsys):
    pair = {"sync": WSD["sync 160"], "8 workers": WSD["8 workers 160"]}
    path = write_table(tmp_path / "wsd.csv", pair)
    text = run_compare(capsys, path, "--tie", "0.001")
    assert "+0.0152, 95% CI [+0.0126, +0.0177]" in text and "paired t-test, t(2) = 25.71, p = 0.0015" in text
    diff = json.loads(run_compare(capsys, path, "--json"))["difference"]
    assert (diff["mean"], diff["p"]) == (pytest.approx(0.015171, abs=1e-6), pytest.approx(0.00150933, abs=1e-8))


@pytest.mark.slow
def test_published_cosine_sweeps(tmp_path, capsys):
    at_80 = {name: runs for name, runs in COSINE.items() if name.endswith("80")}
    del at_80["8 workers 80"]
    assert "inconclusive" in run_compare(capsys, write_table(tmp_path / "two.csv", at_80))
    rows = json.loads(run_compare(capsys, write_table(tmp_path / "nine.csv", COSINE), "--json"))["recipes"]
    assert [row["recipe"] for row in rows if row["may_be_best"]][:2] == ["sync 80", "4 workers 80"]


BETA2 = (0.95, 0.98, 0.999)
SWEEP = {
    0.0008: (3.6246, 3.6033, 3.5887),
    0.0010: (3.6204, 3.5966, 3.5815),
    0.0012: (3.6105, 3.5842, 3.5696),
    0.0014: (3.6117, 3.5822, 3.5669),
    0.0016: (3.6177, 3.5898, 3.5708),
    0.0018: (3.6142, 3.5898, 3.5665),
    0.0020: (3.6108, 3.5885, 3.5687),
    0.0022: (3.6073, 3.5827, 3.5645),
    0.0024: (3.6104, 3.5880, 3.5650),
    0.0026: (3.6131, 3.5843, 3.5667),
    0.0028: (3.6139, 3.5815, 3.5644),
    0.0030: (3.6119, 3.5891, 3.5721),
}
"""Published means over three seeds, by learning rate and beta2."""


@pytest.mark.slow
def test_nine_of_36_recipes_are_not_significantly_worse_than_the_best(tmp_path, capsys):
    lines = [f"{lr} {b},3,{loss}" for lr, means in SWEEP.items() for b, loss in zip(BETA2, means, strict=True)]
    path = tmp_path / "sweep.csv"
    path.write_text("\n".join(["recipe,seeds,loss", *lines]))
    assert "--noise" in run_compare(capsys, path, code=2)
    output = run_compare(capsys, path, "--noise", "0.0035")
    assert re.search(r"0\.0028 0\.999 .*lowest", output) and "9 other recipes" in output
    path.write_text("\n".join(["recipe,seeds,loss,sd", *(f"{line},0.0035" for line in lines)]))
    rows = json.loads(run_compare(capsys, path, "--json"))["recipes"]
    assert all(row["may_be_best"] for row in rows[:10]) and not any(row["may_be_best"] for row in rows[-12:])


def test_two_means(tmp_path, capsys):
    (tmp_path / "t.csv").write_text("recipe,seeds,loss,sd\na\x1b,3,3.5,0.003\nb,5,3.52,0.004\n")
    output = run_compare(capsys, tmp_path / "t.csv")
    assert "a\\x1b: mean 3.5000" in output and "none: only means" in output
    assert "b is significantly worse" in output


def test_recipes_that_diverged_are_not_ranked(tmp_path, capsys):
    recipes = {"a": {1: 3.0, 2: 3.1}, "b": {1: 3.0, 2: math.nan}, "c": {1: math.nan, 2: math.nan}}
    output = run_compare(capsys, write_table(tmp_path / "t.csv", recipes))
    assert "b: 1 of 2 runs" in output and "no ranking" in output
    json.loads(run_compare(capsys, tmp_path / "t.csv", "--json"))


def test_second_table_and_missing_path_are_rejected(tmp_path, capsys):
    path = write_table(tmp_path / "t.csv", COSINE)
    assert "one table" in run_compare(capsys, path, path, code=2)
    assert "t.cvs" in run_compare(capsys, tmp_path / "t.cvs", code=2)


# --- run folders ------------------------------------------------------------------------------------------------------


def write_recipe(folder, *, lr, seeds, worse=0.0, overrides=(), **kwargs):
    for seed in seeds:
        loss = kwargs.get("loss", lambda update, seed=seed: healthy(update) + worse + 0.003 * math.sin(seed))
        write_run(
            folder,
            f"lr{lr}-s{seed}{''.join(overrides)[-12:]}",
            lr=lr,
            seed=seed,
            overrides=overrides,
            **{**kwargs, "loss": loss},
        )
    return folder


@pytest.mark.slow
def test_runs_that_differ_in_their_seeds_are_one_recipe(tmp_path, capsys):
    write_recipe(tmp_path, lr=0.002, seeds=(1, 2, 3))
    write_recipe(tmp_path, lr=0.004, seeds=(1, 2, 3), worse=0.02)
    output = run_compare(capsys, tmp_path)
    assert output.startswith("lr=0.004 vs. lr=0.002, whole validation split\n")
    assert re.search(r"3 \(seeds 1 2 3\).*same .*weights.*same data settings\n", output)
    assert "lr=0.004 is significantly worse" in output


@pytest.mark.slow
def test_checkpoint_and_evaluation_settings_do_not_split_a_recipe(tmp_path, capsys):
    write_recipe(tmp_path, lr=0.002, seeds=(1,))
    write_recipe(
        tmp_path, lr=0.002, seeds=(2,), overrides=("training.checkpoint_policy=none", "evaluation.batch_size=7")
    )
    assert "one recipe" in run_compare(capsys, tmp_path)


@pytest.mark.slow
def test_single_recipe_names_the_run_that_a_restart_replaced(tmp_path, capsys):
    write_recipe(tmp_path, lr=0.004, seeds=(1,))
    (earlier,) = tmp_path.iterdir()
    write_recipe(tmp_path, lr=0.002, seeds=(1,))
    (current,) = set(tmp_path.iterdir()) - {earlier}
    earlier = earlier.rename(f"{current}.old-1")
    assert re.search(rf"(?s)only one recipe.*restart.*{re.escape(str(earlier))}", run_compare(capsys, tmp_path))
    assert "restart has renamed" not in run_compare(capsys, tmp_path, earlier)


@pytest.mark.slow
def test_the_same_run_twice(tmp_path, capsys):
    write_recipe(tmp_path, lr=0.002, seeds=(1, 2))
    assert re.search(r"difference.*exactly 0", run_compare(capsys, tmp_path, tmp_path))


@pytest.mark.slow
def test_single_seeds_need_a_given_sd(tmp_path, capsys):
    write_recipe(tmp_path, lr=0.002, seeds=(1,))
    write_recipe(tmp_path, lr=0.004, seeds=(1,), worse=0.02)
    assert "runtime.seed=43,44" in run_compare(capsys, tmp_path)
    assert "lr=0.004 is significantly worse" in run_compare(capsys, tmp_path, "--noise", "0.0035")


def test_single_runs_use_the_variance_of_sibling_folders(tmp_path, capsys):
    for lr, losses in ((0.002, (3.50, 3.505, 3.501)), (0.004, (3.52, 3.521, 3.523)), (0.1, (5, 6, 7))):
        write_recipes(tmp_path / f"{lr}", {(("optim.lr", lr),): dict(enumerate(losses))})
        for run in (tmp_path / f"{lr}").iterdir():
            run.rename(tmp_path / f"{lr}-{run.name}")
    output = run_compare(capsys, tmp_path / "0.002-run-0-0", tmp_path / "0.004-run-0-0")
    assert re.search(r"2 recipes.*same folder.*df = 4", output) and "lr=0.004 is significantly worse" in output


@pytest.mark.slow
def test_unfinished_and_diverged_runs_are_reported(tmp_path, capsys):
    write_recipe(tmp_path, lr=0.002, seeds=(1, 2))
    write_recipe(tmp_path, lr=0.004, seeds=(1, 2))
    write_recipe(tmp_path, lr=0.004, seeds=(3,), updates=50, state="interrupted")
    write_recipe(tmp_path, lr=0.004, seeds=(4,), updates=50, state="diverged", loss=always_nan)
    output = run_compare(capsys, tmp_path)
    assert "2 of 3 runs finished" in output
    assert "lr0.004-s3 (interrupted, 41%)" in output
    assert "finished runs only" in output


@pytest.mark.slow
@pytest.mark.parametrize("override", ["loader=v1", "model.context_length=128"])
def test_runs_with_different_data_orders_are_paired_and_labelled(override, tmp_path, capsys):
    write_recipe(tmp_path, lr=0.002, seeds=(1, 2, 3))
    write_recipe(tmp_path, lr=0.002, seeds=(1, 2, 3), worse=0.02, overrides=(override,))
    assert re.search(r"3 \(seeds 1 2 3\).*different data settings", run_compare(capsys, tmp_path))


@pytest.mark.slow
def test_different_budgets_are_not_called_a_different_data_order(tmp_path, capsys):
    write_recipe(tmp_path, lr=0.002, seeds=(1, 2, 3))
    write_recipe(tmp_path, lr=0.002, seeds=(1, 2, 3), worse=0.02, overrides=("training.total_tokens=1966080",))
    for path in tmp_path.glob("*1966080/status.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"total_targets": 1966080}))
    assert "same initial weights, different token budgets" in run_compare(capsys, tmp_path)


@pytest.mark.slow
def test_different_model_shapes_share_only_the_data(tmp_path, capsys):
    write_recipe(tmp_path, lr=0.002, seeds=(1, 2, 3))
    write_recipe(tmp_path, lr=0.002, seeds=(1, 2, 3), worse=0.02, overrides=("model.num_layers=2",))
    assert re.search(r"different .*weights.*same data", run_compare(capsys, tmp_path))


@pytest.mark.slow
def test_different_validation_splits_are_rejected(tmp_path, capsys):
    write_recipe(tmp_path, lr=0.002, seeds=(1, 2))
    write_recipe(tmp_path, lr=0.004, seeds=(1, 2), overrides=("data.validation_tokens=99999",))
    assert "validation splits" in run_compare(capsys, tmp_path, code=2)


@pytest.mark.slow
def test_subset_loss_is_not_compared_with_a_full_loss(tmp_path, capsys):
    write_recipe(tmp_path, lr=0.002, seeds=(1, 2))
    other = write_run(tmp_path, "other", lr=0.004)
    records = (other / "metrics.jsonl").read_text().splitlines()
    (other / "metrics.jsonl").write_text("\n".join(records[:-1]) + "\n")
    result = json.loads((other / "result.json").read_text())
    (other / "result.json").unlink()
    assert re.search(r"without .*loss: other", run_compare(capsys, tmp_path))
    (other / "result.json").write_text(json.dumps(result | {"loss": None, "num_targets": None}))
    assert f"llama-c4 evaluate {other}" in run_compare(capsys, tmp_path, code=2)
    assert re.search(r"subset.*one recipe", run_compare(capsys, other))


@pytest.mark.slow
def test_runs_whose_automatic_precisions_differ_cause_a_warning(tmp_path, capsys):
    for lr, precision in ((0.001, "float32"), (0.002, "bfloat16")):
        run = write_run(tmp_path, f"lr{lr}", lr=lr)
        (run / "environment.json").write_text(json.dumps({"precision": precision}))
    assert "runtime.precision=auto" in run_compare(capsys, tmp_path)


def test_a_table_names_what_was_measured():
    recipe_set = RecipeSet.from_losses({"a": {1: 3.0, 2: 3.1}, "b": {1: 3.2, 2: 3.4}})
    table = build_table(Comparison(replace(recipe_set, source="weight EMA")))
    assert "weight EMA" in table.notes[0]
