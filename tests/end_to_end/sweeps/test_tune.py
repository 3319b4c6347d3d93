"""`llama-c4 tune` trains micro models on a Markov chain."""

import json
import shutil
import signal
from pathlib import Path

import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.results.report.plotting.catalog import LOSS_PLOT
from llama_c4.results.report.plotting.chart_builder import build_chart
from llama_c4.results.runs.run_summary import scan
from tests.blank_figures import skip_figure_files
from tests.command_line import quiet_environment
from tests.micro_run import BUDGET, DATA, SHAPE

pytestmark = pytest.mark.slow

SIZES = ["model.hidden_size=8,16", "runtime.seed=1,2"]
STUDY = [*SIZES, "optim=adamw,muon", "optim.lr=0.04", "training.micro_batch_size=8", "--search", "optim.lr=0.02:0.16"]
IGNORING = """
import torch


class Ignoring(torch.optim.AdamW):
    def __init__(self, params, lr, **kwargs):
        beta2 = 0.95
        super().__init__(params, lr=lr, betas=(kwargs["momentum"], beta2), weight_decay=0)
"""
UNSTABLE = '''
import os

import torch


class Unstable(torch.optim.AdamW):
    """Diverges above a learning rate of 0.03, and fails while a variable is set."""

    def step(self, closure=None):
        super().step()
        if os.environ.get("FAIL") and self.param_groups[0]["params"][0].shape == (64, 16):  # not the checks' tensors
            raise OSError("node failure")
        if self.param_groups[0]["lr"] > 0.03:
            self.param_groups[0]["params"][0].data.fill_(float("nan"))
'''


def list_overrides(cache):
    machine = ["runtime=cpu", "runtime.threads=1", "logging.progress=off", f"data.cache_dir={cache}"]
    return [*SHAPE, *DATA, *BUDGET, "training.epoch_tokens=2240", *machine]


def tune(cache, folder, *args):
    return main(["tune", *list_overrides(cache), *args, "--folder", str(folder)])


def read_results(folder):
    return json.loads((folder / "comparison.json").read_text())


def read_losses(folder):
    return {
        str(path.relative_to(folder)): json.loads(path.read_text())["loss"] for path in folder.glob("*/*/*/result.json")
    }


@pytest.fixture(scope="module")
def study(micro_cache, tmp_path_factory):
    folder = tmp_path_factory.mktemp("tune") / "study"
    with pytest.MonkeyPatch.context() as patch:
        skip_figure_files(patch)
        assert tune(micro_cache, folder, *STUDY) == 0
    return folder


def test_results_come_only_from_new_seeds_and_agree_with_compare(study, capsys):
    results = read_results(study)
    assert results["finished"] and [row["arm"] for row in results["results"]] == ["adamw", "muon"] * 2
    assert {path.name.split("-")[-2] for path in study.glob("runs/*/*")} == {"s42"}
    baseline, muon = results["results"][2:]
    runs = study.glob(f"confirm/size-2/*-muon-lr{muon['settings']['optim.lr']:g}-*/result.json")
    losses = [json.loads(path.read_text())["loss"] for path in runs]
    assert len(losses) == 2 and muon["loss"] == pytest.approx(sum(losses) / 2)
    assert muon["difference"] == pytest.approx(muon["loss"] - baseline["loss"])
    assert sum(row["tuning_runs"] for row in results["results"]) == len(list(study.glob("runs/*/*")))

    capsys.readouterr()
    assert muon["speedup"] is not None and len(list(study.glob("long/size-2/*-adamw-*"))) == 1
    rows = {row["loss"]: row for row in llama_c4.recipes(study / "confirm" / "size-2")}
    worse = rows[max(muon["loss"], baseline["loss"])]
    assert worse["p"] == pytest.approx(muon["p"])
    assert {row["loss"] for row in llama_c4.recipes(study)} >= rows.keys()  # not pooled with the tuning seed
    assert main(["status", str(study)]) == 0 and f"3.6k: {min(rows):.4f}" in capsys.readouterr().out
    assert main(["compare", str(study)]) == 2 and "only the latter are evidence" in capsys.readouterr().err


