"""A study in one process prints little, names each size in one way, and leaves the rest to its report."""

import re
import sys
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.results.table_formats import TERMINAL_COLUMNS
from llama_c4.tuning.presentation.report import write_report
from llama_c4.tuning.results import collect_results
from llama_c4.tuning.storage import read_study
from tests.micro_run import SHAPE
from tests.tuning.study_folder import chart_of, read_rows

pytestmark = pytest.mark.slow

MINE = """
import torch

class Mine(torch.optim.SGD):
    def __init__(self, params, lr, beta1=0.9, beta2=0.99, beta3=0.999, weight_decay=0.0):
        super().__init__(params, lr=lr, weight_decay=weight_decay)
"""
ONLY_IN_REPORT = ("from the seeds", "leaves untuned", "Tuning cost", "even if untested", "Tukey", "3,632 parameters")


@pytest.fixture
def run(capsys):
    """Run a command, and return its stdout and stderr in the order of a terminal."""

    def run(*arguments, exit_code=0):
        capsys.readouterr()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "stderr", sys.stdout)
            assert main(list(arguments)) == exit_code
        return capsys.readouterr().out

    return run


def check_start(output):
    """Check the lines before the first run, and return them."""
    start = output[: re.search(r"^run \d+ of", output, re.MULTILINE).start()]
    lines = start.splitlines()
    assert len(lines) <= 8
    assert max(map(len, lines)) <= TERMINAL_COLUMNS
    assert "unknown" not in output and "GH200" not in output and "size-1" not in start
    return start


@pytest.mark.slow
def test_study_starts_with_eight_lines_and_ends_with_its_table_verdict_and_advice(lab, run, monkeypatch):
    Path("my_optimizer.py").write_text(MINE)
    monkeypatch.syspath_prepend(Path.cwd())
    lab.best_rates["custom"] = 0.012
    command = ["tune", *lab.base, "optim._target_=null,my_optimizer.Mine", "--folder=study"]
    assert "most runs" in run(*command, "--dry-run")

    output = run(*command)
    start = check_start(output)
    assert "cost: 12 to 40 runs of 3.6k" in start  # the longer run counts twice
    assert "run 1 of at least 11: baseline at 3.6k," in output
    _, table, result, advice = output.split("\n\n")
    assert [line.split()[:2] for line in table.splitlines()] == [
        ["size", "arm"],
        ["3.6k", "baseline"],
        ["3.6k", "Mine"],
    ]
    verdict, report_line = result.splitlines()
    assert verdict.startswith("At 3.6k parameters, with only the learning rate tuned, Mine is ")
    assert report_line.endswith("study/report.html")
    assert advice.endswith("\n  llama-c4 tune study/deeper.yaml --folder study-deeper\n")

    report = run("report", "study")
    monkeypatch.setattr("llama_c4.tuning.presentation.report.build_tuning_charts", lambda results, names: [])
    monkeypatch.setattr("llama_c4.tuning.presentation.report._select_featured_runs", lambda results: [])
    write_report(collect_results(read_study(Path("study"))), Path("page.html"))
    page = Path("page.html").read_text()
    for note in ONLY_IN_REPORT:
        assert note in report and note in page and note not in output
    assert "size-1" not in output + report + page + run("status", "study")

    lab.fails = lambda config: config.runtime.seed == 2 and config.optim.name == "adamw"
    output = run("tune", "study/deeper.yaml", "--folder=study-deeper", exit_code=1)
    check_start(output)
    lab.fails = lambda config: False
    output = run("resume", "study-deeper")
    assert output.startswith("training 1 run\n")
    assert max(map(len, output.split("\n\n")[1].splitlines())) <= TERMINAL_COLUMNS


@pytest.mark.release
def test_grown_study_keeps_its_warnings(lab, run):
    assert lab.start("--arm=base=", "--arm=wide=model.intermediate_size=64", "--no-speedup") == 0
    num_runs = len(lab.trained)
    output = run("tune", "runtime.seed=3", "--folder=study")
    assert f"reuses: {num_runs} runs\n" in output and "training 2 runs\n" in output
    assert "the CIs are 99% at 3.6k parameters" in output
    assert "wide [a]" in output and "[a] this arm has 5,168 parameters instead of 3,632" in output


def test_unequal_weight_decay_is_stated_before_training_and_with_every_result(lab, run):
    arms = ["--arm=base=", "--arm=mine=optim.eps=1e-6 optim.weight_decay=0.5"]
    output = run("tune", *lab.base, *arms, "--no-speedup", "--folder=study")
    assert "differs from the baseline in optim.weight_decay: 0.1 → 0.5" in check_start(output)
    caveat = "mine also differs from base in optim.weight_decay: 0.1 → 0.5."
    assert caveat in output and caveat in run("report", "study") and caveat in chart_of().notes
    for table_format in ("latex", "markdown"):
        assert "mine also differs from base" in run("report", "study", f"--format={table_format}")


@pytest.mark.release
def test_preset_with_another_parameter_count_is_named_by_its_count(lab, run):
    settings = [text for text in lab.base if text not in SHAPE]
    settings += ["model.vocab_size=64", "model.context_length=16", "model.num_layers=1"]
    output = run("tune", *settings, "model=20m,50m", "--folder=study", "--dry-run")
    assert re.findall(r"^(\S+) \(tuning\)", output, re.MULTILINE) == ["1.3M", "3.2M"]


@pytest.mark.release
def test_size_keeps_the_name_of_its_config_file(lab, run):
    settings = dict(text.removeprefix("model.").split("=") for text in SHAPE[1:])
    Path("conf/model").mkdir(parents=True)
    lines = [f"  {key}: {value}\n" for key, value in settings.items()]
    Path("conf/model/small.yaml").write_text("# @package _global_\ndefaults: [tiny, _self_]\nmodel:\n" + "".join(lines))
    Path("conf/experiment").mkdir()
    Path("conf/experiment/mine.yaml").write_text("# @package _global_\ndefaults:\n  - override /model: small\n")
    command = ["tune", "--config-dir=conf", "experiment=mine", *lab.base[len(SHAPE) :], "--folder=study"]
    for name in ("small", "size-1"):
        assert re.search(
            r"^small \(tuning\) .* 1\.5k ", run(*command, f"--rate={name}=1500", "--dry-run"), re.MULTILINE
        )

    output = run(*command) + run("status", "study") + run("report", "study")
    assert "baseline at small," in output and "At size small," in output and "small has 3,632 parameters" in output
    assert "size-1" not in output and "3.6k" not in output
    assert [series.label for series in chart_of().series] == ["size small"]
    assert read_rows()[0]["stage"] == "size-1"
