"""A study's result table, with training times."""

import csv
import json
import re
import shutil
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.formatting import format_memory
from llama_c4.config.identity import run_folder
from tests.results.pdflatex import compile_latex
from tests.tuning.study_folder import read_rows

SECONDS = {"adamw": 100, "sgd": 80, "muon": 125}
GPUS = {"adamw": "H100", "sgd": "A100", "muon": "H100"}
STATE_BYTES = {"adamw": 8192, "sgd": 0, "muon": 5120}


@pytest.fixture
def timed_lab(lab, monkeypatch):
    def train(*arguments):
        exit_code = lab.train(*arguments)
        config = lab.trained[-1]
        run_dir = run_folder(config)
        result = json.loads((run_dir / "result.json").read_text())
        result["training_seconds"] = SECONDS[config.optim.name] * (1 + 0.01 * (-1) ** config.runtime.seed)
        result["optimizer_state_bytes"] = STATE_BYTES[config.optim.name]
        if config.optim.name == "muon":
            result |= {"update": 8, "extra_gradient_passes": 2}
        (run_dir / "result.json").write_text(json.dumps(result))
        (run_dir / "environment.json").write_text(json.dumps({"hardware": {"gpu": {"name": GPUS[config.optim.name]}}}))
        return exit_code

    monkeypatch.setattr("llama_c4.tuning.jobs.train_slot", train)
    return lab


@pytest.mark.slow
def test_table_has_eight_columns_and_outlives_the_runs(timed_lab, capsys):
    def run(*arguments):
        capsys.readouterr()
        assert main(list(arguments)) == 0
        return capsys.readouterr().out

    assert timed_lab.start("optim=adamw,sgd,muon") == 0
    _, sgd, muon = read_rows()
    assert muon["training_seconds"] == pytest.approx(125)
    assert muon["time_speedup"]["ratio"] == pytest.approx(0.8 * muon["speedup"]["ratio"])
    assert sgd["speedup"]["ratio"] is not None
    assert sgd["time_speedup"]["ratio"] is None
    recipes = json.loads(run("compare", "study/confirm", "study/long", "--speedup", "adamw", "--json"))["recipes"]
    assert pytest.approx(muon["speedup"]) in [recipe.get("speedup") for recipe in recipes]

    _, _, baseline_status = run("status", "study").partition("\n3.6k  adamw")
    assert re.findall(r"\d+ of \d+", baseline_status.splitlines()[0])[1:] == ["2 of 2", "1 of 1"]

    label = "--label=muon=<b>a|very_long&awkward_name</b>"
    markdown = run("report", "study", "--format=markdown", label)
    page = MarkdownIt().enable("table").render(markdown)
    assert page.count("</th>") == 8
    assert "&lt;b&gt;a|very_long&amp;awkward_name&lt;/b&gt;" in page
    assert "no speedup in time: it trained on A100, the baseline on H100" in page
    assert f"adamw {format_memory(8192)}; sgd {format_memory(0)};" in page
    assert page.count("extra gradient") == page.count("0.25 extra gradient passes per update") == 1
    assert (muon["optimizer_state_bytes"], muon["extra_passes_per_update"]) == (5120, 0.25)
    sizes = {(row["arm"], row["optimizer_state_bytes"]) for row in llama_c4.recipes("study")}
    assert sizes == set(STATE_BYTES.items())
    table = run("report", "study", label).split("\n\n")[1]
    assert max(map(len, table.splitlines())) <= 110
    *_, row = csv.DictReader(run("report", "study", "--format=csv").splitlines())
    assert (float(row["CI low"]), float(row["time speedup"])) == (muon["interval"][0], muon["time_speedup"]["ratio"])
    assert row["optimizer state bytes"] == "5120"

    for name in ("runs", "confirm", "long"):
        shutil.rmtree(Path("study", name))
    assert run("report", "study", "--format=markdown", label) == markdown


@pytest.mark.release
def test_latex_of_a_grown_study_gives_each_level_and_fits_the_page(timed_lab, capsys, tmp_path):
    assert timed_lab.start("optim=adamw,muon", "--search=optim.weight_decay=0.05:0.2") == 0
    timed_lab.grow("runtime.seed=3")
    timed_lab.grow("model.hidden_size=16,24")
    capsys.readouterr()
    assert main(["report", "study", "--format=latex", "--label=muon=Muon θ=∞"]) == 0
    latex = capsys.readouterr().out
    assert re.findall(r"& (\d+)\\% &", latex) == ["99", "95"]
    assert latex.count(r"\begin{tabular}") == latex.count(r"\toprule") == 2
    assert r"size & arm & weight decay & learning rate \\" in latex

    assert main(["compare", "study/confirm", "--format=latex"]) == 0
    compile_latex(latex + capsys.readouterr().out, tmp_path)
