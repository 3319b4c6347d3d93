"""The figures that `plot` draws for a study's folder."""

import json
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.model.family import get_family
from llama_c4.results.report.plotting.render import render_figure
from llama_c4.tuning.presentation.charts import build_tuning_charts
from llama_c4.tuning.presentation.tables import name_arms
from llama_c4.tuning.presentation.view import read_view
from tests.tuning.study_folder import chart_of, read_rows, write_curves


def list_figures(*arms):
    results = read_view(Path("study"), arms)
    return [chart.plot.name for chart in build_tuning_charts(results, name_arms(results, []))]


@pytest.mark.slow
def test_one_size_has_a_row_per_arm_and_its_notes_in_the_caption(lab, capsys):
    lab.best_rates["sgd"] = 0.16  # beyond the bounds
    lab.fails = lambda config: config.optim.name == "sign"
    lab.start("optim=adamw,sgd,muon,sign", "--no-speedup")
    _, sgd, muon, _ = read_rows()
    assert list_figures() == ["difference", "loss-optim.lr"]
    assert list_figures("muon") == ["loss-optim.lr"]

    figure = llama_c4.plot("study")
    (axes,) = figure.axes
    bars = [line for line in axes.lines if line.get_marker() == "|"]
    for bar, row in zip(bars, (sgd, muon), strict=True):
        assert bar.get_xdata() == pytest.approx(row["interval"])
    texts = [text.get_text() for text in axes.texts]
    assert texts[2:4] == ["optimum not bracketed", "muon"]
    assert texts[5:] == ["sign", "no result", "← better", "worse →"]
    figure.draw_without_rendering()
    for text in (*axes.texts, axes.xaxis.label):
        assert all(figure.bbox.contains(*corner) for corner in text.get_window_extent().corners())
    assert "Tuned: only the learning rate." in figure.texts[0].get_text()

    capsys.readouterr()
    assert main(["plot", "study", "--out=figure.svg"]) == 0
    assert "Tuned" not in Path("figure.svg").read_text()
    assert capsys.readouterr().out.splitlines()[-1] == figure.texts[0].get_text()
    assert main(["plot", "study", "--out=figure.pdf"]) == 0
    caption = capsys.readouterr().out.splitlines()[-1]
    assert caption.startswith(r"\caption{Loss difference from adamw") and r"95\% CIs" in caption


@pytest.mark.release
@pytest.mark.slow
def test_intervals_of_a_grown_study_are_apart_and_name_their_levels(lab):
    lab.best_rates["sgd"] = 0.16
    assert lab.start("optim=adamw,sgd,muon", "--no-speedup") == 0
    lab.grow("runtime.seed=3")
    lab.grow("model.hidden_size=16,24")
    assert list_figures() == ["difference", "loss-optim.lr", "optimum-optim.lr"]

    figure = llama_c4.plot("study")
    (axes,) = figure.axes
    assert [text.get_text() for text in axes.texts] == ["99% †", "95% †", "99%", "95%"]
    caps = [line for line in axes.lines if line.get_marker() == "_"]
    markers = [line for line in axes.lines if line.get_marker() in ("s", "^")]
    positions = []
    for cap, marker in zip(caps, markers, strict=True):
        assert cap.get_zorder() > marker.get_zorder() and cap.get_markersize() > 1.5 * marker.get_markersize()
        positions += axes.transData.transform(marker.get_xydata())[:, 0].tolist()
    cap_pixels = caps[0].get_markersize() * figure.dpi / 72
    assert min(right - left for left, right in pairwise(sorted(positions))) > cap_pixels


@pytest.mark.slow
def test_study_shows_its_difference_against_the_budget_and_the_curves_of_its_table(lab):
    assert lab.start("optim=adamw,sgd", "training.total_tokens=1024,2048", "--no-speedup") == 0
    write_curves()
    rows = read_rows()

    (line,) = chart_of().series
    assert line.curve.x.tolist() == [1024, 2048]
    assert line.curve.y == pytest.approx([row["difference"] for row in rows if row["arm"] == "sgd"])
    labels = [estimate.label for estimate in chart_of(x="parameters").estimates]
    assert labels == ["sgd, 1× tokens", "sgd, 2× tokens"]
    assert chart_of(x="lr").plot.name == "loss-optim.lr"

    flops_per_token = get_family(lab.trained[0].model).flops_per_token
    for x, per_token in {"flops": flops_per_token, "time": 1, "tokens": 1}.items():
        chart = chart_of(x=x, labels=["sgd=Mine"])
        assert [series.curve.x[-1] for series in chart.series] == [per_token * row["tokens"] for row in rows]
        assert [series.curve.y[-1] for series in chart.series] == pytest.approx([row["loss"] for row in rows])
        assert [label for _, label in chart.legend[:2]] == ["adamw", "Mine"]


