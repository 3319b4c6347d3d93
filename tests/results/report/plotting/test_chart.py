"""The figure that a set of runs gets, its data, and `llama-c4 plot`."""

import math
import shutil
import statistics
import xml.etree.ElementTree as ElementTree
from dataclasses import replace
from pathlib import Path
from typing import Any

import matplotlib
import numpy as np
import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from llama_c4.model.accounting import num_parameters
from llama_c4.results.comparable_runs import read_comparable_runs
from llama_c4.results.report.plotting.chart import Chart
from llama_c4.results.report.plotting.chart_builder import build_chart
from llama_c4.results.report.plotting.render import render_figure, render_svg
from llama_c4.results.report.plotting.selection import build_plot
from llama_c4.results.report.plotting.spec import WIDE_LAYOUT
from llama_c4.results.runs.renaming import rename_runs
from llama_c4.results.runs.run_summary import Metrics, RunSummary, read_run, scan
from tests.fake_runs import BATCH_TOKENS, UPDATES, healthy, metrics, write_run

RATES = (0.001, 0.002, 0.004)
T_QUANTILE_2_DF = 4.302653


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two optimizers with three seeds each; sgd is 0.3 nats worse."""
    folder = tmp_path_factory.mktemp("final")
    for optim, gap, sd in (("adamw", 0, 0.01), ("sgd", 0.3, 0.02)):
        for seed in (1, 2, 3):
            offset, overrides = gap + sd * seed, (f"optim={optim}",)
            write_run(folder, f"{optim}{seed}", seed=seed, loss=lambda u, o=offset: healthy(u) + o, overrides=overrides)
    return folder


@pytest.fixture(scope="module")
def make(folder: Path) -> Any:
    """Make a run in memory, with a final loss and changed settings."""
    template = read_run(folder / "adamw1")

    def make(loss: float, settings: dict[str, Any], **result: Any) -> RunSummary:
        records = metrics(lambda update: healthy(update) - healthy(UPDATES) + loss - 0.06, updates=UPDATES, lr=1.0)
        return replace(
            template,
            path=folder / repr((settings, result)),
            settings={**template.settings, "run.choices": [], **settings},
            result={**template.result, "loss": loss, **result},
            metrics=Metrics.from_records(records),
        )

    return make


@pytest.fixture(scope="module")
def sweep(make: Any) -> list[RunSummary]:
    losses = {"adamw": (3.3, 3.2, 3.4), "muon": (3.1, 3.15, math.nan)}
    return [
        make(loss, {"optim.name": name, "optim.lr": lr})
        for name, row in losses.items()
        for lr, loss in zip(RATES, row, strict=True)
    ]


def chart_of(runs: list[RunSummary], **options: str) -> Chart:
    return build_chart(build_plot(runs, **options), runs)


def list_texts(svg: str) -> list[str]:
    root = ElementTree.fromstring(svg.replace("xlink:", ""))
    return [element.text or "" for element in root.iter() if element.tag.endswith("text")]


@pytest.mark.slow
def test_a_sweep_shows_the_final_loss_the_best_rates_and_the_diverged_run(sweep: list[RunSummary]) -> None:
    chart = chart_of(sweep)
    assert chart.x_label == "learning rate (log scale)" and chart.symbols == {"○": "best tested", "×": "diverged"}
    assert {series.label: series.best for series in chart.series} == {"adamw": (0.002, 3.2), "muon": (0.001, 3.1)}
    np.testing.assert_array_equal(chart.series[1].curve.y, [3.1, 3.15, math.nan])


@pytest.mark.slow
def test_colours_and_dashes_follow_the_settings_in_any_order(sweep: list[RunSummary]) -> None:
    for runs in (sweep, sweep[::-1]):
        styles = {s.label: (s.style.colour, bool(s.style.dashes)) for s in chart_of(runs, x="tokens").series}
        assert styles == {
            f"{name} lr={lr}": (colour, name == "muon")
            for lr, colour in zip(RATES, ("o0", "o6", "o11"), strict=True)
            for name in ("adamw", "muon")
        }


def test_an_unmapped_setting_takes_its_best_value_and_is_never_averaged(sweep: list[RunSummary]) -> None:
    chart = chart_of(sweep, hue="optim")
    assert [series.curve.y[0] for series in chart.series if series.layer.marker_size] == pytest.approx([3.2, 3.1])
    assert not any(series.band for series in chart.series)
    assert chart.notes == ["Best final loss over optim.lr (4 other runs, 1 diverged)."]


def test_a_setting_that_changes_along_a_line_is_named(make: Any) -> None:
    chart = chart_of([make(3 + lr, {"optim.lr": lr, "optim.weight_decay": 1 - lr}) for lr in RATES])
    assert chart.notes == ["Changing together with optim.lr: optim.weight_decay."]


def test_a_tie_between_diverged_runs_is_not_a_change_along_a_line(make: Any) -> None:
    losses = {(lr, wd): 3 - wd if lr < RATES[-1] else math.nan for lr in RATES for wd in (0, 0.1)}
    runs = [make(loss, {"optim.lr": lr, "optim.weight_decay": wd}) for (lr, wd), loss in losses.items()]
    (note,) = chart_of(runs, x="optim.lr", hue="optim").notes
    assert note.startswith("Best final loss over optim.weight_decay")


def test_a_setting_can_be_named_as_in_the_legend(sweep: list[RunSummary]) -> None:
    assert build_plot(sweep, x="lr", column="beta2") == build_plot(sweep, x="optim.lr", column="optim.beta2")


def test_a_run_that_stopped_early_has_no_final_value(sweep: list[RunSummary], make: Any) -> None:
    chart = chart_of([*sweep, make(1.0, {"optim.lr": 0.008}, status="stopped_early")])
    assert list(chart.x_ticks or ()) == list(RATES) and "Not shown: 1 run" in chart.notes[0]


def test_a_divergence_between_two_validations_is_marked(sweep: list[RunSummary]) -> None:
    diverged = replace(sweep[0], status={**sweep[0].status, "state": "diverged"})
    assert chart_of([diverged, sweep[1]]).symbols == {"×": "diverged"}


@pytest.mark.slow
def test_the_fitted_optimum_of_a_symmetric_sweep_is_its_centre(make: Any) -> None:
    runs = [
        make(3 + 0.007 * step**2 + 0.001 * seed, {"optim.lr": 0.004 * 2 ** (step / 2), "runtime.seed": seed})
        for step in range(-2, 3)
        for seed in range(3)
    ]
    (series,) = chart_of(runs).series
    assert series.optimum and series.optimum[1] < series.optimum[0] < series.optimum[2]
    assert series.optimum[0] == pytest.approx(0.004, rel=0.01)


@pytest.mark.slow
def test_two_numeric_settings_give_a_heat_map(make: Any) -> None:
    losses = {(lr, decay): 3 + 100 * lr + decay for lr in RATES for decay in (0, 0.01)} | {(0.004, 0.01): math.nan}
    chart = chart_of([make(loss, {"optim.lr": lr, "optim.weight_decay": wd}) for (lr, wd), loss in losses.items()])
    texts = list_texts(render_svg(chart, WIDE_LAYOUT))
    cells = texts[texts.index("3.100") :][:6]
    assert chart.plot.is_heat_map and cells == ["3.100", "3.200", "3.400", "3.110", "3.210", "×"]


def test_a_grid_with_a_zero_has_evenly_spaced_points(make: Any) -> None:
    decays = (0, 0.001, 0.01, 0.1, 1)
    (axes,) = render_figure(chart_of([make(3 + decay, {"optim.weight_decay": decay}) for decay in decays])).axes
    steps = np.diff(axes.transData.transform([(decay, 3) for decay in decays])[:, 0])
    assert steps == pytest.approx([steps[0]] * 4) and len(axes.get_xticks()) == 5


def test_panels_ascend_in_size_and_axes_have_words(make: Any) -> None:
    runs = [
        make(3.0, {"model.name": name, "model.hidden_size": size, "training.batch_tokens": 8}, num_parameters=size)
        for name, size in {"l": 30, "m": 20, "s": 10}.items()
    ]
    chart = chart_of(runs, x="batch_tokens", column="model")
    assert chart.panels == ["s", "m", "l"] and chart.x_label == "batch size in tokens"


def test_the_legend_names_a_setting_that_changes_with_the_hue(make: Any) -> None:
    runs = [make(3.0, {"optim.lr": lr, "training.batch_tokens": batch}) for lr, batch in ((0.02, 512), (0.04, 1024))]
    labels = [label for _, label in chart_of(runs, hue="optim.lr").legend]
    assert labels == ["lr=0.02 batch_tokens=512", "lr=0.04 batch_tokens=1024"]


def test_flops_follow_the_model_and_a_run_without_a_count_is_named(folder: Path, make: Any) -> None:
    run = read_run(folder / "adamw1")
    chart = chart_of([run, make(3.0, {"optim.lr": 0.5})], x="flops")  # a run in memory has no config.yaml
    attention = 12 * math.prod(run.settings[f"model.{key}"] for key in ("num_layers", "context_length", "hidden_size"))
    parameters = num_parameters(load_config(run.path).model)
    assert {series.curve.x[-1] for series in chart.series} == {(6 * parameters + attention) * UPDATES * BATCH_TOKENS}
    assert "FLOP count" in chart.notes[0] and "0.5" in chart.notes[0]


@pytest.mark.slow
def test_python_returns_the_figure_of_the_command(folder: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    before = dict(matplotlib.rcParams.copy())
    figure = llama_c4.plot(folder, y="grad_norm", label={"sgd": "$a$"})
    assert not list(tmp_path.iterdir())
    figure.savefig("python.pdf", metadata={"CreationDate": None})
    assert main(["plot", str(folder), "--y", "grad_norm", "--label", "sgd=$a$"]) == 0
    assert Path("python.pdf").read_bytes() == Path("plot.pdf").read_bytes()

    figure.axes[0].set_xlabel(r"$\alpha$")
    figure.savefig("edited.svg")
    assert "$a$" in Path("edited.svg").read_text() and ">α<" in Path("edited.svg").read_text()
    assert figure._repr_png_().startswith(b"\x89PNG") and dict(matplotlib.rcParams.copy()) == before


def test_a_line_joins_each_recipe_across_sizes(make: Any) -> None:
    runs = [
        make(5 - width / 100 + lr, {"optim.lr": lr, "model.hidden_size": width}, num_parameters=width**2)
        for width, rates in {32: RATES, 64: RATES[:2], 128: RATES[:1]}.items()
        for lr in rates
    ]
    chart = chart_of(runs, x="parameters")
    assert {s.label: len(s.curve.x) for s in chart.series} == {"lr=0.001": 3, "lr=0.002": 2, "lr=0.004": 1}
    assert [label for _, label in chart.legend] == ["lr=0.001", "lr=0.002", "other recipes"]


@pytest.mark.slow
@pytest.mark.parametrize("x", ["tokens", "time", "optim"])
def test_every_recipe_has_a_band_that_ends_in_the_interval_of_compare(folder: Path, x: str) -> None:
    chart = chart_of(scan(folder), x=x)
    assert all(series.band for series in chart.series) and "95% CI" in chart.symbols["▒"]
    final = [s for s in chart.series if s.layer.kind == "final_validation" and s.band]
    half_widths = np.concatenate([s.band.high - s.curve.y for s in final if s.band])
    assert half_widths == pytest.approx([entry.half_width for entry in read_comparable_runs([folder]).ranking])


@pytest.mark.slow
def test_other_metrics_get_a_t_interval_of_the_values_in_curves(folder: Path) -> None:
    frame = llama_c4.curves(str(folder))
    rows = frame[(frame.kind == "validation") & (frame.optim == "sgd")].groupby("step").perplexity
    _, series = chart_of(scan(folder), x="steps", y="perplexity").series
    assert series.band and series.curve.x.tolist() == list(rows.groups)
    assert series.curve.y == pytest.approx(rows.mean().to_numpy())
    expected = [T_QUANTILE_2_DF * statistics.stdev(values) / math.sqrt(3) for _, values in rows]
    assert series.band.high - series.curve.y == pytest.approx(expected)


@pytest.mark.slow
def test_curves_has_one_row_per_run_and_record(folder: Path) -> None:
    frame = llama_c4.curves([folder / "adamw1", str(folder / "sgd2")])
    assert frame.groupby(["run", "label", "seed", "optim", "recipe", "optim.lr"]).size().to_dict() == {
        (f"{optim}{seed}", optim, seed, optim, "published", 0.004): UPDATES + 5
        for optim, seed in (("adamw", 1), ("sgd", 2))
    }
    row = frame[frame.kind == "validation"].iloc[0]
    assert (row.tokens, row.step, row.time) == pytest.approx((30 * BATCH_TOKENS, 30, 30 * 0.09))


@pytest.mark.slow
def test_renaming_keeps_the_colours(folder: Path) -> None:
    before, after = chart_of(scan(folder)), chart_of(rename_runs(scan(folder), ["adamw=Z"]))
    assert after.legend == [(before.legend[0][0], "Z"), before.legend[1]]


@pytest.mark.slow
@pytest.mark.parametrize("options", [["--hue", "optim"], ["--column", "optim"], ["--x", "optim"]])
def test_labels_stay_text(folder: Path, tmp_path: Path, options: list[str]) -> None:
    names, out = {"adamw": r"_$\a$ <b>", "sgd": 'λ id="#fe0001"'}, tmp_path / "new" / "figure.svg"
    labels = [f"--label={old}={new}" for old, new in names.items()]
    assert main(["plot", str(folder), *options, *labels, "--out", str(out)]) == 0
    assert set(names.values()) <= set(list_texts(out.read_text()))
    inline = render_svg(chart_of(rename_runs(scan(folder), [f"sgd={names['sgd']}"]), x="optim"), WIDE_LAYOUT)
    assert names["sgd"] in list_texts(inline)


def test_run_without_training_records_gets_a_hint(folder: Path, tmp_path: Path, capsys) -> None:
    shutil.copytree(folder / "adamw1", tmp_path / "run")
    (tmp_path / "run" / "metrics.jsonl").write_text("")
    assert main(["plot", str(tmp_path / "run"), "--y", "grad_norm", "--out", str(tmp_path / "figure.pdf")]) != 0
    assert "no training record yet; logging.log_every" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--x", "name"], "Did you mean data.name or "),
        (["--hue", "optimm"], "Did you mean optim?"),
        (["--y", "gradnorm"], "Did you mean train/grad_norm?"),
        (["--x", "bytes"], "logged no"),
        (["--ylim", "4", "3"], "LOW < HIGH"),
        (["--out", "figure.jpg"], ".pdf, .svg or .png"),
    ],
)
def test_bad_options_are_rejected(
    folder: Path, tmp_path: Path, options: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["plot", str(folder / "adamw1"), "--out", str(tmp_path / "figure.pdf"), *options]) != 0
    assert message in capsys.readouterr().err and not list(tmp_path.iterdir())
