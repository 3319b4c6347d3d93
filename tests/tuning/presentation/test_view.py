"""`--arms` shows some arms of a study, compared with the first of them."""

import csv
import json
from pathlib import Path

import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_compact
from llama_c4.tuning.presentation.report import write_report
from llama_c4.tuning.presentation.view import check_view_output, parse_arms
from tests.blank_figures import skip_figures
from tests.tuning.study_folder import chart_of, read_rows, write_curves

ARMS = ("adamw", "muon qk_norm=True", "betas=[0.9,0.95]", "a", "b", "a,b")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["muon qk_norm=True, adamw"], ["muon qk_norm=True", "adamw"]),
        (["a,betas=[0.9,0.95],b"], ["a", "betas=[0.9,0.95]", "b"]),
        (["a,b"], ["a,b"]),
        (["a", "b"], ["a", "b"]),
    ],
)
def test_names_may_have_commas_spaces_and_equal_signs(options, expected):
    assert parse_arms(options, ARMS) == expected


@pytest.mark.parametrize(
    ("options", "name"), [([""], ""), (["adamw,"], ""), (["adamw,muon"], "muon"), (["b,a", "b"], "b")]
)
def test_empty_unknown_and_repeated_names_are_rejected(options, name):
    with pytest.raises(ConfigError, match=f"^--arms {options[-1]}: '{name}' .*'muon qk_norm=True'"):
        parse_arms(options, ARMS)


@pytest.mark.parametrize(
    "out", ["study/report.html", "study/report.md", "link/Report.html", "study/comparison.json", "study/presets/a.html"]
)
def test_page_of_a_view_must_not_replace_the_studys_files(out, tmp_path):
    folder = tmp_path / "study"
    folder.mkdir()
    (tmp_path / "link").symlink_to(folder)
    with pytest.raises(ConfigError, match="--out"):
        check_view_output(folder, tmp_path / out, is_page=True)
    check_view_output(folder, tmp_path / "report.html", is_page=True)
    check_view_output(folder, folder / "report.pdf")


@pytest.mark.parametrize("command", ["report", "plot"])
def test_other_folders_have_no_arms(command, tmp_path, capsys):
    assert main([command, str(tmp_path), "--arms", "adamw"]) == 2
    assert "--arms" in capsys.readouterr().err


def read_files():
    return {path: path.read_bytes() for path in Path("study").rglob("*") if path.is_file()}


def collect_colours(chart):
    return {label: style.colour for style, label in chart.legend}


