"""Branches and initialized runs in recipes, statistics and figures."""

import json
import shutil
from dataclasses import replace
from statistics import fmean

import numpy as np
import pytest
import yaml
from scipy import stats

from llama_c4.config.errors import CheckpointError
from llama_c4.results.comparable_runs import read_comparable_runs
from llama_c4.results.curve_frame import convert_to_seconds
from llama_c4.results.document import to_html
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.report.plotting.chart_builder import build_chart
from llama_c4.results.report.plotting.curves import extract_curve
from llama_c4.results.report.plotting.spec import Layer, Plot
from llama_c4.results.report.run_details import build_run_details, build_runs_table
from llama_c4.results.runs.differences import diff_runs
from llama_c4.results.runs.final_losses import group_by_recipe
from llama_c4.results.runs.run_summary import read_run, scan
from llama_c4.storage.checkpoint.json_records import ORIGIN_FILE, Origin, read_origin, write_origin
from llama_c4.storage.checkpoint.paths import check_path_exists
from tests.fake_runs import BATCH_TOKENS, healthy, write_run

BRANCH_UPDATE = 60


def write_trunk(root, seed, lr=0.004):
    folder = write_run(root, f"trunk-lr{lr}-s{seed}", seed=seed, lr=lr)
    status = json.loads((folder / "status.json").read_text())
    (folder / "status.json").write_text(json.dumps(status | {"run_id": folder.name}))
    return folder


def write_child(root, parent, *, lr=0.001, seed=42, offset=0.0, kind="branch", update=BRANCH_UPDATE):
    """Write a run whose final loss is `offset` above the usual one."""
    name = f"{kind}{update}-lr{lr}-s{seed}-of-{parent.name}"
    folder = write_run(root, name, lr=lr, seed=seed, loss=lambda step: healthy(step) + offset)
    digest = f"{update}{parent.name[-2:]}{parent.name}".encode().hex().ljust(64, "0")[4:68].ljust(64, "0")
    config = (folder / "config.yaml").read_text()
    config = config.replace(f"{kind}_from: null", f"{kind}_from: {parent}")
    (folder / "config.yaml").write_text(config.replace("source_digest: null", f"source_digest: '{digest}'"))
    settings = read_run(parent).settings
    update = update if kind == "branch" else 0
    origin = Origin(
        kind=kind,
        source=str(parent),
        path=str(parent),
        digest=digest,
        update=update,
        targets=update * BATCH_TOKENS,
        run_id=parent.name,
        recipe={key: settings[key] for key in ("optim.lr", "runtime.seed")},
        origin=read_origin(parent),
    )
    write_origin(folder, origin)
    lines = (folder / "metrics.jsonl").read_text().splitlines(keepends=True)
    (folder / "metrics.jsonl").write_text("".join(line for line in lines if json.loads(line)["update"] > update))
    return folder


@pytest.mark.slow
def test_branches_of_one_trunk_count_as_one_seed(tmp_path):
    trunk, root = write_trunk(tmp_path, 1), tmp_path / "branches"
    folders = [write_child(root, trunk, seed=seed, offset=seed / 100) for seed in (1, 2, 3)]
    for seed in (1, 2, 3):
        write_child(root, trunk, lr=0.002, seed=seed, offset=0.5 + seed / 100)
    recipe_set = read_comparable_runs([root])
    (loss,) = recipe_set.losses["lr=0.001"].values()
    assert loss == pytest.approx(fmean(read_run(folder).final_loss for folder in folders))
    assert not recipe_set.contrasts  # one trunk gives no variance estimate
    assert ["count as one seed" in warning for warning in recipe_set.warnings] == [True]


