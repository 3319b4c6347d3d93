"""A submission names its W&B project, and warns if its jobs cannot log."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from llama_c4.launch.workload import Workload
from llama_c4.log import log_once
from llama_c4.run.sweep import plan_sweep
from tests.launch.job_arrays import make_array
from tests.micro_run import micro_overrides
from tests.storage.metrics.wandb.environment import set_variables

SLURM = ["hydra/launcher=submitit_slurm", "hydra.launcher.detach=true"]
SETTINGS = ".config/wandb/settings"


@pytest.fixture(autouse=True)
def empty_home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("NETRC", raising=False)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def report(capsys):
    def report(*overrides, launcher="slurm", **resources):
        log_once.cache_clear()
        runs = {"a": plan_sweep(["logger=wandb", *overrides])}
        arrays = [make_array("a", 1, "steps", **resources)]
        Workload(runs=runs, outputs=Path(), launcher=launcher, arrays=arrays).report_wandb()
        return "".join(capsys.readouterr())

    return report


@pytest.fixture
def run_command(capsys):
    def run(*args):
        log_once.cache_clear()
        assert main(list(args)) == 0
        return "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize(
    ("files", "warns"),
    [
        ({}, True),
        ({".netrc": "machine api.wandb.ai login user password k"}, False),
        ({".netrc": "machine api.forge.coreweave.com\r\n  login user\r\n  password k\r\n"}, False),
        ({"_netrc": "default login user password k"}, False),
        ({".netrc": "# wandb\nmachine git.test login wandb password k"}, True),
        ({".netrc": "not a netrc file", SETTINGS: "not a settings file"}, True),
        ({".netrc": "machine lab.test:80 password k", SETTINGS: "[default]\nbase_url = http://lab.test:80"}, False),
        ({".netrc": "machine api.wandb.ai password k", SETTINGS: "[default]\nbase_url = http://lab.test"}, True),
        ({"wandb/settings": "[default]\nmode = offline"}, False),
    ],
)
def test_the_login_is_found_where_wandb_looks(report, files, warns):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    assert ("wandb login" in report()) == warns


@pytest.mark.release
@pytest.mark.parametrize("has_own_server", [False, True])
def test_no_warning_after_the_real_login(report, wandb_server, monkeypatch, has_own_server):
    monkeypatch.delenv("WANDB_API_KEY")
    monkeypatch.delenv("WANDB_BASE_URL")
    assert "wandb login" in report()
    options = ["--host", wandb_server.url] if has_own_server else ["--no-verify"]
    proxies = dict.fromkeys(("https_proxy", "HTTPS_PROXY"), wandb_server.url)  # no request leaves the machine
    subprocess.run([sys.executable, "-m", "wandb", "login", *options, "0" * 40], env=os.environ | proxies, check=True)
    assert "wandb login" not in report()


@pytest.mark.parametrize(
    "resources",
    [
        {"setup": ["export WANDB_API_KEY=$(cat key)"]},
        {"setup": ["wandb login $(cat key)"]},
        {"setup": ["wandb offline"]},
        {"environment": {"any": {"WANDB_MODE": "offline"}}},
        {"additional_parameters": {"export": "ALL,WANDB_API_KEY=k"}},
    ],
)
def test_the_launcher_may_supply_the_key_or_the_mode(report, resources):
    shown = report(**resources)
    assert "project llama-c4" in shown and "warning" not in shown


@pytest.mark.parametrize("line", ["export WANDB_CONFIG_DIR=/a", "export WANDB_MODE='online'", "# WANDB_API_KEY=k"])
def test_other_variables_do_not_hide_a_missing_login(report, monkeypatch, line):
    set_variables(monkeypatch, cache_dir="cache")
    assert "wandb login" in report(setup=[line], additional_parameters={"export": "PATH"})


def test_the_login_is_checked_for_the_jobs_server(report):
    Path(".netrc").write_text("machine lab.test password k")
    assert "wandb login" not in report(setup=["export WANDB_BASE_URL=http://lab.test"])
    assert "wandb login" in report(setup=["export WANDB_BASE_URL=http://other.test"])


def test_the_project_and_the_mode_are_named_unless_wandb_is_off(report, monkeypatch):
    set_variables(monkeypatch, mode="offline", project="mine")
    assert report() == "W&B: project mine, offline\n"
    assert "project my lab," in report(setup=["export WANDB_PROJECT='my lab'"])
    assert report("logging.wandb.mode=off") == ""


@pytest.mark.parametrize("mode", ["offline", "disabled"])
def test_dropped_variables_are_named_without_their_values(report, monkeypatch, mode):
    set_variables(monkeypatch, mode=mode, api_key="secret")
    shown = report(additional_parameters={"export": "PATH"}, setup=["export WANDB_MODE=${WANDB_MODE:-online}"])
    assert "WANDB_API_KEY, WANDB_MODE" in shown and "secret" not in shown
    assert "warning" not in report(additional_parameters={"export": "WANDB_MODE,WANDB_API_KEY"})
    assert "warning" not in report(additional_parameters={"export": "PATH"}, launcher="local")


@pytest.mark.slow
@pytest.mark.parametrize("has_key", [False, pytest.param(True, marks=pytest.mark.release)])
@pytest.mark.parametrize("kind", ["sweep", "campaign", pytest.param("study", marks=pytest.mark.release)])
def test_every_submission_and_its_resume_check_the_login(fake, micro_cache, run_command, kind, has_key):
    overrides = [text for text in micro_overrides(micro_cache, Path()) if not text.startswith("run.")]
    stages = {"only": {"axes": {"optim.lr": [0.1, 0.2]}}}
    Path("c.yaml").write_text(yaml.safe_dump({"name": "c", "overrides": overrides, "seeds": [1], "stages": stages}))
    commands = {
        "sweep": ["train", "-m", *overrides, "optim.lr=0.1,0.2"],
        "campaign": ["campaign", "c.yaml"],
        "study": ["tune", *overrides, "optim.beta2=0.9,0.99", "--no-speedup"],
    }
    key = ["+hydra.job.env_set.WANDB_API_KEY=k"] if has_key else []
    submitted = run_command(*commands[kind], "logger=wandb", *SLURM, *key)
    run_command("cancel", "outputs")
    resumed = run_command("resume", "outputs")
    for shown in (submitted, resumed):
        assert shown.count("project llama-c4, online") == 1 and ("wandb login" in shown) != has_key


@pytest.mark.slow
def test_preflight_checks_the_login_of_a_single_run(micro_cache, tmp_path, run_command):
    assert "wandb login" in run_command("preflight", *micro_overrides(micro_cache, tmp_path), "logger=wandb")
