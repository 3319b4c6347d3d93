"""Every reader of a study's runs includes its tuning error, and skips its superseded runs."""

import csv
import json
import math
import re
import shutil
from itertools import product

import pytest
from scipy import stats

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.runs.final_losses import group_by_recipe
from llama_c4.results.runs.run_summary import read_folders, scan
from llama_c4.results.trial import trial
from llama_c4.results.tuning_errors import add_tuning_errors
from llama_c4.storage.study_losses import read_run_entries
from tests.results.compare_command import run_compare
from tests.results.fake_recipes import write_recipes

ADAMW = (("optim.name", "adamw"),)
MUON = (("optim.name", "muon"),)
LOSSES = {ADAMW: {1: 3.56, 2: 3.55, 3: 3.57, 4: 3.54}, MUON: {1: 3.5515, 2: 3.5347, 3: 3.5598, 4: 3.528}}
TUNING_ERRORS = {"adamw": 0.004164, "muon": 0.00112}
TUNING_ERROR = math.hypot(*TUNING_ERRORS.values())
SEARCHES = {
    "adamw": {0.002: 3.5628, 0.004: 3.5587, 0.008: None},
    "muon": {0.002: 3.574, 0.004: 3.55, 0.008: 3.554},
}
"""Arm → rate → loss, which give `TUNING_ERRORS`. None has diverged."""


def expect_interval(confidence, mean=-0.0115):
    standard_error = stats.sem([-0.0085, -0.0153, -0.0102, -0.0120])
    quantile = (1 + confidence) / 2
    half_width = math.hypot(stats.t.ppf(quantile, 3) * standard_error, stats.norm.ppf(quantile) * TUNING_ERROR)
    return pytest.approx([mean - half_width, mean + half_width])


def write_json(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(content))


@pytest.fixture
def legacy(tmp_path):
    """Write a study of version 0.9."""
    folder = tmp_path / "study"
    write_recipes(folder / "confirm/20m", LOSSES)
    arms = [{"name": arm, "axes": [{"key": "optim.lr", "start": 0.004}]} for arm in SEARCHES]
    write_json(folder / "search.json", {"sizes": [{"stage": "20m", "parameters": 1000}], "arms": arms})
    searched = []
    confirmed = []
    for index, (arm, losses) in enumerate(SEARCHES.items()):
        for rate, loss in losses.items():
            run = {"run": f"runs/20m/{arm}-{rate}", "recipe": {"arm": arm, "optim.lr": rate}, "seed": 42}
            searched.append(run | {"loss": loss, "diverged": loss is None})
        for seed in range(1, 5):
            confirmed.append({"run": f"confirm/20m/run-{index}-{seed}", "recipe": {"arm": arm}, "seed": seed})
    write_json(folder / "stages/20m/plan.json", {"runs": searched[:-1]})
    write_json(folder / "stages/20m/losses.json", searched[:-1])
    write_json(folder / "stages/20m@2/losses.json", searched[-1:])
    write_json(folder / "stages/20m@2/plan.json", {"runs": searched[-1:]})
    write_json(folder / "stages/20m@3/plan.json", {"runs": []})
    write_json(folder / "stages/20m@confirm/plan.json", {"runs": confirmed})
    return folder


@pytest.fixture
def study(tmp_path):
    """Write a study whose comparison has a level of 99%."""
    folder = tmp_path / "study"
    write_recipes(folder / "confirm/20m", LOSSES)
    write_json(folder / "search.json", {})
    (folder / "stages").mkdir()
    search = {"run": "runs/20m/run-0-42", "stage": "20m", "arm": "adamw", "role": "tuning", "settings": {}, "seed": 42}
    entries = [search | {"tuning_error": None, "confidence": 0.95}]
    for index, (arm, error) in enumerate(TUNING_ERRORS.items()):
        for seed in range(1, 5):
            run = {"run": f"confirm/20m/run-{index}-{seed}", "stage": "20m", "arm": arm, "role": "confirm"}
            entries.append(run | {"settings": {}, "seed": seed, "tuning_error": error, "confidence": 0.99})
    # A run can also be the longer run of a smaller token budget.
    entries.append(entries[1] | {"role": "long", "tuning_error": 0.008})
    write_json(folder / "losses.json", {"runs": entries})
    return folder


def read_difference(capsys, *args):
    return json.loads(run_compare(capsys, *args, "--json"))["difference"]