@pytest.mark.slow
def test_branches_of_several_trunks_are_one_recipe_paired_by_trunk(tmp_path):
    offsets = {0.001: [0.0, 0.3, -0.2], 0.002: [0.011, 0.308, -0.187]}
    for index in range(3):
        trunk = write_trunk(tmp_path, index)
        for lr, values in offsets.items():
            write_child(tmp_path / "branches", trunk, lr=lr, offset=values[index])
    recipe_set = read_comparable_runs([tmp_path / "branches"])
    assert not recipe_set.warnings
    (contrast,) = recipe_set.contrasts.values()
    assert contrast.p == pytest.approx(stats.ttest_rel(*offsets.values()).pvalue)


@pytest.mark.slow
def test_a_branch_of_a_branch_has_the_seed_of_the_root(tmp_path):
    branch = write_child(tmp_path, write_trunk(tmp_path, 1), seed=2)
    assert read_run(write_child(tmp_path, branch, seed=3, update=90)).pairing_seed == 1


@pytest.mark.slow
def test_labels_name_the_trunk_and_the_branch_point(tmp_path):
    root = tmp_path / "branches"
    for seed in (1, 2):
        write_child(root, write_trunk(tmp_path, seed))
    write_child(root, tmp_path / "trunk-lr0.004-s1", update=90)
    write_child(root, write_trunk(tmp_path, 1, lr=0.008))
    assert {recipe.label: len(recipe.losses) for recipe in group_by_recipe(scan(root))} == {
        "from=trunk-lr0.004-s*@60": 2,
        "from=trunk-lr0.004-s1@90": 1,
        "from=trunk-lr0.008-s1@60": 1,
    }


@pytest.mark.slow
def test_different_trunks_with_one_name_are_different_recipes(tmp_path):
    for index, lr in enumerate((0.004, 0.008)):
        trunk = write_run(tmp_path / str(index), "trunk", lr=lr)
        write_child(tmp_path / "branches" / str(index), trunk)
    assert len(group_by_recipe(scan(tmp_path / "branches"))) == 2


@pytest.mark.slow
def test_seeds_of_an_initialized_run_are_independent_given_its_source(tmp_path):
    for trunk in (write_trunk(tmp_path, 1), write_trunk(tmp_path, 2)):
        for seed in (1, 2, 3):
            write_child(tmp_path / "tuned", trunk, seed=seed, kind="init")
    assert {recipe.label: list(recipe.losses) for recipe in group_by_recipe(scan(tmp_path / "tuned"))} == {
        "from=trunk-lr0.004-s1": [1, 2, 3],
        "from=trunk-lr0.004-s2": [1, 2, 3],
    }


def test_branches_with_a_corrupt_origin_stay_dependent(tmp_path):
    trunk = write_trunk(tmp_path, 1)
    for seed in (1, 2):
        (write_child(tmp_path / "branches", trunk, seed=seed) / ORIGIN_FILE).write_text("{")
    runs = scan(tmp_path / "branches")
    assert all(ORIGIN_FILE in run.errors[0] for run in runs)
    assert [len(recipe.losses) for recipe in group_by_recipe(runs)] == [1]


@pytest.mark.slow
def test_the_line_of_a_branch_starts_on_its_parent(tmp_path):
    write_child(tmp_path, write_trunk(tmp_path, 1), offset=0.5)
    branch, _ = scan(tmp_path)
    curve = extract_curve(branch, "train", "loss", from_parent=True)
    assert (curve.x[0], curve.y[0]) == (BRANCH_UPDATE * BATCH_TOKENS, healthy(BRANCH_UPDATE))
    assert curve.y[1] == healthy(BRANCH_UPDATE + 1) + 0.5
    alone = extract_curve(replace(branch, parent=None), "train", "loss", from_parent=True)
    assert list(alone.x) == list(curve.x[1:])
    assert f"after update {BRANCH_UPDATE}" in to_html(build_run_details([branch]))


