"""Composing a run from a saved config, with `--config-path` and `--config-name`."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import recipe_identity, run_folder
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import to_yaml
from llama_c4.run.code_changes import record_run_code
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import plan_sweep

SAVED = "--config-path=run/config.yaml"


@pytest.fixture(autouse=True)
def _work_in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("run").mkdir()


def save(*overrides: str) -> RunConfig:
    config = compose_config(["run.name=mine", *overrides])
    Path("run/config.yaml").write_text(to_yaml(config))
    return config


@pytest.mark.parametrize(
    "overrides",
    [
        "experiment=demo optim=muon lr_schedule=wsd",
        "topology=packed4_awc",
        "topology=diloco",
        "experiment=speedrun_full_batch",
        "optim=normuon optim.decay_version=1",
        "optim._target_=torch.optim.SGD optim.momentum=0.9 optim.groups.head.lr_ratio=2",
        "data=files data.files=texts +callbacks.log._target_=mine.Log callbacks.log.every=[1,2]",
    ],
)
def test_saved_config_composes_to_itself(overrides: str) -> None:
    saved = save(*overrides.split())
    assert compose_config([SAVED]) == saved


def test_settings_of_the_earlier_attempt_are_dropped() -> None:
    attempt = ["run.on_finished=restart", "run.code_change=accept", "training.stop_after_minutes=1"]
    save("lr_schedule=constant", "training.extend=true", *attempt)
    assert compose_config([SAVED]) == compose_config(["lr_schedule=constant", "run.name=mine"])


@pytest.mark.slow
def test_overrides_give_new_runs_their_own_folders() -> None:
    saved = save("model=50m")
    assert compose_config([SAVED, "training.total_updates=1000"]) == compose_config(
        ["model=50m", "training.total_updates=1000"]
    )
    assert compose_config([SAVED, "run.name=null"]) == replace(saved, run=replace(saved.run, name=None))
    assert run_folder(compose_config([SAVED, "hydra.run.dir=lr/${optim.lr}"])) == Path(f"lr/{saved.optim.lr}")
    same, other = (job.config for job in plan_sweep([SAVED, "runtime.seed=42,1"]))
    assert (recipe_identity(same), run_folder(same)) == (recipe_identity(saved), run_folder(saved))
    assert run_folder(other) == run_folder(compose_config(["model=50m", "runtime.seed=1"]))


@pytest.mark.slow
def test_edited_code_gets_a_warning(tmp_path, monkeypatch, caplog) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    Path("edited_schedule.py").write_text("def constant(step):\n    return 1.0\n")
    record_run_code(save("lr_schedule._target_=edited_schedule.constant"), Path("run"), is_resumed=False)
    compose_config([SAVED])
    assert "has changed" not in caplog.text
    Path("edited_schedule.py").write_text("def constant(step):\n    return 0.25\n")
    del sys.modules["edited_schedule"]  # as in a new command
    compose_config([SAVED])
    assert "since run was trained (lr_schedule._target_=edited_schedule.constant: edited_schedule.py)" in caplog.text


@pytest.mark.slow
def test_saved_text_is_not_interpolated() -> None:
    save()
    file = Path("run/config.yaml")
    file.write_text(file.read_text().replace("output_dir: outputs", "output_dir: '${oc.env:HOME}'"))
    assert compose_config([SAVED]).run.output_dir == "${oc.env:HOME}"


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        "-cp run",
        "--config-path run --config-name config",
        "--config-dir run --config-name config",
        "-cn run/config.yaml",
        "-cp run/config.yaml",
    ],
)
def test_cfg_prints_the_saved_settings(flags: str, capsys: pytest.CaptureFixture[str]) -> None:
    save("optim.lr=0.123")
    assert main(["train", *flags.split(), "optim.beta1=0.5", "--cfg", "job"]) == 0
    optim = yaml.safe_load(capsys.readouterr().out)["optim"]
    assert (optim["lr"], optim["beta1"]) == (0.123, 0.5)


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        ("run/config.yaml", "--config-path run/config.yaml"),
        ("run", "--config-path run"),
        ("-cp run optim=muon", "KEY=VALUE"),
        ("-cp run optim._target_=torch.optim.SGD", "Remove --config-path"),
        ("-cp run -m model=20m,50m", "KEY=VALUE"),
        ("-cp run -cn other", "run/other.yaml"),
        ("-cp . -cn mine", "- train"),
        ("-cp run --resume run", "--resume"),
        ("-cp run --info", "--cfg job"),
    ],
)
def test_other_uses_get_a_hint(arguments: str, hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    save()
    Path("mine.yaml").write_text("optim: {lr: 0.1}")
    assert main(["train", *arguments.split()]) == 2
    assert hint in capsys.readouterr().err


def test_edited_file_is_read_again() -> None:
    save()
    compose_config([SAVED])
    file = Path("run/config.yaml")
    file.write_text(file.read_text().replace("beta1:", "beta_1:"))
    with pytest.raises(ConfigError, match=r"optim\.beta_1"):
        compose_config([SAVED])