def test_compare_includes_the_tuning_error(study, capsys):
    difference = read_difference(capsys, study / "confirm/20m")
    assert difference["interval"] == expect_interval(0.99)
    assert difference["confidence"] == 0.99
    assert difference["verdict"] == "undecided"
    assert difference["seeds_for_tie"] is None
    assert difference["could_show"] > 3.4 * TUNING_ERROR


def test_every_format_has_the_t_that_gives_its_p(study, capsys):
    folder = study / "confirm/20m"
    difference = read_difference(capsys, folder)
    assert difference["t"] < 0
    assert difference["p"] == pytest.approx(2 * stats.t.cdf(difference["t"], df=3))
    printed = re.search(r"t\(3\) = (\S+),", run_compare(capsys, folder))
    assert float(printed[1]) == pytest.approx(difference["t"], abs=0.005)
    rows = csv.DictReader(run_compare(capsys, folder, "--format=csv").splitlines())
    assert [float(row["t"]) for row in rows if row["t"]] == [pytest.approx(difference["t"])]


@pytest.mark.parametrize(
    ("interactions", "recorded", "added_variance"),
    [
        (True, {}, 0.006**2 - 0.003**2),
        (True, {"interaction_error": 0.006}, 0),
        (True, {"settings": {"optim.lr": 0.01}}, 0),
        (False, {}, 0),
    ],
)
def test_only_an_earlier_deeper_study_gets_a_wider_interval(study, interactions, recorded, added_variance):
    write_json(study / "search.json", {"definition": {"search": {"interactions": interactions}}})
    entries = json.loads((study / "losses.json").read_text())["runs"]
    stored = {"tuning_error": 0.007, "settings": {"optim.lr": 0.01, "optim.weight_decay": 0.1}} | recorded
    confirmed = [entry | stored for entry in entries if entry["role"] == "confirm"]
    write_json(study / "losses.json", {"runs": confirmed})
    recipes = add_tuning_errors(group_by_recipe(scan(study / "confirm/20m")))
    assert [recipe.tuning_error**2 for recipe in recipes] == pytest.approx([0.007**2 + added_variance] * 2)


def test_a_part_above_the_whole_tuning_error_is_corrupt(study):
    entry = json.loads((study / "losses.json").read_text())["runs"][1]
    write_json(study / "losses.json", {"runs": [entry | {"interaction_error": 0.1}]})
    with pytest.raises(CheckpointError, match=r"interaction_error=0\.1"):
        read_run_entries(study)


def test_intervals_of_version_0_9_are_corrected(legacy, capsys):
    assert read_difference(capsys, legacy / "confirm/20m")["interval"] == expect_interval(0.95)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["compare", "report"])
@pytest.mark.parametrize("options", [[], ["--format", "markdown"]])
def test_output_labels_the_level_and_advises_no_seeds(study, capsys, command, options):
    assert main([command, str(study / "confirm/20m"), *options]) == 0
    text = capsys.readouterr().out
    assert "99% CI" in text
    assert "0.0255" in text
    assert "95%" not in text.replace("per token, 95% CI", "")  # that of the best mean
    assert "seeds per recipe" not in text


def test_next_gives_the_interval_of_the_seeds_if_no_seeds_would_suffice(study, capsys):
    low, high = stats.ttest_rel(*(list(LOSSES[arm].values()) for arm in (MUON, ADAMW))).confidence_interval(0.99)
    output = " ".join(run_compare(capsys, study / "confirm/20m").split())
    assert f"For the settings as they were trained, the seeds give a 99% CI [{low:+.4f}, {high:+.4f}]" in output


