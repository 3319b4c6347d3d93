"""`resume` continues a stopped sweep or search as it started, although a default has changed in between."""

import json
import signal
from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from llama_c4.storage.metrics.logger import RunLogger
from tests.micro_run import DATA, SHAPE

GRID = ["optim.lr=0.01,0.02,0.03"]
SEARCH = ["hydra/sweeper=optuna", "hydra.sweeper.n_trials=3", "optim.lr=interval(0.01,0.03)"]
STORAGE = "hydra.sweeper.storage=sqlite:///study.db"
UPDATES = 4

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture
def command(micro_cache, tmp_path, monkeypatch):
    """The arguments of a sweep whose defaults come from the file that `write_defaults` writes."""
    monkeypatch.chdir(tmp_path)
    write_defaults({})
    budget = ["training.total_tokens=512", "training.epoch_tokens=512", "training.batch_tokens=128"]
    machine = ["runtime=cpu", "runtime.threads=1", "logging.progress=off", f"data.cache_dir={micro_cache}"]
    others = ["lr_schedule.warmup_steps=2", "logging.log_every=1"]
    return ["train", "-m", "--config-dir=conf", "experiment=defaults", *SHAPE, *DATA, *budget, *machine, *others]


def write_defaults(settings):
    path = Path("conf/experiment/defaults.yaml")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("# @package _global_\n" + yaml.safe_dump({"evaluation": {"subset_blocks": 16}, **settings}))


def run_until_second_job(arguments):
    """Run a sweep, and stop it after two updates of its second job."""
    log_update = RunLogger.log_update
    calls = []

    def log_and_stop(*args, **kwargs):
        calls.append(None)
        if len(calls) == UPDATES + 2:
            signal.raise_signal(signal.SIGTERM)
        return log_update(*args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RunLogger, "log_update", log_and_stop)
        assert main(arguments) == 75


def read_losses(folder):
    """Map each finished run's name to its final loss and the losses of its periodic validations."""
    losses = {}
    for path in Path(folder).glob("*/result.json"):
        records = map(json.loads, path.with_name("metrics.jsonl").read_text().splitlines())
        validation_losses = [record["loss"] for record in records if record["kind"] == "validation"]
        assert validation_losses
        losses[path.parent.name] = (json.loads(path.read_text())["loss"], *validation_losses)
    return losses


def count_attempts(folder):
    return sorted(len(path.read_text().splitlines()) for path in Path(folder).glob("*/lineage.jsonl"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("axes", "changed"),
    [
        (GRID, {"optim": {"weight_decay": 0.5}, "model": {"qk_norm": True}}),
        pytest.param(GRID, {"evaluation": {"subset_blocks": 8}}, marks=pytest.mark.slow),
        pytest.param(GRID, {"evaluation": {"subset_blocks": 16, "full_at_end": False}}, marks=pytest.mark.slow),
        pytest.param([*GRID, "hydra/launcher=debug"], {"optim": {"beta2": 0.9}}, marks=pytest.mark.slow),
        pytest.param(SEARCH, {"optim": {"beta2": 0.9}}, marks=pytest.mark.slow),
        pytest.param([*SEARCH, STORAGE], {"optim": {"beta2": 0.9}}, marks=pytest.mark.slow),
    ],
    ids=["grid", "evaluation", "final-evaluation", "queue", "search", "stored-search"],
)
def test_a_resumed_sweep_ends_with_the_losses_of_an_uninterrupted_one(command, axes, changed):
    if SEARCH[0] in axes:
        pytest.importorskip("optuna")
    assert main([*command, *(axis for axis in axes if axis != STORAGE), "run.output_dir=whole"]) == 0
    run_until_second_job([*command, *axes])
    write_defaults(changed)

    assert main(["resume", "outputs"]) == 0

    expected = read_losses("whole")
    resumed = read_losses("outputs")
    assert count_attempts("outputs") == [1, 1, 2]
    if STORAGE in axes:  # a stored study reseeds its sampler, so its new trial is another
        assert len(resumed.items() & expected.items()) == 2
        assert all("b2_0.98" in name for name in resumed)
    else:
        assert resumed == expected


@pytest.mark.slow
@pytest.mark.parametrize("changed", [{"optim": {"beta2": 0.9}}, {"optim": {"weight_decay": 0.5, "lr": -1}}])
def test_started_runs_resume_if_the_command_cannot_be_repeated(command, changed, capsys):
    axes = ["optim=adamw,muon,sgd"]  # SGD has no beta2
    assert main([*command, *axes, "run.output_dir=whole"]) == 0
    run_until_second_job([*command, *axes])
    write_defaults(changed)

    assert main(["resume", "outputs"]) == 2

    started = {name: losses for name, losses in read_losses("whole").items() if "-sgd-" not in name}
    assert read_losses("outputs") == started
    assert count_attempts("outputs") == [1, 2]
    assert "restore the earlier settings" in capsys.readouterr().err

    write_defaults({})
    assert main(["resume", "outputs"]) == 0
    assert read_losses("outputs") == read_losses("whole")


@pytest.mark.slow
@pytest.mark.parametrize("changed", [{"evaluation": {"context_length": 8}}, {"optim": {"weight_decay": 0.5}}])
def test_a_started_run_keeps_a_setting_that_only_its_own_file_has_changed(command, changed):
    other_file = Path("conf/experiment/other.yaml")
    other_file.write_text("# @package _global_\noptim: {weight_decay: 0.2}\n")
    command = [argument for argument in command if argument != "experiment=defaults"]
    axes = ["experiment=other,defaults"]
    assert main([*command, *axes, "run.output_dir=whole"]) == 0
    run_until_second_job([*command, *axes])
    write_defaults(changed)

    assert main(["resume", "outputs"]) == 0
    assert read_losses("outputs") == read_losses("whole")
