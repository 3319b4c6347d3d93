"""Precedence of explicit settings, WANDB_* variables, stored values and defaults."""

import random
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from llama_c4.config.composition.hydra_compose import compose_hydra, use_as_hydra_config
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.launch.campaign.candidates import adapt_to_campaign
from llama_c4.run.compose import compose_config
from llama_c4.run.loggers import check_loggers
from llama_c4.run.wandb_agent import is_standalone_call
from llama_c4.storage.metrics.wandb.run_identity import (
    WandbRun,
    build_init_arguments,
    read_tags,
    read_variable,
    resolve_run,
    save_run,
)
from tests.storage.metrics.wandb.environment import set_variables


def resolve(folder, *overrides):
    return resolve_run(compose_config(overrides).logging.wandb, folder, run_id="abc", standalone=True)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "run").mkdir()
    return tmp_path / "run"


@pytest.mark.parametrize(
    ("overrides", "variables", "mode"),
    [
        ([], {}, None),
        ([], {"project": "p", "mode": ""}, None),
        ([], {"mode": "offline"}, "offline"),
        ([], {"sweep_id": "s"}, "online"),
        (["logger=wandb"], {}, "enabled"),
        (["logger=wandb"], {"mode": "dryrun"}, "offline"),
        (["logger=wandb"], {"mode": "disabled"}, None),
        (["logger=none"], {"mode": "online"}, None),
        (["logging.wandb.mode=online"], {"mode": "offline"}, "online"),
    ],
)
def test_mode_precedence(folder, monkeypatch, overrides, variables, mode):
    set_variables(monkeypatch, **variables)
    assert resolve(folder, *overrides) == (mode and WandbRun(id="abc", mode=mode, sweep_id=variables.get("sweep_id")))


def test_wandb_init_selects_the_project_of_runs_that_have_not_logged(folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("wandb").mkdir()
    Path("wandb/settings").write_text("[default]\nproject = paper\nentity = team\n")
    assert resolve(folder, "logger=wandb").address == ("team", "paper", "abc")
    set_variables(monkeypatch, project="variable")
    assert resolve(folder, "logger=wandb").project == "variable"
    save_run(folder, WandbRun(id="abc", mode="online"))
    assert resolve(folder).address == (None, "llama-c4", "abc")


def test_explicit_settings_beat_variables_even_with_the_default_value(folder, monkeypatch):
    set_variables(monkeypatch, mode="offline", project="007", entity="e", run_group="g", tags="1e5, lr=3,")
    run = resolve(folder)
    assert (run.project, run.entity, run.group, run.tags) == ("007", "e", "g", ("1e5", "lr=3"))
    run = resolve(folder, *(f"logging.wandb.{s}" for s in ("project=llama-c4", "entity=x", "group=y", "tags=[z]")))
    assert (run.project, run.entity, run.group, run.tags) == ("llama-c4", "x", "y", ("z",))


def test_group_variable_beats_the_campaign_group(folder, monkeypatch):
    set_variables(monkeypatch, run_group="mine")
    assert adapt_to_campaign(compose_config([]), folder, group="campaign/stage").logging.wandb.group == "mine"


def test_variables_do_not_move_a_resumed_run(folder, monkeypatch):
    save_run(folder, stored := WandbRun(id="first", mode="offline", project="p", tags=("a",), name="n"))
    set_variables(monkeypatch, run_id="second", project="q", entity="e")
    assert resolve(folder) == stored
    assert resolve(folder, "logging.wandb.project=r").address == (None, "r", "first")


def test_run_of_an_earlier_release_keeps_its_project_and_id(folder, monkeypatch):
    saved = compose_config(["logging.wandb.mode=online", "logging.wandb.project=llama-c4"])
    (folder / "config.yaml").write_text(to_yaml(saved))
    (folder / "wandb" / "run-20260101_120000-abc").mkdir(parents=True)
    set_variables(monkeypatch, run_id="other", project="other", entity="lab")
    assert resolve(folder, "logging.wandb.mode=online").address == ("lab", "llama-c4", "abc")


def test_python_call_is_not_standalone_inside_a_multirun_or_wandb_run(monkeypatch):
    assert is_standalone_call()
    with use_as_hydra_config(compose_hydra(["hydra.mode=MULTIRUN"])):
        assert not is_standalone_call()
    monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(run=object()))
    assert not is_standalone_call()


