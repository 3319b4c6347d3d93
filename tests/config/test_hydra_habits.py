"""Configurations and calls that Hydra users write by habit."""

import hydra
import pytest
from hydra.core.global_hydra import GlobalHydra
from hydra.core.utils import JobRuntime

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.compose import parse_config
from llama_c4.config.errors import ConfigError
from llama_c4.config.sweep import plan_sweep


def write_config(folder, name, text):
    path = folder / f"{name}.yaml"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return f"--config-dir={folder}"


def test_compose_preserves_the_callers_hydra(tmp_path):
    write_config(tmp_path, "app", "answer: 42")
    write_config(tmp_path, "experiment/broken", "optim: [")
    folder = write_config(tmp_path, "experiment/lab", "optim: {lr: 0.25}")
    with hydra.initialize_config_dir(str(tmp_path), job_name="caller", version_base="1.2"):
        assert llama_c4.compose(folder, "experiment=lab").optim.lr == 0.25
        with pytest.raises(ConfigError):
            llama_c4.compose(folder, "experiment=broken")
        assert hydra.compose("app").answer == 42
        assert (JobRuntime().get("name"), str(hydra.version.getbase())) == ("caller", "1.2")
    assert not GlobalHydra.instance().is_initialized()


@pytest.mark.parametrize("name", ["lr/high", "lr/0.1", "1e-3", "0.10", "007", "2024_01", "true"])
def test_choices_may_be_in_subfolders_or_look_like_numbers(name, tmp_path):
    folder = write_config(tmp_path, f"experiment/{name}", "defaults: [override /model: 50m]\noptim: {lr: 0.25}")
    assert llama_c4.compose(folder, f"experiment={name}") == llama_c4.compose("model=50m", "optim.lr=0.25")
    assert plan_sweep([folder, f"experiment=demo,{name}"])[1].config.optim.lr == 0.25


def test_a_file_in_a_subfolder_extends_a_choice_of_its_group(tmp_path):
    folder = write_config(tmp_path, "lr_schedule/paper/a", "defaults: [cosine, _self_]\nwarmup_fraction: 0.1")
    assert llama_c4.compose(folder, "lr_schedule=paper/a") == llama_c4.compose("lr_schedule.warmup_fraction=0.1")


def test_integers_may_be_written_in_scientific_notation(tmp_path):
    folder = write_config(tmp_path, "experiment/lab", "training: {total_tokens: 1e9}")
    expected = repr(llama_c4.compose("training.total_tokens=1000000000"))
    assert repr(llama_c4.compose("training.total_tokens=1e9")) == expected
    assert repr(llama_c4.compose(folder, "experiment=lab")) == expected
    with pytest.raises(ConfigError, match=r"total_tokens=1\.25e1"):
        llama_c4.compose("training.total_tokens=1.25e1")


@pytest.mark.parametrize(
    "overrides",
    [["model=50m", "topology=packed4_awc"], ["experiment=full_batch", "control=fresh", "training.total_updates=10"]],
)
def test_cfg_prints_the_configuration_that_runs(overrides, capsys, tmp_path):
    config = llama_c4.compose(*overrides)
    assert main(["train", *overrides, "--cfg", "job", "--resolve"]) == 0
    assert parse_config(capsys.readouterr().out, source=tmp_path) == config
    assert main(["train", *overrides, "--cfg", "job", "--package", "training.micro_batch_size"]) == 0
    assert int(capsys.readouterr().out) == config.training.micro_batch_size
