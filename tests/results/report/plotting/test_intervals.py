"""The bars of `plot` are the intervals of `report`."""

import json
import random
from pathlib import Path

import numpy as np
import pytest
import scipy.stats

from llama_c4.results.report.card import card_to_json
from llama_c4.results.report.plotting.request import PlotRequest, chart_folders
from llama_c4.results.runs.run_summary import read_folders
from tests.results.mixed_folders import plant

LONG = "model=20m training.tokens_per_parameter=80"
LAYOUTS = {
    "one scale": {"model=20m": (0.002, 0.004, 0.008)},
    "two budgets": {"model=20m": (0.002, 0.004), LONG: (0.002, 0.004)},
    "two sizes": {"model=20m": (0.002, 0.004), "model=50m": (0.002, 0.004)},
    "ladder": {"model=20m": (0.004,), "model=50m": (0.004,)},
}


def plant_noisy(folder: Path, rates_by_scale: dict[str, tuple[float, ...]], *, has_stages: bool = False) -> list[Path]:
    """Plant three seeds of each recipe. The recipes have different variances, so every pool gives other intervals."""
    rng = random.Random(0)
    runs = []
    for index, (overrides, rates) in enumerate(rates_by_scale.items()):
        parent = folder / "runs" / f"stage{index}" if has_stages else folder
        for number, lr in enumerate(rates):
            mean = 3.5 - 0.02 * index + 0.01 * number
            sd = 0.001 * (1 + 3 * index + number)
            for seed in (1, 2, 3):
                runs += plant(parent, overrides, {lr: rng.gauss(mean, sd)}, seeds=(seed,))
    return runs


def assert_bars_equal_report(folder: Path, num_bars: int, **options: str) -> None:
    card = card_to_json(folder)
    reported = {}
    for ranking in card.get("scales") or card["studies"]:
        reported |= {round(entry["loss"], 9): entry["reach"] for entry in ranking["recipes"]}

    drawn = {}
    for series in chart_folders([folder], PlotRequest(**options)).series:
        if series.layer.kind == "final_validation" and series.band:
            drawn |= dict(zip(np.round(series.curve.y, 9), series.band.high - series.curve.y, strict=True))
    drawn = {loss: width for loss, width in drawn.items() if loss in reported}
    assert len(drawn) == num_bars
    assert drawn == pytest.approx({loss: reported[loss] for loss in drawn})


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("x", ["tokens", "optim.lr"])
def test_bars_pool_the_variance_within_the_scales_of_report(tmp_path, layout, x):
    runs = plant_noisy(tmp_path, LAYOUTS[layout])
    assert_bars_equal_report(tmp_path, len(runs) // 3, x=x)


@pytest.mark.parametrize("x", ["tokens", "parameters"])
@pytest.mark.parametrize("is_campaign", [False, True])
def test_bars_of_a_ladder_pool_within_stages_only_in_a_campaign(tmp_path, x, is_campaign):
    plant_noisy(tmp_path, LAYOUTS["ladder"], has_stages=True)
    if is_campaign:
        (tmp_path / "campaign.yaml").write_text("stages: {stage0: {}, stage1: {}}")
        (tmp_path / "stages").mkdir()
    assert_bars_equal_report(tmp_path, 2, x=x)


def test_bar_of_a_recipe_in_two_stages_covers_the_seeds_of_both(tmp_path):
    (tmp_path / "campaign.yaml").write_text("stages: {first: {}, last: {}}")
    (tmp_path / "stages").mkdir()
    plant(tmp_path / "runs/first", "model=20m", {0.002: 3.50, 0.004: 3.6}, seeds=(1,))
    for seed, loss in ((2, 3.51), (3, 3.55)):
        plant(tmp_path / "runs/last", "model=20m", {0.002: loss}, seeds=(seed,))
    losses = [run.final_loss for run in read_folders([tmp_path]) if run.settings["optim.lr"] == 0.002]
    (series,) = chart_folders([tmp_path], PlotRequest(x="optim.lr")).series
    expected = scipy.stats.t.ppf(0.975, 2) * scipy.stats.sem(losses)
    assert series.band.high[0] - series.curve.y[0] == pytest.approx(expected)


@pytest.mark.parametrize("later_stage", ["a", "z"])
def test_seeds_in_a_later_stage_do_not_change_the_bar_of_a_rival(tmp_path, later_stage):
    def read_rival_bar():
        (series,) = chart_folders([tmp_path], PlotRequest(x="optim.lr")).series
        return series.band.high[1] - series.curve.y[1]

    (tmp_path / "campaign.yaml").touch()
    (tmp_path / "stages").mkdir()
    plant_noisy(tmp_path, {"model=20m": (0.002, 0.004)}, has_stages=True)
    before = read_rival_bar()
    plant(tmp_path / "runs" / later_stage, "model=20m", {0.002: 3.52}, seeds=(4, 5, 6))
    assert read_rival_bar() == pytest.approx(before)


@pytest.mark.parametrize("later_stage", ["a", "z"])
def test_a_curve_over_two_stages_does_not_widen_the_band_of_a_rival(tmp_path, later_stage):
    (tmp_path / "campaign.yaml").touch()
    (tmp_path / "stages").mkdir()
    plant(tmp_path / "runs/m", "model=20m", {0.002: 3.5, 0.004: 3.51}, seeds=(1, 2, 3))
    plant(tmp_path / "runs" / later_stage, "model=20m", {0.002: 3.52}, seeds=(4, 5, 6))
    chart = chart_folders([tmp_path], PlotRequest(x="tokens"))
    (rival,) = [series for series in chart.series if series.layer.kind == "final_validation" and len(series.runs) == 3]
    expected = scipy.stats.t.ppf(0.975, 2) * scipy.stats.sem([run.final_loss for run in rival.runs])
    assert rival.band.high[-1] - rival.curve.y[-1] == pytest.approx(expected)


def test_no_curve_averages_over_corpora(tmp_path):
    plant(tmp_path, "model=20m data=files data.files=a.txt", {0.002: 3.5}, seeds=(1, 2))
    plant(tmp_path, "model=20m data=files data.files=b.txt", {0.002: 3.0}, seeds=(3, 4))
    chart = chart_folders([tmp_path], PlotRequest(x="tokens"))
    finals = [series.curve.y[-1] for series in chart.series if series.layer.kind == "final_validation"]
    assert sorted(finals) == pytest.approx([3.0, 3.5], abs=0.002)


def test_each_corpus_has_a_panel_with_its_name(tmp_path):
    for name in ("news", "code"):
        plant(tmp_path, f"model=20m data=files data.files={name}.txt", {0.002: 3.5}, seeds=(1,))
    panels = {series.panel for series in chart_folders([tmp_path], PlotRequest(x="tokens")).series}
    assert sorted("news" in panel for panel in panels) == sorted("code" in panel for panel in panels) == [False, True]


def test_rivals_that_are_not_shown_count_for_the_bars(tmp_path):
    plant_noisy(tmp_path, LAYOUTS["two sizes"])
    assert_bars_equal_report(tmp_path, 2, x="tokens", hue="parameters")


@pytest.mark.parametrize("x", ["tokens", "optim.lr"])
def test_recipe_with_a_diverged_seed_does_not_count_for_the_bars(tmp_path, x):
    *_, diverged = plant_noisy(tmp_path, LAYOUTS["one scale"])
    (diverged / "result.json").write_text(json.dumps({"status": "diverged", "update": 120}))
    (diverged / "status.json").write_text(json.dumps({"state": "diverged"}))
    assert_bars_equal_report(tmp_path, 2, x=x)
