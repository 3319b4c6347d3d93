"""An arm's list, as in `model.intermediate_size=40,72`, gives one value per size."""

from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from llama_c4.tuning.export.config_files import ConfigFiles
from llama_c4.tuning.storage import read_study
from tests.tuning.study_folder import list_runs, read_rows

KEY = "model.intermediate_size"
TWO_SIZES = ["model.hidden_size=16,32", f"{KEY}=32,64", "--no-speedup"]
THREE_SIZES = ["model.hidden_size=16,32,48", f"{KEY}=32,64,96"]


def arms(values):
    return ["--arm", "base=", "--arm", f"wide={KEY}={values}"]


@pytest.fixture
def lab(lab):
    lab.base = [text for text in lab.base if not text.startswith(("model.hidden_size", KEY))]
    return lab


def list_shapes(configs):
    return sorted({(config.model.hidden_size, config.model.intermediate_size) for config in configs})


def test_each_size_takes_its_value_and_a_new_size_a_longer_list(lab, capsys):
    assert lab.start(*TWO_SIZES, *arms("40,72")) == 0
    assert list_shapes(lab.trained) == [(16, 32), (16, 40), (32, 64), (32, 72)]
    assert f"{KEY}=72" in yaml.safe_load(Path("study/deeper.yaml").read_text())["arms"]["wide"]
    study = read_study(Path("study"))
    assert ConfigFiles(study).clean_arm(study.tuning.definition.arms["wide"]) == [f"{KEY}=40,72"]
    runs, rows = list_runs(), read_rows()

    assert lab.tune(*THREE_SIZES) == 2 and f"{KEY}=40,72" in capsys.readouterr().err
    assert list_shapes(lab.grow(*THREE_SIZES, *arms("40,72,104"))) == [(48, 96), (48, 104)]
    assert set(runs) < set(list_runs()) and read_rows()[:4] == rows


@pytest.mark.slow
def test_a_study_grows_from_one_value_and_old_commands_undo_nothing(lab):
    first = ["model.hidden_size=16", f"{KEY}=32", "--no-speedup", *arms("40")]
    assert lab.start(*first) == 0
    assert list_shapes(lab.grow(*TWO_SIZES, *arms("40,72"))) == [(32, 64), (32, 72)]
    lab.grow(*THREE_SIZES, *arms("40,72,104"))
    rows = read_rows()
    assert lab.grow(*TWO_SIZES, *arms("40,72")) == lab.grow(*first) == [] and read_rows() == rows


@pytest.mark.slow
def test_a_size_without_the_arm_needs_no_value_and_budgets_share_one(lab):
    assert lab.start(*TWO_SIZES, *arms("40,72")) == 0
    assert list_shapes(lab.grow("training.total_tokens=1024,2048")) == [(16, 32), (16, 40), (32, 64), (32, 72)]
    assert list_shapes(lab.grow(*THREE_SIZES, "--arm", "base=")) == [(48, 96)]


@pytest.mark.slow
def test_a_list_with_the_same_start_is_another_arm_and_a_changed_value_a_correction(lab):
    assert lab.start(*TWO_SIZES, *arms("40,72")) == 0
    assert list_shapes(lab.grow("--arm", f"wider={KEY}=40,80")) == [(32, 80)]
    assert lab.tune(*arms("40,76")) == 2
    assert list_shapes(lab.grow(*arms("40,76"), "run.code_change=restart")) == [(32, 76)]


@pytest.mark.slow
def test_the_deeper_study_takes_the_largest_value_and_an_export_the_list(lab):
    assert lab.start(*TWO_SIZES, *arms("40,72")) == 0
    assert f"{KEY}=72" in yaml.safe_load(Path("study/deeper.yaml").read_text())["arms"]["wide"]
    assert main(["tune", "study/deeper.yaml", "--dry-run"]) == main(["export", "study", "--to", "copy"]) == 0
    assert yaml.safe_load(Path("copy/campaign.yaml").read_text())["arms"]["wide"] == [f"{KEY}=40,72"]
    assert lab.grow("study/campaign.yaml") == []


@pytest.mark.parametrize(
    "override",
    [f"{KEY}=40,72,104", f"{KEY}=40", f"{KEY}=range(40,42)", "optim.lr=0.01,0.02", "data.cache_dir=a,b"],
)
def test_an_invalid_list_is_named(lab, capsys, override):
    assert lab.start(*TWO_SIZES, "--arm", "base=", "--arm", f"wide={override}") == 2
    assert override in capsys.readouterr().err and not Path("study").exists()
