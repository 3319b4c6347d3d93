"""A study's summary names the diverged runs that bound a search, and its way to repeat them works."""

import re
import shlex
import shutil
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from llama_c4.tuning.presentation.tables import list_warnings
from llama_c4.tuning.results import collect_results
from llama_c4.tuning.storage import read_study

pytestmark = pytest.mark.slow


def read_advice(output):
    """Return the runs to delete and the arguments of the command, from the only line that has them."""
    ((paths, command),) = re.findall(r"delete (.*) and run `llama-c4 (.*)`", output)
    return [Path(path) for path in shlex.split(paths)], shlex.split(command)


def read_results(folder="study"):
    return collect_results(read_study(Path(folder)))


def summarize(folder):
    return [(row.stage, row.arm, row.settings, row.loss, row.verdict) for row in read_results(folder).rows]


@pytest.mark.parametrize(
    "arguments", [[], pytest.param(["optim=adamw,sgd", "model.hidden_size=16,32"], marks=pytest.mark.release)]
)
def test_repeating_the_named_runs_gives_the_undisturbed_result(lab, capsys, arguments):
    lab.best_rates = {"adamw": 0.028, "sgd": 0.028}
    assert lab.start(*arguments, folder="healthy") == 0
    assert "diverged" not in capsys.readouterr().out

    lab.diverges = lambda config: config.optim.lr == 0.02
    assert lab.start(*arguments, folder="my study") == 0
    runs, command = read_advice(capsys.readouterr().out)
    assert {load_config(run).optim.lr for run in runs} == {0.02}
    assert summarize("my study") != summarize("healthy")
    (shared_warning,) = list_warnings(read_results("my study"), hides_folder=True)
    assert "my study" not in shared_warning and runs[0].name in shared_warning

    lab.diverges = lambda config: False
    for run in runs:
        shutil.rmtree(run)
    assert main(command) == 0
    assert "diverged" not in capsys.readouterr().out
    assert summarize("my study") == summarize("healthy")


def test_diverged_run_beyond_the_final_bracket_is_not_named(lab):
    lab.diverges = lambda config: config.optim.lr == 0.02  # the halved step then brackets 0.01 with 0.0141
    assert lab.start() == 0
    results = read_results()
    assert "diverged" in {outcome.state for outcome in results.ledger.outcomes.values()}
    assert not list_warnings(results)


@pytest.mark.release
def test_diverged_diagonal_is_named(lab, capsys):
    lab.diverges = lambda config: config.optim.lr != 0.01 and config.optim.weight_decay != 0.1
    search = "search: {keys: [optim.lr, optim.weight_decay], interactions: true, seeds: [1, 2]}"
    Path("study.yaml").write_text(f"name: toy\nseeds: [42]\narms: {{base: []}}\nstages: {{first: {{}}}}\n{search}\n")
    overrides = [text for text in lab.base if not text.startswith("runtime.seed")]
    assert lab.tune("study.yaml", *overrides) == 0
    runs, _ = read_advice(capsys.readouterr().out)
    assert [lab.diverges(load_config(run)) for run in runs] == [True] * 4
