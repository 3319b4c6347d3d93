"""A user's config file keeps working when a built-in file has its name, and built-in files keep their meaning."""

from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import recipe_identity
from llama_c4.launch.campaign.definition import find_definition
from llama_c4.launch.campaign.presets import format_preset
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import plan_sweep
from tests.checkout import ROOT

TOPOLOGY = "# @package _global_\ndefaults:\n  - /topology/packed4_awc\n  - _self_\ntopology:\n  name: static_ring\n"
OPTIMIZER = "defaults:\n  - sgd\n  - _self_\nlr: 0.25\n"


@pytest.fixture(autouse=True)
def _work_in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, text):
    path = Path("conf", f"{name}.yaml")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path.absolute()


def compose(*overrides):
    return compose_config(["--config-dir=conf", *overrides])


@pytest.mark.slow
def test_the_users_file_gives_the_run_that_it_would_under_another_name(caplog):
    path = write("topology/custom", TOPOLOGY)
    write("topology/ring", TOPOLOGY)

    config = compose("topology=custom", "run.name=${hydra:runtime.choices.topology}")

    assert config.topology.name == "static_ring"
    assert recipe_identity(config) == recipe_identity(compose("topology=ring"))
    assert config.run.name == "custom"
    assert any(choice.startswith("topology=custom#") for choice in config.run.choices)
    (message,) = caplog.messages
    assert str(path) in message


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "defaults", "override"),
    [
        ("optim/mine", "[soap]", "optim=mine"),
        ("optim/mine", "[/optim/soap@_here_]", "optim=mine"),
        ("experiment/mine", "[override /optim: soap]", "experiment=mine"),
    ],
)
def test_the_users_other_files_select_it(name, defaults, override):
    write("optim/soap", OPTIMIZER)
    write(name, f"defaults: {defaults}\n")
    optim = compose(override).optim
    assert (optim.name, optim.lr) == ("sgd", 0.25)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "override"),
    [("optim/muon_modern", "recipe=modern"), ("optim/custom", "optim=soap"), ("optim/_matrix", "optim=muon")],
)
def test_built_in_files_still_include_each_other(name, override, caplog):
    path = write(name, OPTIMIZER)
    assert compose(override) == compose_config([override])
    assert f"not using {path}" in caplog.text


@pytest.mark.slow
def test_a_file_that_lists_its_own_name_extends_the_built_in_file(caplog):
    write("optim/muon_modern", "defaults: [muon_modern, _self_]\nlr: 0.25\n")
    assert compose("optim=muon_modern").optim == compose_config(["optim=muon_modern", "optim.lr=0.25"]).optim
    assert len(caplog.messages) == 1


@pytest.mark.slow
def test_the_users_model_does_not_get_the_preset_of_the_built_in_model():
    text = (ROOT / "conf/model/20m.yaml").read_text()
    write("model/custom", text)
    assert compose("model=custom").optim == compose_config(["model=20m"]).optim


@pytest.mark.slow
def test_an_unchanged_copy_counts_as_the_built_in_file(caplog):
    write("optim/muon_modern", (ROOT / "conf/optim/muon_modern.yaml").read_text())
    assert compose("optim=muon_modern") == compose_config(["optim=muon_modern"])
    assert caplog.messages == []


@pytest.mark.slow
def test_a_file_that_is_added_later_is_noticed():
    Path("conf").mkdir()
    assert compose("optim=muon_modern").optim.name == "muon"
    write("optim/muon_modern", OPTIMIZER)
    assert compose("optim=muon_modern").optim.name == "sgd"


def test_an_error_names_the_users_file_as_it_is_spelled():
    write("optim/soap", "defaults: [missing]\n")
    with pytest.raises(ConfigError, match="'optim/soap'"):
        compose("optim=soap")


@pytest.mark.slow
def test_a_sweep_and_info_select_the_users_file(capsys):
    write("optim/soap", OPTIMIZER)
    jobs = plan_sweep(["--config-dir=conf", "optim=adamw,soap"])
    assert [job.config.optim.name for job in jobs] == ["adamw", "sgd"]
    assert main(["train", "--config-dir=conf", "optim=soap", "--info", "defaults"]) == 0
    assert "optim/sgd" in capsys.readouterr().out


@pytest.mark.slow
def test_a_preset_repeats_the_run_with_and_without_the_users_file():
    path = write("topology/custom", TOPOLOGY)
    config = compose("topology=custom")
    write("experiment/best", format_preset(config, ["topology=custom"], comment=""))
    assert recipe_identity(compose("experiment=best")) == recipe_identity(config)
    path.unlink()
    assert recipe_identity(compose("experiment=best")) == recipe_identity(config)


def test_the_users_campaign_wins(caplog):
    path = write("campaign_cpu", "stages: {}\n")
    assert find_definition(Path("campaign_cpu"), [path.parent]) == path
    assert str(path) in caplog.text
