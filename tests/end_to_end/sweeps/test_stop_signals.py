"""A stop signal at any phase of a sweep, study or campaign ends the command, and no further run starts."""

import json
import pkgutil
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import StoppedError
from llama_c4.runtime.stop_signals import STOP_SIGNALS
from tests.command_line import quiet_environment
from tests.micro_run import BUDGET, DATA, SHAPE
from tests.warm_start import WarmStart

pytestmark = pytest.mark.slow

FINISHING = "llama_c4.run.lifecycle.Run._write_result"
# Phase → the function in whose first call the signal arrives, and the states of the run folders afterwards.
PHASES = {
    "planning": ("llama_c4.launch.workload.Workload.forecast", []),
    "startup": ("llama_c4.run.train.set_up_device", ["interrupted"]),
    "training": ("llama_c4.storage.metrics.logger.RunLogger.log_update", ["interrupted"]),
    "validation": ("llama_c4.run.replica.Replica._run_final_validation", ["interrupted"]),
    "finishing": (FINISHING, ["finished"]),
    "closing": ("llama_c4.run.train.release_gpu_memory", ["finished"]),
    "between runs": ("llama_c4.runtime.outcome.JobOutcome.from_exit_code", ["finished"]),
}
RATES = "optim.lr=0.01,0.02"


@pytest.fixture(autouse=True)
def _survive_unhandled_signals() -> Iterator[None]:
    """Let a signal that the command does not handle fail the test instead of killing pytest."""
    previous = {number: signal.signal(number, lambda *_: pytest.fail("unhandled signal")) for number in STOP_SIGNALS}
    yield
    for number, handler in previous.items():
        signal.signal(number, handler)


@pytest.fixture
def send_signal(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """`send_signal(target, number)` sends one signal, when the function `target` is called for the first time."""

    def patch(target: str, number: signal.Signals = signal.SIGTERM) -> None:
        function = pkgutil.resolve_name(target)
        unsent = [number]

        def send_and_call(*args, **kwargs):
            if unsent:
                signal.raise_signal(unsent.pop())
            return function(*args, **kwargs)

        monkeypatch.setattr(target, send_and_call)

    return patch


@pytest.fixture
def short(micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Overrides of a run of three updates, whose folder is below `tmp_path`."""
    monkeypatch.chdir(tmp_path)
    machine = ["runtime=cpu", "runtime.threads=1", "logging.progress=off", f"data.cache_dir={micro_cache}"]
    return [*SHAPE, *DATA, *BUDGET, "training.total_tokens=384", "training.epoch_tokens=384", *machine]


def build_command(kind: str, overrides: list[str]) -> list[str]:
    if kind == "sweep":
        return ["train", "-m", *overrides, RATES]
    if kind == "study":
        return ["tune", *overrides, "runtime.seed=1,2"]
    stages = {"first": {"axes": {"optim.lr": [0.01, 0.02]}}}
    Path("two.yaml").write_text(json.dumps({"name": "two", "overrides": overrides, "seeds": [1], "stages": stages}))
    return ["campaign", "two.yaml", "hydra/launcher=debug"]


def read_states(folder: Path = Path()) -> list[str]:
    """Return the sorted states of all runs that have started."""
    run_dirs = [path.parent for path in folder.rglob("metrics.jsonl")]
    return sorted(json.loads((run_dir / "status.json").read_text())["state"] for run_dir in run_dirs)


@pytest.mark.parametrize("kind", ["sweep", "study", "campaign"])
@pytest.mark.parametrize(
    "phase", [phase if phase == "finishing" else pytest.param(phase, marks=pytest.mark.release) for phase in PHASES]
)
def test_a_signal_at_any_phase_stops_the_command(kind, phase, short, send_signal):
    target, states = PHASES[phase]
    send_signal(target)
    assert main(build_command(kind, short)) == 75
    assert read_states() == states


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "target", "states"),
    [
        ("study", "llama_c4.tuning.jobs.advance", ["finished"]),
        ("campaign", "llama_c4.launch.campaign.jobs._advance_at_end", ["finished"]),
        ("campaign", "llama_c4.launch.campaign.jobs.write_report", ["finished", "finished"]),
    ],
)
def test_a_signal_during_a_decision_or_the_report_stops_the_command(kind, target, states, short, send_signal):
    send_signal(target)
    command = build_command(kind, short)
    assert main(command) == 75
    assert read_states() == states
    assert main(command) == 0
    assert len(list(Path().rglob("report.html"))) == 1


def test_ctrl_c_stops_only_the_command_that_got_it_and_only_if_runs_remain(short, send_signal):
    command = build_command("sweep", short)
    send_signal(FINISHING, signal.SIGINT)
    assert main(command) == 130
    assert read_states() == ["finished"]

    send_signal(FINISHING, signal.SIGINT)
    assert main(command) == 0
    assert read_states() == ["finished", "finished"]


@pytest.mark.release
@pytest.mark.parametrize(
    "overrides",
    [
        [RATES, "hydra.sweeper.max_batch_size=1"],
        [RATES, "hydra/launcher=debug"],
        [RATES, "hydra/launcher=joblib", "hydra.launcher.n_jobs=1"],
        ["model.hidden_size=8,16", "hydra/launcher=packed"],
        ["optim.lr=interval(0.01,0.02)", "hydra/sweeper=optuna", "hydra.sweeper.n_trials=2", "hydra.sweeper.n_jobs=1"],
    ],
    ids=["batches", "debug", "joblib", "packs", "search"],
)
def test_every_kind_of_sweep_stops_after_a_finishing_run(overrides, short, send_signal):
    send_signal(FINISHING, signal.SIGUSR2)
    assert main(["train", "-m", *short, *overrides]) == 75
    assert read_states() == ["finished"]


@pytest.mark.release
def test_resume_stops_after_a_finishing_run(short, send_signal):
    for name in ("a", "b"):
        send_signal(PHASES["training"][0])
        assert main(["train", *short, f"run.name={name}"]) == 75
    send_signal(FINISHING)
    assert main(["resume", "outputs"]) == 75
    assert read_states() == ["finished", "interrupted"]


def test_the_python_api_stops_a_study_and_keeps_no_flag(short, send_signal):
    send_signal(FINISHING)
    with pytest.raises(StoppedError):
        llama_c4.tune(*short, "runtime.seed=1,2")
    assert read_states() == ["finished"]

    send_signal(FINISHING)
    for name in ("a", "b"):
        llama_c4.train(llama_c4.compose(*short, f"run.name={name}"))
    assert read_states() == ["finished"] * 3


def train_and_signal_one_rank(arguments: list[str]) -> int:
    """Run a command, and send a signal to rank 1 after its first run has ended."""
    from llama_c4.config.world import read_rank_info
    from llama_c4.run import train

    if read_rank_info().rank == 1:
        train.release_gpu_memory = lambda: signal.raise_signal(signal.SIGTERM)
    return main(arguments)


def test_all_ranks_stop_if_one_gets_a_signal_while_finishing(short, warm: WarmStart, tmp_path):
    command = build_command("sweep", short)
    ranks = []
    for variables in warm.build_rank_variables(2):
        environment = quiet_environment() | variables
        ranks.append(warm.start_function(train_and_signal_one_rank, command, environment=environment, cwd=tmp_path))
    assert [rank.wait() for rank in ranks] == [75, 75], ranks[0].output()
    assert read_states() == ["finished"]
