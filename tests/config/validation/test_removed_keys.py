"""`~KEY` removes a key that a file has set for another choice of its group."""

import re

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import run_folder
from llama_c4.run.compose import compose_config
from llama_c4.run.sweep import plan_sweep

pytestmark = pytest.mark.slow

FILES = {
    "optim/adagrad": "_target_: torch.optim.Adagrad",
    "model/table": "_target_: torch.nn.Embedding\nnum_embeddings: 5\nembedding_dim: 3",
    "experiment/beta": "optim: {beta2: 0.99}",
    "experiment/nested": "optim: {embedding: {lr_ratio: 2, eps: 1e-9}}",
    "experiment/arguments": "optim: {rank: 4, inner: {k: 1}, init_args: {z: 1}}",
    "experiment/heads": "model: {num_kv_heads: 1, rope_scaling: {type: linear, factor: 2}}",
    "experiment/warmup": "lr_schedule: {warmup_steps: 7}",
    "lr_schedule/root": "_target_: math.sqrt",
    "experiment/files": "data: {files: corpus}",
}


@pytest.fixture
def conf(tmp_path):
    for name, text in FILES.items():
        path = tmp_path / f"{name}.yaml"
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    return f"--config-dir={tmp_path}"


@pytest.mark.parametrize(
    ("experiment", "choice"),
    [
        ("beta", "optim=muon"),
        ("beta", "optim=adagrad"),
        ("nested", "optim=adamw"),
        ("nested", "optim=adagrad"),
        ("arguments", "optim=muon"),
        ("heads", "model=speedrun_tiny"),
        ("heads", "model=table"),
        ("warmup", "lr_schedule=root"),
        ("files", "data=sample"),
    ],
)
def test_following_the_error_gives_the_run_without_the_key(conf, experiment, choice):
    overrides = [conf, f"experiment={experiment}", choice]
    with pytest.raises(ConfigError) as error:
        compose_config(overrides)
    assert all(f"experiment/{experiment}.yaml" in message for message in error.value.messages)
    assert "warmup_fraction" not in str(error.value)  # null, because the file sets warmup_steps
    deletions = re.findall(r"'(~[\w.]+)'", str(error.value))
    assert run_folder(compose_config([*overrides, *deletions])) == run_folder(compose_config([conf, choice]))


def test_removing_one_key_of_a_section_does_not_drop_the_others(conf):
    with pytest.raises(ConfigError, match=r"^optim\.embedding\.lr_ratio: applies only to muon, normuon, anvil, but"):
        compose_config([conf, "experiment=nested", "~optim.embedding.eps"])


def test_a_class_that_takes_the_key_gets_null(conf):
    config = compose_config([conf, "lr_schedule._target_=textwrap.wrap", "~lr_schedule.zero_based"])
    assert config.lr_schedule.init_args == {"zero_based": None}


def test_a_sweep_removes_the_key_unless_a_choice_has_it(conf):
    overrides = [conf, "experiment=beta", "~optim.beta2"]
    folders = [run_folder(job.config) for job in plan_sweep([*overrides, "optim=muon,sgd"])]
    assert folders == [run_folder(job.config) for job in plan_sweep(["optim=muon,sgd"])]
    with pytest.raises(ConfigError, match=r"optim=adamw\): optim\.beta2=null: expected .* separate sweep"):
        plan_sweep([*overrides, "optim=adamw,muon"])


def test_removing_a_key_that_nothing_sets_changes_nothing():
    assert run_folder(compose_config(["optim=muon", "~optim.beta2"])) == run_folder(compose_config(["optim=muon"]))