def test_loop_over_runs_does_not_share_a_run_id(folder, monkeypatch):
    set_variables(monkeypatch, mode="offline", run_id="mine")
    save_run(folder, resolve(folder))
    assert (resolve(folder).id, resolve(folder.with_name("next")).id) == ("mine", "mine-abc")


def test_sweep_parameters_do_not_replace_logged_settings(folder):
    config = {"model": {"num_layers": 2}, "optim": {"lr": 0.1, "eps": 1.0}}
    run = WandbRun(id="a", mode="online", parameters={"model": "20m", "optim": {"lr": "1e-1"}, "optim.eps": 1})
    assert build_init_arguments(folder, run, config)["config"] == {
        "model": "20m",
        "model_config": {"num_layers": 2},
        "optim": {"lr": "1e-1", "eps": 1.0},
        "optim.eps": 1,
    }


@pytest.mark.parametrize(
    ("name", "value"),
    [("MODE", "of"), ("PROJECT", "lab/p"), ("RUN_ID", "a:b"), ("TAGS", "x" * 65), ("SWEEP_PARAM_PATH", "gone.yaml")],
)
def test_invalid_variable_is_rejected_unless_wandb_is_off(monkeypatch, name, value):
    pytest.importorskip("wandb")
    set_variables(monkeypatch, sweep_id="s", **{name: value})
    with pytest.raises(ConfigError, match=f"WANDB_{name}={value}"):
        check_loggers(compose_config([]).logging)
    check_loggers(compose_config(["logger=none"]).logging)


@pytest.mark.parametrize(
    ("key", "value"),
    [("tags", f"[a,{'x' * 65}]"), ("tags", "['']"), ("project", "lab/p"), ("project", "p" * 129)],
    ids=["long tag", "empty tag", "slash", "long project"],
)
def test_setting_that_wandb_rejects_stops_a_new_run_but_not_a_stored_run(folder, key, value):
    wandb = pytest.importorskip("wandb")
    override = f"logging.wandb.{key}={value}"
    (folder / "config.yaml").write_text(to_yaml(compose_config(["logger=wandb", override])))
    logging = load_config(folder).logging
    with pytest.raises((ValueError, wandb.errors.UsageError)):
        wandb.Settings(project=logging.wandb.project, run_tags=logging.wandb.tags)

    with pytest.raises(ConfigError, match=rf"logging\.wandb\.{key}="):
        check_loggers(logging)
    check_loggers(logging, resumes=True)
    check_loggers(compose_config(["logger=none", override]).logging)


def test_settings_at_the_limits_of_wandb_are_accepted():
    wandb = pytest.importorskip("wandb")
    overrides = ["logger=wandb", f"logging.wandb.project={'p' * 128}", f"logging.wandb.tags=[{'x' * 64},a/b]"]
    logging = compose_config(overrides).logging
    check_loggers(logging)
    assert wandb.Settings(project=logging.wandb.project, run_tags=logging.wandb.tags).run_tags == ("x" * 64, "a/b")


def test_accepted_variables_are_valid_for_wandb(monkeypatch):
    wandb, generator, accepted = pytest.importorskip("wandb"), random.Random(0), 0
    for _ in range(300):
        text = "".join(generator.choices("ab1é -_=.,:;/#?%'\\", k=generator.randrange(4))) * generator.choice([1, 70])
        set_variables(monkeypatch, project=text, run_id=text, tags=text)
        try:
            wandb.Settings(project=read_variable("project"), run_id=read_variable("id"), run_tags=read_tags())
        except ConfigError:
            continue
        accepted += 1
    assert 50 < accepted < 250


def test_wandb_logger_requires_the_package(monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ConfigError, match="pip install wandb"):
        check_loggers(compose_config(["logger=wandb"]).logging)


@pytest.mark.parametrize("text", ["", "[]", '{"id": 1}'])
def test_corrupt_stored_run_is_named(folder, text):
    (folder / "wandb.json").write_text(text)
    with pytest.raises(CheckpointError, match=r"wandb\.json"):
        resolve(folder)