@pytest.mark.slow
def test_view_has_the_interval_of_compare_in_every_output_and_changes_no_file(lab, capsys, monkeypatch):
    def run(*arguments):
        capsys.readouterr()
        assert main(list(arguments)) == 0
        return capsys.readouterr().out

    lab.best_rates["adamw"] = 0.0118  # between two tested rates, so that the baseline is not the best arm
    assert lab.start("optim=adamw,sgd,muon") == 0
    write_curves()
    _, sgd, muon = read_rows()
    files = read_files()

    # `compare` tests against any recipe with the adjustment for all three.
    best, *_ = json.loads(run("compare", "study/confirm/size-1", "--json"))["recipes"]
    assert best["recipe"] != "adamw"
    _, *others = json.loads(run("compare", "study/confirm/size-1", "--json", f"--baseline={best['recipe']}"))["recipes"]
    for other in others:
        pair = json.loads(run("report", "study", f"--arms={best['recipe']},{other['recipe']}", "--json"))
        assert pair["view"] == {"reference": best["recipe"], "adjusted_for": ["adamw", "sgd", "muon"]}
        assert pair["results"][1]["interval"] == pytest.approx(other["difference"]["interval"])
    assert json.loads(run("report", "study", "--arms=adamw,muon", "--json"))["results"][1] == muon
    assert muon["speedup"] is not None

    view = ["study", "--arms=muon,sgd", "--label=adamw=Base", "--label=muon=Mine"]
    reference, row = json.loads(run("report", *view[:2], "--json"))["results"]
    assert (reference["arm"], reference["difference"], row["speedup"]) == ("muon", None, None)
    assert row["difference"] == pytest.approx(sgd["loss"] - muon["loss"])
    table = list(csv.DictReader(run("report", *view, "--format=csv").splitlines()))
    assert [entry["arm"] for entry in table] == ["Mine", "sgd"]
    assert float(table[1]["CI low"]) == pytest.approx(row["interval"][0]) and "speedup" not in table[1]
    for options in ([], ["--format=markdown"], ["--format=latex"]):
        text = " ".join(run("report", *view, *options).split())
        assert "from Mine" in text and "adjusted for all 3" in text and "speedup in" not in text.lower()
        assert text.count("Base") == 1  # in the reason why speedups are missing
    assert f"{sgd['loss']:.4f}" in run("report", "study", "--arms=sgd")

    chart = chart_of(arms=["muon,sgd"])
    (estimate,) = chart.estimates
    assert (list(collect_colours(chart)), estimate.label) == (["muon"], "sgd")
    assert estimate.low == pytest.approx(row["interval"][0])
    assert any("adjusted for all" in note for note in chart.notes)
    assert chart_of(x="lr", arms=["muon,sgd"]).panels == ["muon", "sgd"]
    colours = collect_colours(chart_of(x="tokens"))
    assert estimate.style.colour == colours["sgd"]
    for options in ({"x": "tokens"}, {"x": "tokens", "hue": "arm"}, {"x": "lr", "hue": "arm"}):
        chart = chart_of(arms=["muon,sgd"], labels=["adamw=Base"], **options)
        assert collect_colours(chart) == {"muon": colours["muon"], "sgd": colours["sgd"]}
    figure = llama_c4.plot("study", x="tokens", arms="sgd,muon")
    assert [text.get_text() for text in figure.legends[0].texts][:2] == ["sgd", "muon"]

    charts = {}

    def record(chart, *arguments):
        charts[chart.plot.name] = chart
        return b""

    monkeypatch.setattr("llama_c4.figure.render_figure_file", record)
    run("plot", *view)
    assert [path.name for path in Path().glob("*.pdf")] == ["plot-muon-sgd.pdf"]
    skip_figures(monkeypatch)
    monkeypatch.setattr("llama_c4.results.report.html.render_figure_file", record)
    monkeypatch.setattr("llama_c4.tuning.presentation.report.write_report", write_report)
    run("report", *view, "--out=view.md")
    page = Path("view.md").read_text()
    assert "Differences from Mine" in page and "adamw" not in page and "speedup" not in charts
    assert collect_colours(charts["loss"]) == {"Mine": colours["muon"], "sgd": colours["sgd"]}

    assert main(["report", *view, "--out=study/"]) == 2
    assert main(["plot", *view, "--out=study/report_figures/difference.png"]) == 2
    assert read_files() == files


@pytest.mark.release
def test_reference_without_the_largest_size_is_compared_at_its_own(lab, capsys):
    assert lab.start("optim=adamw,sgd", "--no-speedup") == 0
    lab.grow("model.hidden_size=16,24", "optim=adamw")
    write_curves()
    capsys.readouterr()

    assert main(["report", "study", "--arms=sgd,adamw", "--json"]) == 0
    _, small, large = json.loads(capsys.readouterr().out)["results"]
    assert small["difference"] == pytest.approx(-read_rows()[1]["difference"])
    assert large["loss"] is not None and large["difference"] is None
    assert main(["report", "study", "--arms=sgd,adamw"]) == 0
    verdicts = [line for line in capsys.readouterr().out.splitlines() if line.startswith("At ")]
    assert len(verdicts) == 1 and format_compact(small["parameters"]) in verdicts[0]
    assert any("no comparison with sgd" in note for note in chart_of(arms=["sgd,adamw"]).notes)
    assert len(chart_of(x="tokens", arms=["sgd"]).panels) == 1