def test_exports_and_curves_do_not_pool_the_tuning_seed_with_new_seeds(study, tmp_path, capsys):
    export = ["--as", "dataset", "--to", str(tmp_path / "export")]
    assert main(["export", str(study.parent), *export]) == 0
    capsys.readouterr()
    assert main(["compare", str(tmp_path / "export"), "--json"]) == 0
    outputs = [capsys.readouterr().out]
    assert main(["runs", str(study)]) == 0
    (tmp_path / "runs.tsv").write_text(capsys.readouterr().out)
    assert main(["compare", str(tmp_path / "runs.tsv"), "--json"]) == 0
    outputs.append(capsys.readouterr().out)
    assert all(str(row["loss"])[:8] in output for row in read_results(study)["results"] for output in outputs)

    runs = [run for run in scan(study) if run.settings["model.hidden_size"] == 16]
    seeds = {frozenset(run.seed for run in series.runs) for series in build_chart(LOSS_PLOT, runs).series}
    assert seeds == {frozenset({1, 2}), frozenset({1}), frozenset({42})}  # confirmation, longer run and search


def test_report_plot_and_presets(study, tmp_path, capsys):
    figures = {path.stem for path in (study / "report_figures").iterdir()}
    assert figures >= {"difference", "loss-optim.lr", "optimum-optim.lr"}
    page = (study / "report.html").read_text()
    assert "optim.name: adamw → muon" in page
    assert str(study.parent.parent) not in page
    # The label is one word, because measured times set the widths of the columns, and cells break at spaces.
    assert main(["report", str(study), "--format", "latex", "--label", "muon=Muon&co"]) == 0
    assert capsys.readouterr().out.count(r"Muon\&co") == 3  # two sizes, and the note on optimizer states
    assert main(["plot", str(study), "--label", "muon=Mine", "--out", str(tmp_path / "figure.svg")]) == 0
    assert ">Mine<" in (tmp_path / "figure.svg").read_text()
    assert main(["report", str(study), "--noise", "0.01"]) == 2

    (tmp_path / "experiment").mkdir()
    shutil.copy(study / "presets" / "size-2-muon.yaml", tmp_path / "experiment" / "best.yaml")
    config = llama_c4.compose(f"--config-dir={tmp_path}", "experiment=best")
    best = read_results(study)["results"][-1]["settings"]["optim.lr"]
    assert (config.optim.name, config.optim.lr, config.model.hidden_size) == ("muon", best, 16)


def test_dry_run_rejects_a_folder_that_holds_something_else(study, micro_cache, capsys):
    assert tune(micro_cache, study, *STUDY, "--dry-run") == 0
    assert tune(micro_cache, study, *STUDY, "--predict", "--dry-run") == 2
    assert "search.predict: false → true" in capsys.readouterr().err
    assert tune(micro_cache, study.parent, *STUDY, "--dry-run") == 2
    assert f"{study.parent} is not empty" in capsys.readouterr().err


@pytest.mark.release
def test_killed_search_resumes_with_the_same_runs(study, micro_cache, warm, tmp_path):
    folder, args = tmp_path / "killed", ["llama-c4", "tune", *list_overrides(micro_cache), *STUDY]
    pause = folder / "runs" / "size-2" / "*muon*"
    process = warm.start(
        [*args, "--folder", str(folder)], cwd=tmp_path, environment=quiet_environment(), pauses_at=pause
    )
    process.wait_until_paused()
    process.send_signal(signal.SIGKILL)
    assert process.wait() == -signal.SIGKILL
    assert main(["report", str(folder)]) == 0 and not read_results(folder)["finished"]
    assert main(["resume", str(folder)]) == 0
    assert read_losses(folder) == read_losses(study)
    resumed, expected = read_results(folder), read_results(study)
    for row in (*resumed["results"], *expected["results"]):
        assert row.pop("training_seconds") > 0
        del row["time_speedup"], row["hardware"]
    assert resumed == expected


