"""Configs that plain Hydra composes from `pkg://llama_c4.conf` give the same runs as our own commands."""

import pytest
from omegaconf import OmegaConf

import llama_c4
from llama_c4.config.conf_files import group_choices
from llama_c4.config.errors import ConfigError
from llama_c4.config.stored import to_yaml
from llama_c4.launch.api_arguments import to_run_config
from llama_c4.log import log_once
from tests.config.composition.input_files import write_tokenizer
from tests.config.composition.plain_hydra import compose_plain
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

TOY = (
    "model=tiny data=markov model.num_layers=1 model.context_length=16 model.vocab_size=64 data.train_tokens=4096 "
    "data.validation_tokens=256 training.batch_tokens=64 training.micro_batch_size=4 training.total_updates=4 "
    "training.epoch_updates=4 lr_schedule.warmup_steps=1 data.cache_dir=cache"
)


@release_after_first_case
@pytest.mark.parametrize(
    "overrides",
    [
        *(f"experiment={name}" for name in group_choices()["experiment"]),
        "model=50m optim=muon training.total_tokens=1e9 lr_schedule.warmup_fraction=0.125",
        "model=90m topology=packed4_awc training.batch_tokens=65536",
        "experiment=demo training.total_updates=77",
        "experiment=full_batch control=fresh_3x",
        "experiment=speedrun_full_batch control=compute_matched",
        "data.tokenizer=./mine.json runtime=cpu",
    ],
)
def test_a_dict_config_equals_the_command(overrides):
    config = compose_plain(overrides)
    before, expected = OmegaConf.to_yaml(config), llama_c4.compose(*overrides.split())
    assert to_run_config("train", config) == expected
    assert OmegaConf.to_yaml(config) == before
    assert to_run_config("train", OmegaConf.create(to_yaml(expected))) == expected


@pytest.mark.parametrize(
    ("overrides", "key"),
    [
        ("optim.lr=-1", "optim.lr=-1"),
        ("optim.lr=${nothing}", "optim.lr"),
        ("+optim.beta3=1", "optim.beta3"),
        ("+trainig.total_tokens=1", "trainig"),
        ("training.total_tokens=77 training.total_updates=77", "total_updates"),
        ("~optim", "optim"),
        ("experiment=demo training.tokens_per_parameter=20", "total_tokens"),  # both values are built in
    ],
)
def test_errors_name_the_key(overrides, key):
    with pytest.raises(ConfigError, match=key) as caught:
        llama_c4.train(compose_plain(overrides))
    assert len(caught.value.messages) == 1


def test_a_replaced_default_is_reported(capsys):
    log_once.cache_clear()
    to_run_config("train", compose_plain("lr_schedule.warmup_steps=7 lr_schedule.warmup_fraction=0.05"))
    assert "warmup_steps=7 replaces lr_schedule.warmup_fraction=0.05" in capsys.readouterr().err


def test_a_token_cache_provides_its_defaults(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    llama_c4.prepare(compose_plain(TOY))
    overrides = "model=tiny loader=v1 data.cache_dir=cache"
    config = to_run_config("train", compose_plain(overrides))
    assert config == llama_c4.compose(*overrides.split()) and config.data.name == "markov"


def test_a_tokenizer_replaces_only_defaults_and_reports_them(tmp_path, caplog):
    log_once.cache_clear()
    write_tokenizer(tmp_path / "mine", config={"eos_token_id": 320})
    command = f"data.tokenizer={tmp_path}/mine/"
    config = to_run_config("train", compose_plain(command))
    assert f"model.vocab_size: 32000 → {config.model.vocab_size}" in caplog.text
    config = to_run_config("train", compose_plain(f"{command} model.vocab_size=4096 data.eos_token='<|endoftext|>'"))
    assert (config.model.vocab_size, config.data.eos_token) == (4096, "<|endoftext|>")  # both are in built-in files
