"""A repeated sweep must not silently skip finished runs that lack the outputs which it requests."""

import re
from collections.abc import Iterator
from pathlib import Path

import optuna
import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import CheckpointError, ConfigError, DivergedError
from llama_c4.config.identity import run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.launch.sweeps.sweep import read_sweep, resume_sweep, run_sweep
from llama_c4.launch.sweeps.sweep_record import name_record
from llama_c4.run.code_changes import record_run_code
from llama_c4.run.state import inspect_run
from tests.launch.campaign.slots import write_run
from tests.micro_run import micro_overrides
from tests.run.fake_training import with_tokens
from tests.tiers import slow_after_first_case
from tests.user_project import Project, open_project

GRID = ["optim.lr=0.01,0.02"]
SEARCH = ["hydra/sweeper=optuna", "hydra.sweeper.n_trials=2", "optim.lr=interval(0.01,0.02)"]
STORAGE = ["hydra.sweeper.storage=sqlite:///study.db", "hydra.sweeper.study_name=first"]
NEW_STUDY = ["hydra.sweeper.study_name=second", "run.output_dir=second"]
ACCEPT = "run.code_change=accept"
RESTART = "run.code_change=restart"
NORM = "+callbacks.norm._target_=observers.Norm"
NO_CHECKPOINTS = "training.checkpoint_policy=none"
OBSERVERS = """
    class Norm:
        def __init__(self, every=1):
            self.every = every

        def on_update_end(self, run):
            run.log({"my_norm": next(run.model.parameters()).norm()})
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    monkeypatch.setattr("llama_c4.run.reuse_warnings._logged_warnings", set())
    with open_project(tmp_path) as project:
        project.write("observers.py", OBSERVERS)
        yield project


@pytest.fixture
def _without_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llama_c4.launch.search.search.check_runs", with_tokens)
    monkeypatch.setattr("llama_c4.launch.workload.check_runs", with_tokens)


def sweep(*overrides: str) -> int:
    """Run a sweep that writes finished runs without training, and count those that it has written."""
    written = []

    def train(config: RunConfig, inputs: object) -> int:
        if not inspect_run(config, in_sweep=True).has_ended:
            write_run(config, 3.0 + config.optim.lr)
            record_run_code(config, run_folder(config), is_resumed=False)
            written.append(config)
        return 0

    assert run_sweep(list(overrides), train=train) == 0
    return len(written)


def every(epochs: int) -> list[str]:
    return ["training.checkpoint_policy=interval", f"training.checkpoint_every_epochs={epochs}"]


@slow_after_first_case
@pytest.mark.usefixtures("_without_data")
@pytest.mark.parametrize(
    ("first", "second", "missing"),
    [
        ([], [NORM], "observers.Norm"),
        ([], ["dynamics.norms=log"], "dynamics.norms=log"),
        (["dynamics.norms=10"], ["dynamics.norms=5"], "dynamics.norms=5"),
        (["dynamics.norms=10"], ["dynamics.norms=10", "dynamics.on_event=[norms]"], "dynamics.on_event=[norms]"),
        ([], ["evaluation.sampled_train_tokens=4096"], "evaluation.sampled_train_tokens=4096"),
        ([], ["evaluation.context_length=8"], "evaluation.context_length=8"),
        ([NORM], [NORM, "+callbacks.norm.every=2"], "callbacks.norm"),
        ([NO_CHECKPOINTS], [], "training.checkpoint_policy=final"),
        (every(4), every(2), "training.checkpoint_policy=interval"),
    ],
)
def test_a_grid_stops_if_finished_runs_lack_an_output(first: list[str], second: list[str], missing: str) -> None:
    sweep(*GRID, *first)
    with pytest.raises(ConfigError, match=f"2 finished runs.*{re.escape(missing)}"):
        sweep("optim.lr=0.01,0.02,0.04", *second)
    assert sweep(*GRID, *first) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("_without_data")
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ([NORM, "dynamics.norms=5"], [NORM, "dynamics.norms=5"]),
        ([NORM, "dynamics.norms=5"], [NO_CHECKPOINTS]),
        ([NORM], ["+callbacks.renamed._target_=observers.Norm"]),
        (["dynamics.norms=5"], ["dynamics.norms=10"]),
        (["dynamics.norms=5"], ["dynamics.norms=log", "logging.log_every=100"]),
        (every(2), every(4)),
        (every(2), []),
    ],
)
def test_a_grid_that_asks_for_no_more_skips_its_runs_quietly(
    first: list[str], second: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    sweep(*GRID, *first)
    assert sweep("optim.lr=0.01,0.02,0.04", *second) == 1
    assert "reusing" not in capsys.readouterr().err


@pytest.mark.slow
def test_train_and_preflight_stop_and_both_printed_fixes_work(
    micro_cache: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = ["-m", *micro_overrides(micro_cache, Path("runs")), "run.name=lr${optim.lr}", *GRID]
    assert main(["train", *overrides]) == 0
    assert main(["preflight", *overrides]) == 0
    assert main(["preflight", *overrides, NORM]) == 2
    capsys.readouterr()
    assert main(["train", *overrides, NORM]) == 2
    error = capsys.readouterr().err
    skip, restart = re.findall(r"run\.on_finished=\w+", error)
    assert "(2 runs;" in error

    metrics = [Path("runs", name, "metrics.jsonl") for name in ("lr0.01", "lr0.02")]
    assert main(["train", *overrides, NORM, skip]) == 0
    assert not any("my_norm" in file.read_text() for file in metrics)
    assert main(["train", *overrides, NORM, restart]) == 0
    assert all("my_norm" in file.read_text() for file in metrics)
    assert main(["train", *overrides, NORM]) == 0


@pytest.mark.slow
def test_an_extended_run_is_exempt(micro_cache: Path) -> None:
    run = [*micro_overrides(micro_cache, Path("runs")), "lr_schedule=constant"]
    assert main(["train", "-m", *run, NORM]) == 0
    assert main(["train", *run, "training.total_tokens=2800", "training.extend=true"]) == 0
    assert main(["train", "-m", *run, NORM]) == 0


@pytest.mark.usefixtures("_without_data")
def test_a_diverged_run_is_exempt() -> None:
    def diverge(config: RunConfig, inputs: object) -> int:
        write_run(config, "diverged")
        raise DivergedError("the loss is nan")

    run_sweep(GRID, train=diverge)
    assert sweep(*GRID, NORM) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("_without_data")
@pytest.mark.parametrize("first", [[], [NORM]], ids=["new observer", "edited observer"])
def test_resume_is_exempt(project: Project, first: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    sweep(*GRID, *first)
    project.edit("observers.py", "my_norm", "weight_norm")
    monkeypatch.setattr("llama_c4.launch.training.train_in_sweep", lambda config, inputs: 0)
    record = name_record(read_sweep([*GRID, NORM]).jobs)
    assert resume_sweep([*GRID, NORM], record, [None, None]) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("_without_data")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("command", [GRID, SEARCH], ids=["grid", "search"])
@pytest.mark.parametrize(("fix", "num_trained"), [(ACCEPT, 0), (RESTART, 2)])
def test_an_edit_of_an_observer_stops_a_sweep_until_a_printed_fix(
    project: Project, command: list[str], fix: str, num_trained: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert sweep(*command, NORM) == 2
    project.edit("observers.py", "class Norm:", "class Norm:  # a comment")
    assert sweep(*command, NORM) == 0

    project.edit("observers.py", "my_norm", "weight_norm")
    with pytest.raises(ConfigError, match=f"(?s)observers.Norm.*{fix}"):
        sweep(*command, NORM)
    assert sweep(*command) == 0
    assert sweep(*command, NORM, "run.on_finished=skip") == 0
    assert capsys.readouterr().err.count("before an edit of") == 1

    assert sweep(*command, NORM, fix) == num_trained
    assert sweep(*command, NORM) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("_without_data")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("is_stored", [False, True])
def test_a_search_stops_and_its_printed_fixes_work(is_stored: bool) -> None:
    search = [*SEARCH, *STORAGE] if is_stored else SEARCH
    assert sweep(*search) == 2
    with pytest.raises(ConfigError, match=r"observers\.Norm.*run\.on_finished=skip") as error:
        sweep(*search, NORM)
    assert sweep(*search, NORM, "run.on_finished=skip") == 0

    fix = NEW_STUDY if is_stored else ["run.on_finished=restart"]
    assert ("restart" in str(error.value)) != is_stored
    assert all(override.partition("=")[0] in str(error.value) for override in fix)
    assert sweep(*search, NORM, *fix) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("_without_data")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_an_edit_of_an_observer_stops_a_stored_search(project: Project) -> None:
    search = [*SEARCH, *STORAGE, NORM]
    assert sweep(*search) == 2
    project.edit("observers.py", "my_norm", "weight_norm")
    with pytest.raises(CheckpointError, match=f"(?s)observers.Norm.*{ACCEPT}.*study_name"):
        sweep(*search)
    assert sweep(*search, *NEW_STUDY) == 2
    assert sweep(*search, ACCEPT) == 0
    assert sweep(*search) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("_without_data")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("command", [["optim.lr=0.01"], [*SEARCH, "hydra.sweeper.n_trials=1"]], ids=["grid", "search"])
def test_only_an_explicit_skip_accepts_an_edited_observer(
    project: Project, command: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert sweep(*command, NORM) == 1
    project.edit("observers.py", "my_norm", "weight_norm")
    with pytest.raises(ConfigError, match=r"observers\.Norm"):
        sweep(*command, NORM)
    capsys.readouterr()
    assert sweep(*command, NORM, "dynamics.norms=5", "run.on_finished=skip") == 0
    warning = capsys.readouterr().err
    assert "before an edit of" in warning and "dynamics.norms=5" in warning


@pytest.mark.slow
@pytest.mark.usefixtures("_without_data")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_stored_search_checks_the_trials_that_it_does_not_propose_again(monkeypatch: pytest.MonkeyPatch) -> None:
    storage = optuna.storages.InMemoryStorage()  # a database takes longer to create than this test to run
    monkeypatch.setattr("optuna.storages.get_storage", lambda location: storage)
    search = [*SEARCH, *STORAGE, "hydra.sweeper.n_trials=1"]
    assert sweep(*search) == 1
    with pytest.raises(ConfigError, match=r"observers\.Norm.*study_name"):
        sweep(*search, NORM)
