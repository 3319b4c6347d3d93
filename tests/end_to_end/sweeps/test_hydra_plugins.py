"""Sweepers and launchers together, with real training and the real plugins."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from llama_c4.launch.sweeps.sweep import read_sweep
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.launch.campaign.slots import write_run
from tests.launch.job_arrays import wait_until
from tests.launch.slurm.fake_slurm import FakeSlurm
from tests.launch.slurm.submissions import row
from tests.micro_run import UNSTABLE
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

pytest.importorskip("hydra_plugins.hydra_optuna_sweeper")
pytest.importorskip("hydra_plugins.hydra_joblib_launcher")

SEARCH = ["hydra/sweeper=optuna", "optim.lr=tag(log,interval(1e-4,1e-2))"]
CALLBACK = """
from hydra.experimental.callback import Callback

class Recorder(Callback):
    def record(self, event):
        with open("events", "a") as file:
            print(event, file=file)
    def on_multirun_start(self, config, **kwargs):
        self.record("start")
    def on_job_end(self, config, job_return, **kwargs):
        self.record(config.hydra.job.num)
    def on_multirun_end(self, config, **kwargs):
        self.record("end")
"""


@pytest.fixture(autouse=True)
def _working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def count_attempts():
    return [len(path.read_text().splitlines()) for path in Path("runs").glob("*/lineage.jsonl")]


@release_after_first_case
@pytest.mark.parametrize("launcher", ["basic", "packed", "debug", "submitit_local", "joblib hydra.launcher.n_jobs=1"])
@pytest.mark.usefixtures("warm_jobs")
def test_a_search_survives_divergence_and_resumes_with_every_launcher(launcher, micro):
    space = ["hydra/sweeper=optuna", "hydra/sweeper/sampler=grid", "optim.lr=1e30,2e-3"]
    command = ["train", "-m", *micro, *UNSTABLE, *space, *f"hydra/launcher={launcher}".split()]
    assert main(command) == main(command) == 0
    assert count_attempts() == [1, 1]
    (result,), (summary,) = Path("runs").glob("micro-*/result.json"), Path("runs").rglob("optimization_results.yaml")
    assert yaml.safe_load(summary.read_text())["best_value"] == json.loads(result.read_text())["loss"]
    assert list(Path().iterdir()) == [Path("runs")]


def test_a_detached_search_submits_each_batch_once(micro, tmp_path, monkeypatch):
    slurm = FakeSlurm(tmp_path)
    slurm.install()
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    launcher = ["hydra/launcher=submitit_slurm", "hydra.launcher.partition=gpu", "hydra.launcher.detach=true"]
    command = ["train", "-m", *micro, *SEARCH, *launcher]
    assert main(command) == 0
    first, second = sorted(Path("runs/sweeps").rglob("configs/00?.yaml"))
    write_run(load_config(first), 3.0)
    (folder,) = Path("runs/sweeps").glob("slurm-*")
    slurm.set_output("squeue", row(folder, "1_0", "RUNNING") + row(folder, "1_1", "RUNNING"))
    assert main(command) == 0 and len(slurm.scripts()) == 1
    write_run(load_config(second), "diverged")
    assert main(command) == 0
    assert [script["partition"] for script in slurm.scripts()] == ["gpu", "gpu"]


@pytest.mark.release
@pytest.mark.slurm
@pytest.mark.usefixtures("warm_jobs")
def test_a_search_runs_on_a_real_slurm(slurm, micro, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    launcher = ["hydra/launcher=submitit_slurm", "hydra.launcher.cpus_per_task=1"]
    command = ["train", "-m", *micro, *SEARCH, *launcher, "hydra.sweeper.n_trials=2", "hydra.sweeper.n_jobs=1"]
    assert main(command) == main(command) == 0
    assert count_attempts() == [1, 1]


def test_preflight_and_missing_data_write_nothing(micro, capsys):
    assert len(read_sweep([*micro, *SEARCH, "hydra.sweeper.n_trials=37"]).jobs) == 37
    assert main(["preflight", "-m", *micro, *SEARCH]) == 0
    assert main(["train", "-m", *micro, *SEARCH, "data.cache_dir=missing"]) == 2
    assert "llama-c4 prepare" in capsys.readouterr().err and not list(Path().iterdir())


@pytest.mark.parametrize(
    "launcher", ["basic", pytest.param("joblib hydra.launcher.n_jobs=2", marks=pytest.mark.release)]
)
def test_a_grid_reports_failures_and_fires_each_callback_once(launcher, micro, train, tmp_path):
    Path("recorder.py").write_text(CALLBACK)
    grid = [*micro, *UNSTABLE, "run.name=null", "optim.lr=1e30,2e-3"]
    callback = "+hydra.callbacks.recorder._target_=recorder.Recorder"
    done = train("-m", *grid, callback, *f"hydra/launcher={launcher}".split(), cwd=tmp_path)
    assert done.returncode == 1 and "1 of 2 jobs" in done.stderr, done.stderr
    start, *jobs, end = Path("events").read_text().split()
    assert (start, sorted(jobs), end) == ("start", ["0", "1"], "end")
    assert {load_config(path) for path in Path("runs").iterdir()} == {job.config for job in read_sweep(grid).jobs}
    assert {path.name for path in Path().iterdir()} <= {"recorder.py", "__pycache__", "events", "runs"}


@release_after_first_case
@pytest.mark.parametrize(
    ("send", "number", "code"),
    [(os.kill, signal.SIGTERM, 75), (os.killpg, signal.SIGINT, 130)],
)
def test_a_signal_lets_joblib_workers_save_and_starts_no_further_job(send, number, code, micro):
    endless = ["data.fixed_tokens=560", "training.total_tokens=56000000", "training.epoch_tokens=56000000"]
    grid = ["run.name=null", "optim.lr=1e-3,2e-3,3e-3", "hydra/launcher=joblib", "hydra.launcher.n_jobs=2"]
    command = [sys.executable, str(ROOT / "train.py"), "-m", *micro, *endless, *grid]
    process = subprocess.Popen(command, env=quiet_environment(), start_new_session=True)
    try:
        wait_until(lambda: len(count_attempts()) == 2 or process.poll() is not None)
        send(process.pid, number)
        assert process.wait() == code
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
    states = [json.loads(path.read_text())["state"] for path in Path("runs").glob("*/status.json")]
    assert states == ["interrupted"] * 2


def test_max_batch_size_splits_a_grid(micro, monkeypatch):
    batches = []

    def record(jobs, **launcher):
        batches.append([(job.number, job.hydra_job_num) for job in jobs])
        return []

    monkeypatch.setattr("llama_c4.launch.sweeps.sweep.run_cluster_sweep", record)
    grid = ["run.name=null", "optim.lr=1,2,3", "hydra/launcher=debug", "hydra.sweeper.max_batch_size=2"]
    assert main(["train", "-m", *micro, *grid]) == 0
    assert batches == [[(0, 0), (1, 1)], [(0, 2)]]


@pytest.mark.parametrize(
    "overrides",
    [
        "hydra.sweeper.max_batch_size=0",
        "hydra.sweeper.max_batch_size=1 hydra/launcher=local hydra.launcher.detach=true",
        "hydra.sweeper.n_trials=3",
        "hydra.sweeper._target_=no.Such",
        "hydra.launcher.n_job=2 hydra/launcher=joblib",
        "hydra.launcher.n_jobs=0 hydra/launcher=joblib",
        "hydra.launcher.backend=threading hydra/launcher=joblib",
    ],
)
def test_unusable_plugin_settings_are_rejected_by_name(overrides, capsys):
    assert main(["train", "-m", "optim.lr=1,2", *overrides.split()]) == 2
    assert overrides.partition("=")[0] in capsys.readouterr().err


def test_another_application_is_unaffected_and_its_task_is_never_skipped():
    Path("app.py").write_text(
        "import sys, hydra\n"
        "@hydra.main(version_base=None)\n"
        "def my_task(config):\n"
        "    print([name for name in sys.modules if 'llama_c4' in name])\n"
        "my_task()\n"
    )

    def run(*overrides):
        command = [sys.executable, "app.py", "-m", *overrides]
        return subprocess.run(command, env=quiet_environment(), capture_output=True, text=True)

    assert "['hydra_plugins.llama_c4_launcher']" in run().stdout
    done = run("hydra.launcher._target_=hydra_plugins.llama_c4_launcher.LocalLauncher")
    assert done.returncode == 1 and "my_task" in done.stderr and "Traceback" not in done.stderr
