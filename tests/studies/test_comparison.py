"""`llama-c4 compare`: published losses as tables, tables in all forms that programs write, and run folders."""

import json
import math

import pytest

from llama_c4.commands.main import main
from tests.fake_runs import always_nan, healthy, write_run
from tests.stats.published import COSINE, WSD
from tests.studies.fake_studies import write_study


def table(path, recipes, *, mark=",", comma=".", head=("recipe", "seed", "loss"), end="\n", encoding="utf-8"):
    rows = [
        head,
        *(
            (name, str(seed), str(loss).replace(".", comma))
            for name, own in recipes.items()
            for seed, loss in own.items()
        ),
    ]
    path.write_bytes("".join(mark.join(row) + end for row in rows).encode(encoding))
    return path


def compared(capsys, *words, code=0):
    assert main(["compare", *map(str, words)]) == code
    said = capsys.readouterr()
    return said.err if code else said.out


# --- tables -----------------------------------------------------------------------------------------------------------


def test_two_recipes(tmp_path, capsys):
    pair = {"sync": WSD["sync 160"], "8 workers": WSD["8 workers 160"]}
    place = table(tmp_path / "wsd.csv", pair)
    text = compared(capsys, place, "--tie", "0.001")
    assert "+0.0152, 95% CI [+0.0126, +0.0177]" in text and "paired t-test, t(2) = 25.71, p = 0.0015" in text
    found = json.loads(compared(capsys, place, "--json"))["difference"]
    assert (found["mean"], found["p"]) == (pytest.approx(0.015171, abs=1e-6), pytest.approx(0.00150933, abs=1e-8))


def test_what_the_published_cosine_sweeps_show(tmp_path, capsys):
    at_80 = {name: own for name, own in COSINE.items() if name.endswith("80")}
    del at_80["8 workers 80"]
    assert "inconclusive" in compared(capsys, table(tmp_path / "two.csv", at_80))
    rows = json.loads(compared(capsys, table(tmp_path / "nine.csv", COSINE), "--json"))["recipes"]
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


def test_nine_others_cannot_be_told_from_the_winner_of_36(tmp_path, capsys):
    lines = [f"{lr} {b},3,{loss}" for lr, own in SWEEP.items() for b, loss in zip(BETA2, own, strict=True)]
    place = tmp_path / "sweep.csv"
    place.write_text("\n".join(["recipe,seeds,loss", *lines]))
    assert "add a column sd, or --noise" in compared(capsys, place, code=2)
    said = compared(capsys, place, "--noise", "0.0035")
    assert "0.0028 0.999 has the lowest mean" in said and "9 other recipes" in said
    place.write_text("\n".join(["recipe,seeds,loss,sd", *(f"{line},0.0035" for line in lines)]))
    rows = json.loads(compared(capsys, place, "--json"))["recipes"]
    assert all(row["may_be_best"] for row in rows[:10]) and not any(row["may_be_best"] for row in rows[-12:])


def test_two_means(tmp_path, capsys):
    (tmp_path / "t.csv").write_text("recipe,seeds,loss,sd\na\x1b,3,3.5,0.003\nb,5,3.52,0.004\n")
    said = compared(capsys, tmp_path / "t.csv")
    assert "a\\x1b: mean 3.5000" in said and "none: only means are known" in said
    assert "b is significantly worse" in said


def test_recipes_that_diverged_are_not_ranked(tmp_path, capsys):
    recipes = {"a": {1: 3.0, 2: 3.1}, "b": {1: 3.0, 2: math.nan}, "c": {1: math.nan, 2: math.nan}}
    said = compared(capsys, table(tmp_path / "t.csv", recipes))
    assert "b: 1 of 2 runs" in said and "no ranking" in said
    json.loads(compared(capsys, tmp_path / "t.csv", "--json"))


def test_one_table_alone_is_compared(tmp_path, capsys):
    place = table(tmp_path / "t.csv", COSINE)
    assert "one table" in compared(capsys, place, place, code=2)
    assert "no such run, folder or table" in compared(capsys, tmp_path / "t.cvs", code=2)


# --- run folders ------------------------------------------------------------------------------------------------------


def runs_of(place, *, lr, seeds, worse=0.0, words=(), **more):
    for seed in seeds:
        loss = more.get("loss", lambda update, seed=seed: healthy(update) + worse + 0.003 * math.sin(seed))
        write_run(
            place, f"lr{lr}-s{seed}{''.join(words)[-12:]}", lr=lr, seed=seed, words=words, **{**more, "loss": loss}
        )
    return place


def test_runs_that_differ_in_their_seeds_are_one_recipe(tmp_path, capsys):
    runs_of(tmp_path, lr=0.002, seeds=(1, 2, 3))
    runs_of(tmp_path, lr=0.004, seeds=(1, 2, 3), worse=0.02)
    said = compared(capsys, tmp_path)
    assert said.startswith("lr=0.004 against lr=0.002, whole validation split\n")
    assert "3 (seeds 1 2 3): same initial weights, same data by their settings\n" in said
    assert "lr=0.004 is significantly worse" in said