def write_export(folder, stages, *, tuning_error=0.003):
    """Write the table of an exported study, given stage → its parameters and each arm's tokens per parameter."""
    rows = []
    for stage, (parameters, budgets) in stages.items():
        for (arm, budget), seed in product(budgets.items(), (1, 2)):
            loss = 3 + 0.01 * len(arm) + 0.001 * seed * len(arm)
            row = {"run": f"{stage}/{arm}-{seed}", "state": "finished", "final_loss": loss, "best_subset_loss": loss}
            row |= {"num_parameters": parameters, "training.tokens_per_parameter": budget, "runtime.seed": seed}
            rows.append(row | {"recipe": f"{arm} {stage}" if len(stages) > 1 else arm, "tuning_error": tuning_error})
    (folder / "runs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return folder / "runs.jsonl"


def list_scales(capsys, table):
    assert main(["report", str(table)]) == 0
    return re.findall(r"(?m)^\| (.*?) \| (\d+) \| `", capsys.readouterr().out)


@pytest.mark.parametrize("names", [("20m", "20m-tpp80", "50m", "50m-tpp80"), ("a", "b", "c", "d")])
def test_each_stage_of_an_exported_study_is_a_scale_with_its_budget(tmp_path, capsys, names):
    first = {"base": 20, "idea": 20, "short": 10}  # an arm with a budget of its own stays in its stage
    longer = {"base": 80, "idea": 80}
    stages = [(20e6, first), (20e6, longer), (50e6, first), (50e6, longer)]
    small, _, large, _ = names
    assert list_scales(capsys, write_export(tmp_path, dict(zip(names, stages, strict=True)))) == [
        (f"{large}, 80 tokens per parameter", "4"),
        (f"{large}, 20 tokens per parameter", "6"),
        (f"{small}, 80 tokens per parameter", "4"),
        (f"{small}, 20 tokens per parameter", "6"),
    ]


def test_each_stage_of_a_piped_listing_is_a_scale(tmp_path, capsys):
    stages = ["20m", "20m-tpp80", "50m-tpp80"]
    lines = ["run,state,final loss,seed,recipe,corpus,role,size,tuning_error"]
    for stage, arm, seed in product(stages, ("base", "other"), (1, 2)):
        lines.append(f"{arm}{stage}{seed},finished,{3 + seed / len(arm)},{seed},{arm} {stage},c4,confirm,{stage},0.003")
    (tmp_path / "runs.csv").write_text("\n".join(lines))
    assert sorted(list_scales(capsys, tmp_path / "runs.csv")) == [(stage, "4") for stage in stages]


def test_folders_of_an_exported_sweep_and_arms_of_one_stage_are_not_scales(tmp_path, capsys):
    arms = {"base": 20, "idea": 20}
    assert not list_scales(capsys, write_export(tmp_path, {"a": (20e6, arms), "b": (21e6, arms)}, tuning_error=0))
    assert not list_scales(capsys, write_export(tmp_path, {"base": (20e6, arms | {"long": 80})}))


@pytest.mark.slow
def test_recipes_and_the_piped_listing_agree_with_compare(study, tmp_path, capsys):
    p = read_difference(capsys, study / "confirm/20m")["p"]
    write_recipes(study / "runs/20m", {ADAMW: {42: 3.0}})
    _, row = llama_c4.recipes(study)
    assert [row["behind_low"], row["behind_high"]] == expect_interval(0.99, mean=0.0115)
    assert row["confidence"] == 0.99
    assert main(["runs", str(study)]) == 0
    table = tmp_path / "runs.tsv"
    table.write_text(capsys.readouterr().out)
    difference = read_difference(capsys, table)
    assert difference["interval"] == expect_interval(0.99, mean=0.0115)
    assert difference["p"] == pytest.approx(p)
    assert len(RecipeSet.from_table(table).warnings) == 1  # the skipped tuning run


@pytest.mark.slow
def test_exported_study_keeps_the_interval(study, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("llama_c4.run.published.export.write_repeat_files", lambda *_: None)  # needs whole configs
    assert main(["export", str(study / "confirm"), "--as", "dataset", "--to", str(tmp_path / "export")]) == 0
    capsys.readouterr()
    assert read_difference(capsys, tmp_path / "export")["interval"] == expect_interval(0.99)


@pytest.mark.parametrize("tuning_error", [0, 0.001])
@pytest.mark.parametrize("command", ["report", "compare"])
def test_only_a_table_without_tuning_errors_advises_new_seeds(tmp_path, capsys, command, tuning_error):
    lines = ["recipe,seed,loss,tuning_error"]
    for recipe, loss in {"a": 3.1, "b": 3.5, "c": 3.9}.items():
        lines += [f"{recipe},{seed},{loss * (1 + seed / 1000)},{tuning_error}" for seed in range(4)]
    table = tmp_path / "losses.csv"
    table.write_text("\n".join(lines))
    assert main([command, str(table)]) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert "significantly worse" in output
    assert ("new seeds" in output) == (tuning_error == 0)


@pytest.mark.slow
def test_runs_added_by_hand_share_the_error_of_their_recipe(study, capsys):
    write_recipes(study / "confirm/20m", {ADAMW: {9: 3.56}, MUON: {9: 3.55}})
    difference = read_difference(capsys, *study.glob("confirm/20m/*-9"))
    assert difference["tuning_error"] == pytest.approx(TUNING_ERROR)


@pytest.mark.slow
def test_tuning_runs_of_other_settings_are_kept_with_a_warning(study, capsys):
    write_recipes(study / "runs/20m", {(("optim.lr", 0.1),): {42: 3.56}})
    result = json.loads(run_compare(capsys, study / "confirm", study / "runs", "--json"))
    assert [row["seeds"] for row in result["recipes"]] == [4, 4, 1]
    assert result["recipes"][1]["difference"]["tuning_error"] == pytest.approx(TUNING_ERROR)
    assert "no tuning error is included for 1 recipe" in result["warnings"][0]


@pytest.mark.slow
def test_unrecorded_runs_give_a_warning(study, capsys):
    write_json(study / "losses.json", {"runs": []})
    assert "no tuning error is included for 2 recipes" in run_compare(capsys, study / "confirm")


def test_trial_warns_that_it_lacks_the_tuning_error(study):
    result = trial(study / "confirm/20m/run-0-1", study / "confirm/20m/run-1-1", noise=0.004)
    assert any("tuning error" in warning for warning in result["warnings"])


@pytest.mark.slow
@pytest.mark.parametrize(("gain", "is_significant"), [(0.013, False), (0.015, True)])
def test_speedup_excludes_one_if_the_difference_is_significant(study, capsys, gain, is_significant):
    shutil.rmtree(study / "confirm")
    muon = {seed: loss + 0.0115 - gain for seed, loss in LOSSES[MUON].items()}
    write_recipes(study / "confirm/20m", LOSSES | {MUON: muon})
    write_recipes(study / "long/20m", {(("training.total_tokens", 131072),): {1: 3.2}})
    assert (read_difference(capsys, study / "confirm")["verdict"] == "shown") == is_significant
    result = json.loads(run_compare(capsys, study / "confirm", study / "long", "--speedup", "adamw", "--json"))
    (speedup,) = [row["speedup"] for row in result["recipes"] if "speedup" in row]
    assert (speedup["low"] > 1) == is_significant
    assert speedup["confidence"] == 0.99


@pytest.mark.parametrize(
    ("old", "new"),
    [("}]}", ""), ("tuning_error", "x"), ("0.00112", "NaN"), ("0.00112", "-1"), ("0.00112", '"a"'), ("0.99", "99")],
)
def test_corrupt_record_is_an_error(study, old, new):
    file = study / "losses.json"
    file.write_text(file.read_text().replace(old, new))
    with pytest.raises(CheckpointError, match=r"losses\.json"):
        llama_c4.recipes(study)


def test_a_timing_in_two_parts_is_read_as_one(study):
    stored = json.loads((study / "losses.json").read_text())
    stored["runs"][1] |= {"timing": {"seconds": 2.0}, "user_code": {"parameters_with_edit": 7}}
    write_json(study / "losses.json", stored)
    assert read_run_entries(study)[1].timing == {"seconds": 2.0, "parameters_with_edit": 7}


@pytest.mark.parametrize("name", ["search.json", "stages/20m@2/losses.json", "stages/20m@confirm/plan.json"])
def test_corrupt_file_of_version_0_9_is_an_error(legacy, name):
    write_json(legacy / name, [{}])
    with pytest.raises(CheckpointError, match=name):
        llama_c4.recipes(legacy)


@pytest.mark.parametrize("column", ["tuning_error", "tuning_confidence"])
def test_invalid_cell_is_an_error(tmp_path, column):
    table = tmp_path / "losses.csv"
    table.write_text(f"recipe,loss,{column}\na,3.1,\nb,3.2,-1\n")
    with pytest.raises(DataError, match=f"line 3: {column}"):
        RecipeSet.from_table(table)


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".superseded", ".old-1"])
def test_archived_runs_count_only_on_their_own(study, tmp_path, capsys, suffix):
    folder = study / "confirm/20m"
    single_runs = sorted(folder.glob("*-1"))
    borrowed = read_difference(capsys, *single_runs)
    write_recipes(tmp_path / "other", {ADAMW: {7: 3.5}})
    archived = (tmp_path / "other/run-0-7").rename(folder / f"run-0-7{suffix}")
    paths = sorted(folder.iterdir())
    assert len(scan(study)) == 8
    assert len(read_folders(paths)) == 8
    assert len(read_folders([archived])) == 1
    assert read_difference(capsys, *single_runs) == borrowed
    assert main(["compare", *map(str, paths), "--json"]) == 0
    output = capsys.readouterr()
    assert [row["seeds"] for row in json.loads(output.out)["recipes"]] == [4, 4]
    assert archived.name in output.err