@pytest.mark.release
def test_failed_run_holds_the_search_and_diverged_runs_lower_the_rate(micro_cache, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("unstable_optim.py").write_text(UNSTABLE)
    args = ["optim._target_=unstable_optim.Unstable", "optim.weight_decay=0", "optim.lr=0.08", "runtime.seed=1,2"]
    args += ["--search", "optim.lr=0.01:0.08"]
    monkeypatch.setenv("FAIL", "1")
    assert tune(micro_cache, "study", *args) == 1
    assert "the study cannot continue" in capsys.readouterr().err and not Path("study/confirm").exists()
    monkeypatch.delenv("FAIL")
    assert tune(micro_cache, "study", *args) == 0
    (row,) = read_results(Path("study"))["results"]
    assert (row["settings"], row["tuning_runs"], row["remarks"]) == ({"optim.lr": 0.0283}, 6, [])

    monkeypatch.setenv("FAIL", "1")
    args[-1] = "optim.lr=0.05:0.08"
    assert tune(micro_cache, "failing", *args) == 1 and not Path("failing/report.html").exists()
    assert tune(micro_cache, "failing", *args, "--skip-failed") == 1
    results = read_results(Path("failing"))
    assert results["finished"] and results["results"][0]["remarks"][-1] == "no run of its search had a finite loss"


@pytest.mark.release
def test_setting_that_the_optimizer_ignores_has_no_optimum(micro_cache, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("ignoring_optim.py").write_text(IGNORING)
    args = ["optim._target_=ignoring_optim.Ignoring", "optim.weight_decay=0", "optim.lr=0.04", "runtime.seed=1,2"]
    args += ["optim.beta2=0.99", "optim.momentum=0.5", "--search", "optim.lr=0.02:0.08,optim.beta2"]
    assert tune(micro_cache, "study", *args) == 0
    log = "".join(capsys.readouterr())
    assert "optim.beta2 is passed to the **kwargs" in log and "optim.momentum is passed" not in log
    (row,) = read_results(Path("study"))["results"]
    assert [text.split()[0] for text in row["remarks"] if "had no effect" in text] == ["optim.beta2"]
    assert list(row["optimum"]) == ["optim.lr"]


@pytest.mark.release
def test_distant_starts_end_near_the_best_of_a_grid(micro_cache, tmp_path):
    budget, center = ["training.total_tokens=8064", "training.epoch_tokens=8064"], 0.04
    overrides = [*list_overrides(micro_cache), *budget, f"run.output_dir={tmp_path / 'grid'}", "runtime.seed=42"]
    assert main(["train", "-m", *overrides, f"optim.lr={','.join(str(center * 2.0**k) for k in range(-3, 4))}"]) == 0
    grid = {row["optim.lr"]: row["loss"] for row in llama_c4.recipes(tmp_path / "grid")}
    assert min(grid, key=grid.get) == center
    for name, start in {"high": 8 * center, "low": center / 8}.items():
        assert tune(micro_cache, tmp_path / name, *SIZES, *budget, f"optim.lr={start}") == 0
        result = read_results(tmp_path / name)["results"][-1]
        (run,) = (tmp_path / name).glob(f"runs/size-2/*-lr{result['settings']['optim.lr']:g}-*/result.json")
        assert json.loads(run.read_text())["loss"] <= grid[center] + 0.02


@pytest.mark.release
def test_study_with_workers_reports_the_bytes_of_every_arm(micro_cache, tmp_path, capsys):
    arms = ["--arm=sync=", "--arm=diloco=topology=diloco topology.local_steps=2"]
    budget = ["training.total_tokens=512", "training.epoch_tokens=512", "training.micro_batch_size=2"]
    search = ["optim.lr=0.01", "runtime.seed=1,2", "--search=optim.lr=0.007:0.01", "--no-speedup"]
    assert tune(micro_cache, tmp_path / "study", *budget, *search, *arms) == 0
    sync, diloco = read_results(tmp_path / "study")["results"]
    all_reduce_bytes = 1.5 * 4 * sync["parameters"]  # float32, in a ring of four workers
    assert sync["bytes_sent"] == 4 * all_reduce_bytes
    assert diloco["bytes_sent"] == 2 * all_reduce_bytes
    assert "all-reduce of the gradient per update among 4 workers" in capsys.readouterr().out
