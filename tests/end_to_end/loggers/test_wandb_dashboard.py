"""What the real wandb sends about a job and its end, with the default waiting times."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from llama_c4 import __version__
from llama_c4.commands.main import main
from llama_c4.launch.job_folder import JobFolder
from llama_c4.launch.paths import JobPaths
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.storage.metrics.wandb.run_identity import read_run
from tests.end_to_end.runs import StopAt
from tests.launch.job_arrays import wait_until
from tests.micro_run import UNSTABLE, micro_overrides

pytestmark = pytest.mark.slow

SLURM = ["hydra/launcher=submitit_slurm", "hydra.launcher.detach=true"]
CALLBACKS = "tests.end_to_end.loggers.callbacks"


def test_a_slow_server_gets_the_final_loss_before_the_run_returns(micro_cache, tmp_path, wandb_server, capsys):
    log = tmp_path / "micro/run.log"

    class WaitsForWandb(StopAt):
        @property
        def requested(self):
            wait_until(lambda: wandb_server.runs or not log.exists())
            return False

    def accept_rows_during_the_longer_wait():
        wait_until(lambda: log.exists() and " seconds " in log.read_text())
        wandb_server.accepts_rows.set()

    wandb_server.accepts_rows.clear()
    config = compose_config([*micro_overrides(micro_cache, tmp_path), "logger=wandb"])
    with ThreadPoolExecutor() as pool:
        accepting = pool.submit(accept_rows_during_the_longer_wait)
        assert run_training(config, stop=WaitsForWandb(None)) == 0
        (run,) = wandb_server.runs
        assert wandb_server.ends[run] == [(0, "finished", False)]
    accepting.result()

    result = json.loads((tmp_path / "micro/result.json").read_text())
    summary = json.loads(wandb_server.summaries[run])
    assert (summary["final_validation/loss"], summary["tokens"]) == (result["loss"], 2240)
    expected = {"llama_c4": __version__, "parameters": result["num_parameters"], "ranks": 1, "precision": "float32"}
    assert wandb_server.read_config(run)["environment"].items() >= expected.items()
    assert wandb_server.runs[run]["program"] == "llama-c4 train"
    out, err = capsys.readouterr()
    link = f"{wandb_server.url}/lab/llama-c4/runs/{run}"
    assert link in err and link in log.read_text() and "W&B" not in out


@pytest.mark.parametrize("details", [False, True])
def test_the_server_gets_no_secrets(fake, warm_jobs, micro_cache, tmp_path, wandb_server, details):
    overrides = [*micro_overrides(micro_cache, tmp_path), "logger=wandb", f"logging.wandb.details={details}"]
    overrides += [f"+callbacks.crash._target_={CALLBACKS}.Crash", "hydra.output_subdir=null"]
    secrets = ["+hydra.job.env_set.A=hunter2-env", "hydra.launcher.setup=['export B=hunter2-setup']"]
    assert main(["train", "-m", *overrides, *SLURM, "hydra.launcher.use_srun=false", *secrets]) == 0
    variables = {"SLURM_JWT": "hunter2-jwt", "SLURM_JOB_ID": "1"}
    subprocess.run(["bash", fake.folder / "1.sh"], env=os.environ | variables)

    run = read_run(tmp_path / "micro").id
    wait_until(lambda: wandb_server.ends[run])
    assert wandb_server.ends[run] == [(1, "failed", False)]
    assert wandb_server.read_config(run)["environment"]["slurm_job_id"] == "1"
    assert b"hunter2" not in wandb_server.received and b"process.py" not in wandb_server.received
    for text in (b"Traceback", b"a planted crash", b"runtime.threads=1"):
        assert (text in wandb_server.received) == details
    assert ("logging.wandb.details=true" in wandb_server.logs[run]) != details


@pytest.mark.release
@pytest.mark.slurm
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_slurm_sweep_shows_each_state_and_link(slurm, micro_cache, tmp_path, wandb_server, monkeypatch, ranks):
    monkeypatch.setenv("WANDB_X_FILE_STREAM_TRANSMIT_INTERVAL", "0.5")
    overrides = [*micro_overrides(micro_cache, tmp_path), *UNSTABLE, "logging.progress=auto", "logger=wandb"]
    overrides += ["training.total_tokens=8000", "training.batch_tokens=32", "training.micro_batch_size=1"]
    overrides += [f"+callbacks.hold._target_={CALLBACKS}.Hold", f"+callbacks.hold.gate={tmp_path}/${{run.name}}.open"]
    overrides += ["run.name=job${hydra:job.num}", "optim.lr=0.001,1e9,0.002", f"hydra.launcher.tasks_per_node={ranks}"]
    (tmp_path / "job0.open").touch()
    assert main(["train", "-m", *overrides, *SLURM, "hydra.launcher.cpus_per_task=1"]) == 0
    (folder,) = tmp_path.glob("sweeps/slurm-*")
    job_ids = [status.job for status in JobFolder(folder).statuses]
    wait_until(lambda: len(wandb_server.runs) == 3)
    runs = [read_run(tmp_path / f"job{index}").id for index in range(3)]
    finished, diverged, requeued = runs

    wait_until(lambda: wandb_server.ends[finished] and wandb_server.ends[diverged])
    assert wandb_server.ends[finished] == [(0, "finished", False)]
    assert wandb_server.ends[diverged] == [(1, "diverged", False)]
    wait_until(lambda: wandb_server.read_state(requeued) == "training" and wandb_server.rows[requeued])
    slurm.run("scancel", "--signal=USR2", job_ids[2])
    wait_until(lambda: wandb_server.ends[requeued])
    assert wandb_server.ends[requeued] == [(75, "interrupted", True)]
    wait_until(lambda: wandb_server.read_state(requeued) == "training")
    (tmp_path / "job2.open").touch()
    wait_until(
        lambda: [status.state for status in JobFolder(folder).statuses] == ["succeeded", "diverged", "succeeded"]
    )
    assert wandb_server.ends[requeued][1:] == [(0, "finished", False)]

    for index, run in enumerate(runs):
        assert f"/runs/{run}" in JobPaths(folder, "sweep", index).log.read_text()
        environment = wandb_server.read_config(run)["environment"]
        assert (environment["slurm_job_id"], environment["ranks"]) == (job_ids[index], ranks)
