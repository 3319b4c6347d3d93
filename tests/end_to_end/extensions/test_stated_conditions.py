"""Every comparison, in every format, states what was measured on the models that trained."""

import io
import json
import re
import shutil
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.figure import plot_folders
from llama_c4.results.report.plotting.request import PlotRequest
from llama_c4.results.runs.run_summary import scan
from llama_c4.tuning.results import collect_results
from llama_c4.tuning.storage import read_study
from tests.blank_figures import skip_figures
from tests.changing_code import DEEPENED, select_callback
from tests.micro_run import DATA, SHAPE
from tests.model.source_edits import NGRAM_TABLE, edit_llama
from tests.tiers import mark_release

pytestmark = pytest.mark.slow

PLANNED = 3_632
EDITED = PLANNED + 1_000 * 16
WITHOUT_GATE = EDITED - 16 * 32
ARMS = {
    "base": [],
    "deep": DEEPENED,
    "relu": ["model._target_=examples.squared_relu.SquaredReLU"],
    "pool": [*select_callback("AddSequences"), "model.qk_norm=true"],
}
# A comparison of runs takes the best recipe as its reference, so either direction may appear.
STATEMENTS = {
    "flops": r"an estimated [\d.]+ times the FLOPs \(counted before training; [\d.]+ times after it\)",
    "parameters": r"19,120 parameters instead of 19,6(32|48)|19,6(32|48) parameters instead of 19,120",
    "batches": r"tokens and data that may differ \((its|the other recipe.{1,6}s) callback can replace batches\)",
}
RUNS = "study/confirm/size-1"
TABLE_FORMATS = ("markdown", "csv", "latex")
COMMANDS = [
    f"compare {RUNS}",
    f"compare {RUNS} --json",
    *(f"compare {RUNS} --format={name}" for name in TABLE_FORMATS),
    *(f"report {RUNS} --out={name}" for name in ("runs.html", "runs.md")),
    *(f"report {RUNS} --format={name}" for name in TABLE_FORMATS),
    "report study",
    "report study --json",
    *(f"report study --out={name}" for name in ("study.html", "study.md")),
    *(f"report study --format={name}" for name in TABLE_FORMATS),
]


def run_command(*arguments):
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):  # the notes of a CSV table are on stderr
        assert main(list(arguments)) == 0
    return output.getvalue()


@pytest.fixture(scope="module")
def trained_study(micro_cache, tmp_path_factory):
    """Run a study in a clone with an edit of Llama, and return the folder around it and the output of `tune`."""
    folder = tmp_path_factory.mktemp("conditions")
    settings = [*SHAPE, *DATA, f"data.cache_dir={micro_cache}", "runtime=cpu", "runtime.threads=1", "runtime.seed=1,2"]
    settings += ["training.total_tokens=384", "training.epoch_tokens=384", "training.batch_tokens=128"]
    settings += ["lr_schedule.warmup_steps=0", "evaluation.subset_blocks=4", "optim.lr=0.01"]
    arms = [f"--arm={name}={' '.join(overrides)}" for name, overrides in ARMS.items()]
    with pytest.MonkeyPatch.context() as patch:
        edit_llama(patch, *NGRAM_TABLE)
        skip_figures(patch)
        patch.chdir(folder)
        output = run_command("tune", *settings, *arms, "--search=optim.lr=0.01:0.02", "--no-speedup", "--folder=study")
    return folder, " ".join(output.split())


@pytest.fixture
def study(trained_study, tmp_path, monkeypatch):
    """Put a copy of the study into the working directory."""
    folder, _ = trained_study
    shutil.copytree(folder / "study", tmp_path / "study")
    monkeypatch.chdir(tmp_path)
    return Path("study")


def list_missing_statements(text):
    words = " ".join(text.split())
    return [kind for kind, pattern in STATEMENTS.items() if not re.search(pattern, words)]


@pytest.mark.parametrize(
    "command", mark_release(COMMANDS, f"report {RUNS} --out=runs.md", "report study --out=study.md")
)
@pytest.mark.usefixtures("blank_figures")
def test_every_output_has_every_statement(study, command):
    text = run_command(*command.split())
    if "--out=" in command:
        text = Path(command.partition("--out=")[2]).read_text()
    assert not list_missing_statements(text)


def test_the_verdict_has_the_measured_figures(trained_study):
    _, output = trained_study
    assert not list_missing_statements(output)
    assert "At 3.6k parameters (19.6k parameters with the edit of Llama)" in output
    assert "has an estimated 1 times the FLOPs (counted before training; 2.5 times after it)." in output


def test_the_statements_outlive_the_runs_and_the_stage_keeps_llamas_count(study):
    shutil.rmtree(study / "confirm")
    results = collect_results(read_study(study))
    assert [row.parameters for row in results.rows] == [EDITED, EDITED, WITHOUT_GATE, EDITED + 16]
    assert results.tuning.stages["size-1"].parameters == PLANNED
    assert not list_missing_statements(run_command("report", "study"))


def test_a_figure_against_flops_gives_the_second_count(study):
    chart = plot_folders([study], PlotRequest(x="flops"), None)
    assert chart.notes[-1].startswith("After training, deep at 3.6k parameters needed 2.5 times the FLOPs per token")


def store_as_0_14(run):
    """Give an edit's run the original's parameter count, as version 0.14 has recorded it."""
    environment = {key: value for key, value in run.environment.items() if key != "planned_parameters"}
    (run.path / "environment.json").write_text(json.dumps(environment | {"parameters": PLANNED}))
    (run.path / "result.json").write_text(json.dumps({**run.result, "num_parameters": PLANNED}))


def test_an_edits_arms_of_0_14_are_not_compared_by_the_originals_count(study):
    for run in scan(study / "confirm"):
        if run.parameters_with_edit and not run.settings.get("model.qk_norm"):
            store_as_0_14(run)
    losses = json.loads((study / "losses.json").read_text())
    for entry in losses["runs"]:
        for key in ("final_flops_per_token", "batch_callbacks", "parameters_with_edit", "trainable_parameters"):
            (entry["timing"] or {}).pop(key, None)
    (study / "losses.json").write_text(json.dumps(losses))

    rows = collect_results(read_study(study)).rows
    assert [row.parameters for row in rows] == [None, EDITED, WITHOUT_GATE, EDITED + 16]
    assert not any(caveat.kind == "parameters" for row in rows for caveat in row.caveats)
    assert str(PLANNED) not in run_command("compare", RUNS).replace(",", "")


def test_seeds_with_different_parameter_counts_get_a_warning(study):
    run = next(run for run in scan(study / "confirm") if run.parameters_with_edit == EDITED)
    assert "different parameter counts" not in run_command("compare", RUNS)
    (run.path / "result.json").write_text(json.dumps({**run.result, "num_parameters": EDITED + 1}))
    assert f"different parameter counts ({EDITED:,} and {EDITED + 1:,})" in " ".join(
        run_command("compare", RUNS).split()
    )


def test_an_edits_runs_of_0_14_pool_with_new_seeds(study):
    for run in scan(study / "confirm"):
        if run.seed == 1 and run.parameters_with_edit:
            store_as_0_14(run)

    runs = [run for run in scan(study / "confirm") if run.settings["model.name"] == "llama"]
    assert {(run.num_parameters, run.planned_parameters) for run in runs} == {
        (EDITED, PLANNED),
        (EDITED + 16, PLANNED + 16),
    }
    assert len({run.recipe for run in runs}) == len(runs) / 2 == 2
    assert not list_missing_statements(run_command("compare", RUNS))