@pytest.mark.slow
def test_the_time_of_a_branch_continues_that_of_its_trunk(tmp_path, caplog):
    trunk = write_trunk(tmp_path, 1)
    branch = write_child(tmp_path, trunk)
    tokens = [update * BATCH_TOKENS for update in (30, BRANCH_UPDATE, 61)]
    own_seconds = read_run(branch).get_records("train")[0]["training_seconds"]
    assert convert_to_seconds(read_run(branch), tokens) == pytest.approx([2.7, 5.4, 5.4 + own_seconds])
    shutil.rmtree(trunk)
    assert convert_to_seconds(read_run(branch), tokens)[1] == 0
    assert "trunk" in caplog.text


@pytest.mark.slow
def test_a_branch_has_the_names_of_its_trunk(tmp_path):
    trunk = write_run(tmp_path, "trunk", overrides=("optim=adamw_b2_099",))
    branch = write_child(tmp_path, trunk)
    config = yaml.safe_load((trunk / "config.yaml").read_text())
    write_origin(branch, replace(read_origin(branch), config=config))
    assert read_run(branch).choices["optim"] == "adamw_b2_099"
    assert "optim" not in diff_runs(read_run(trunk), read_run(branch))["recipe"]


@pytest.mark.slow
def test_error_rates_when_the_trunk_explains_most_of_the_variance():
    rng, covered, false_positives = np.random.default_rng(0), [], []
    for _ in range(400):
        losses = 3 + 0.003 * (0.95**0.5 * rng.normal(size=2) + 0.05**0.5 * rng.normal(size=(6, 2)))
        entries = RecipeSet.from_losses({str(index): dict(enumerate(row)) for index, row in enumerate(losses)}).ranking
        covered += [abs(entry.loss - 3) <= entry.half_width for entry in entries]
        false_positives.append(not all(entry.may_be_best for entry in entries))
    assert fmean(false_positives) <= 0.05
    assert fmean(covered) == pytest.approx(0.86, abs=0.01)


@pytest.mark.slow
def test_the_table_of_runs_names_each_trunk(tmp_path):
    trunks = [write_trunk(tmp_path, seed) for seed in (1, 2)]
    for trunk in trunks:
        write_child(tmp_path / "branches", trunk)
    table = to_html(build_runs_table(scan(tmp_path / "branches"), {}))
    assert all(f">{trunk}<" in table for trunk in trunks)


def test_a_missing_epoch_checkpoint_lists_the_others(tmp_path):
    checkpoints = write_trunk(tmp_path, 1) / "checkpoints"
    with pytest.raises(CheckpointError, match="checkpoint_policy=interval"):
        check_path_exists(checkpoints / "epoch-10")
    (checkpoints / "epoch-0010").mkdir(parents=True)
    with pytest.raises(CheckpointError, match="epoch-0010"):
        check_path_exists(checkpoints / "epoch-10")


def test_comparing_the_loss_of_a_transformers_folder_suggests_evaluate(tmp_path):
    for name in ("config.json", "model.safetensors"):
        (tmp_path / name).touch()
    with pytest.raises(CheckpointError, match="llama-c4 evaluate"):
        read_comparable_runs([tmp_path, write_trunk(tmp_path / "runs", 1)])


@pytest.mark.slow
def test_a_figure_has_one_line_per_recipe_and_one_curve_per_trunk(tmp_path):
    for index in (1, 2):
        trunk = write_trunk(tmp_path, index)
        for seed in (1, 2, 3):
            write_child(tmp_path / "branches", trunk, seed=seed, offset=index + seed / 10)
    plot = Plot("loss", "", "", "", (Layer("train", "loss"),))
    (series,) = build_chart(plot, scan(tmp_path / "branches")).series
    base = healthy(BRANCH_UPDATE + 1)
    assert (series.band.low[0], series.band.high[0]) == pytest.approx(
        (base + 1.7 - 6.3531, base + 1.7 + 6.3531), abs=1e-3
    )


def test_comparing_a_trunk_with_its_branch_warns(tmp_path):
    write_child(tmp_path, write_trunk(tmp_path, 1))
    assert any("share a trunk" in warning for warning in read_comparable_runs([tmp_path]).warnings)