@pytest.mark.release
def test_an_arm_keeps_its_colour_and_a_figure_of_the_search_says_so(lab):
    assert lab.start("optim=sgd,adamw", "--no-speedup") == 0
    write_curves()
    curves = chart_of(x="flops")
    search = chart_of(x="lr", hue="optim")
    colours = {label: style.colour for style, label in curves.legend}
    assert {label: style.colour for style, label in search.legend} == colours
    assert {series.label: series.style.colour for series in search.series} == colours
    assert any("one seed" in note for note in search.notes)


@pytest.mark.slow
def test_search_marks_the_confirmed_value_and_loss_even_if_no_tuning_run_has_it(lab):
    lab.best_rates["sgd"] = 0.015  # between two tuning runs
    assert lab.start("optim=adamw,sgd", "--no-speedup") == 0
    rates = [row["settings"]["optim.lr"] for row in read_rows()]
    assert rates[1] not in chart_of(x="lr").series[1].curve.x

    figure = llama_c4.plot("study", x="lr")
    for axes, rate, row in zip(figure.axes, rates, read_rows(), strict=True):
        (star,) = [line for line in axes.lines if line.get_marker() == "*"]
        assert star.get_transform() == axes.transData
        assert star.get_xydata().tolist() == [[rate, pytest.approx(row["loss"])]]
        assert [text.get_text() for text in axes.texts] == [str(rate)]
    assert "confirmed on new seeds" in [text.get_text() for text in figure.legends[0].get_texts()]


@pytest.mark.slow
def test_best_run_is_marked_at_its_own_loss_if_a_tied_run_is_lower(lab):
    assert lab.start("--no-speedup") == 0
    results = read_view(Path("study"), ())
    (row,) = results.rows
    best = row.search.best
    neighbor = next(run for run in row.search.losses if run != best)
    losses = {**row.search.losses, neighbor: row.search.losses[best] - 0.0005}
    results = replace(results, rows=[replace(row, search=replace(row.search, losses=losses))])
    charts = {chart.plot.name: chart for chart in build_tuning_charts(results, name_arms(results, []))}
    (series,) = charts["loss-optim.lr"].series
    assert series.best == (best.settings["optim.lr"], losses[best])


@pytest.mark.slow
def test_a_lower_difference_and_a_higher_speedup_are_better(lab):
    assert lab.start("optim=adamw,sgd,muon") == 0
    results = read_view(Path("study"), ())
    difference, speedup, _ = build_tuning_charts(results, name_arms(results, []))
    for chart, sides in ((difference, ["← better", "worse →"]), (speedup, ["← worse", "better →"])):
        (axes,) = render_figure(chart).axes
        assert [text.get_text() for text in axes.texts[-2:]] == sides


@pytest.mark.parametrize(
    ("name", "label"), [("small", "model size"), pytest.param("size-1", "parameters", marks=pytest.mark.slow)]
)
def test_the_axis_says_parameters_only_if_its_ticks_count_them(lab, name, label):
    stages = {name: {"overrides": ["model.hidden_size=16"]}, "size-2": {"overrides": ["model.hidden_size=32"]}}
    overrides = [text for text in lab.base if not text.startswith(("runtime.seed", "model.hidden_size"))]
    search = {"seeds": [1, 2], "speedup": False, "bounds": {"optim.lr": [0.005, 0.02]}}
    study = {"name": "named", "overrides": overrides, "seeds": [42], "search": search, "stages": stages}
    Path("named.yaml").write_text(json.dumps(study | {"arms": {"adamw": [], "sgd": ["optim=sgd"]}}))
    assert lab.tune("named.yaml") == 0
    assert chart_of().x_label == f"{label} (log scale)"