def test_what_is_kept_and_watched_makes_no_other_recipe(tmp_path, capsys):
    runs_of(tmp_path, lr=0.002, seeds=(1,))
    runs_of(tmp_path, lr=0.002, seeds=(2,), words=("training.checkpoint_policy=none", "evaluation.batch_size=7"))
    assert "one recipe; name another" in compared(capsys, tmp_path)


def test_the_same_run_twice(tmp_path, capsys):
    runs_of(tmp_path, lr=0.002, seeds=(1, 2))
    assert "the difference is exactly 0" in compared(capsys, tmp_path, tmp_path)


def test_one_seed_has_no_interval_but_that_of_other_runs(tmp_path, capsys):
    runs_of(tmp_path, lr=0.002, seeds=(1,))
    runs_of(tmp_path, lr=0.004, seeds=(1,), worse=0.02)
    assert "runtime.seed=43,44" in compared(capsys, tmp_path)
    assert "lr=0.004 is significantly worse" in compared(capsys, tmp_path, "--noise", "0.0035")


def test_single_runs_borrow_the_noise_of_those_beside_them(tmp_path, capsys):
    for lr, losses in ((0.002, (3.50, 3.505, 3.501)), (0.004, (3.52, 3.521, 3.523)), (0.1, (5, 6, 7))):
        write_study(tmp_path / f"{lr}", {(("optim.lr", lr),): dict(enumerate(losses))})
        for run in (tmp_path / f"{lr}").iterdir():
            run.rename(tmp_path / f"{lr}-{run.name}")
    said = compared(capsys, tmp_path / "0.002-run-0-0", tmp_path / "0.004-run-0-0")
    assert "2 recipes in the same folder, df = 4" in said and "lr=0.004 is significantly worse" in said


def test_unfinished_and_diverged_runs_are_reported(tmp_path, capsys):
    runs_of(tmp_path, lr=0.002, seeds=(1, 2))
    runs_of(tmp_path, lr=0.004, seeds=(1, 2))
    runs_of(tmp_path, lr=0.004, seeds=(3,), updates=50, state="interrupted")
    runs_of(tmp_path, lr=0.004, seeds=(4,), updates=50, state="diverged", loss=always_nan)
    said = compared(capsys, tmp_path)
    assert "2 of 3 runs finished" in said
    assert "left out, without a final loss: lr0.004-s3 (interrupted, 41%)" in said
    assert "finished runs only" in said


OTHER = {"loader": ("loader=v1", "data.loader"), "context": ("model.context_length=128", "model.context_length")}


@pytest.mark.parametrize(("word", "key"), OTHER.values(), ids=OTHER.keys())
def test_runs_that_read_other_data_are_no_pairs(word, key, tmp_path, capsys):
    runs_of(tmp_path, lr=0.002, seeds=(1, 2, 3))
    runs_of(tmp_path, lr=0.002, seeds=(1, 2, 3), worse=0.02, words=(word,))
    said = compared(capsys, tmp_path)
    assert "none: data order differs" in said and key in said and "significantly" in said


def test_another_shape_shares_the_data_alone(tmp_path, capsys):
    runs_of(tmp_path, lr=0.002, seeds=(1, 2, 3))
    runs_of(tmp_path, lr=0.002, seeds=(1, 2, 3), worse=0.02, words=("model.num_layers=2",))
    assert "same data by their settings, other initial weights" in compared(capsys, tmp_path)


def test_losses_on_other_texts_are_refused(tmp_path, capsys):
    runs_of(tmp_path, lr=0.002, seeds=(1, 2))
    runs_of(tmp_path, lr=0.004, seeds=(1, 2), words=("data.validation_tokens=99999",))
    assert "other validation splits" in compared(capsys, tmp_path, code=2)


def test_a_loss_on_a_subset_is_not_compared_with_one_on_all(tmp_path, capsys):
    runs_of(tmp_path, lr=0.002, seeds=(1, 2))
    other = write_run(tmp_path, "other", lr=0.004)
    records = (other / "metrics.jsonl").read_text().splitlines()
    (other / "metrics.jsonl").write_text("\n".join(records[:-1]) + "\n")
    result = json.loads((other / "result.json").read_text())
    (other / "result.json").unlink()
    assert "left out, without a final loss: other" in compared(capsys, tmp_path)
    (other / "result.json").write_text(json.dumps(result | {"loss": None, "num_targets": None}))
    assert "other has its loss on the validation subset alone" in compared(capsys, tmp_path, code=2)
    assert "validation subset: one recipe" in compared(capsys, other)


def test_runs_whose_automatic_precisions_differ_cause_a_warning(tmp_path, capsys):
    for lr, precision in ((0.001, "float32"), (0.002, "bfloat16")):
        run = write_run(tmp_path, f"lr{lr}", lr=lr)
        (run / "environment.json").write_text(json.dumps({"precision": precision}))
    assert "runtime.precision=auto" in compared(capsys, tmp_path)
