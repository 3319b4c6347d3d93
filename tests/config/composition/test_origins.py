"""A cache, a tokenizer and a source each replace other values. These rules determine run identities."""

from operator import attrgetter

import hydra
import pytest
from tokenizers import Tokenizer, models

from llama_c4.config.composition.command import CommandDraft
from llama_c4.config.composition.hydra_files import get_version_base_kwargs
from llama_c4.config.composition.origins import list_kept_from_source
from llama_c4.launch.api_arguments import to_run_config
from llama_c4.run.compose import compose_config
from tests.config.composition.input_files import MARKOV, write_manifest

pytestmark = pytest.mark.slow

FILES = {
    "experiment/cache": "data: {cache_dir: cache}\nmodel: {vocab_size: 320}",
    "experiment/size": "model: {vocab_size: 320}",
    "experiment/tokenizer": "data: {tokenizer: a.json, eos_token: t3}\nmodel: {vocab_size: 99}",
    "experiment/muon": "defaults: [override /optim: muon]\nruntime: {seed: 42}",
    "experiment/micro": "training: {micro_batch_size: 2}",
    "optim/fast": "defaults: [adamw, _self_]\nlr: 0.01",
}


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    for name, text in FILES.items():
        (path := folder / "conf" / f"{name}.yaml").parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    write_manifest(folder / "cache", MARKOV)
    for name, size in {"a": 50, "b": 70}.items():
        vocabulary = {f"t{index}": index for index in range(size - 1)} | {"</s>": size - 1}
        Tokenizer(models.WordLevel(vocabulary, unk_token="t0")).save(str(folder / f"{name}.json"))
    return folder


@pytest.mark.parametrize(
    ("overrides", "key", "value"),
    [
        ("experiment=cache", "model.vocab_size", 320),  # the file that names the cache
        ("experiment=cache data.cache_dir=cache", "model.vocab_size", 500),
        ("experiment=size data.cache_dir=cache", "model.vocab_size", 500),
        ("data.cache_dir=cache model.vocab_size=32000", "model.vocab_size", 32000),
        ("experiment=size data.tokenizer=b.json", "model.vocab_size", 320),  # any file of the user
        ("experiment=tokenizer", "model.vocab_size", 99),
        ("experiment=tokenizer data.tokenizer=b.json", "model.vocab_size", 70),  # unless it names another tokenizer
        ("experiment=micro topology=packed4_awc training.batch_tokens=65536", "training.micro_batch_size", 2),
        ("experiment=micro topology=packed4_awc training.batch_tokens=4096", "training.micro_batch_size", 1),
        ("experiment=demo_packed training.batch_tokens=16384", "training.micro_batch_size", 16),  # a built-in file
    ],
)
def test_values_that_a_command_keeps(project, monkeypatch, overrides, key, value):
    monkeypatch.chdir(project)
    assert attrgetter(key)(compose_config(["--config-dir=conf", *overrides.split()])) == value


@pytest.mark.parametrize(
    ("overrides", "kept", "inherited"),
    [
        ("experiment=muon", {"optim", "optim.name", "runtime.seed"}, {"model", "model.num_layers"}),
        ("optim=fast", {"optim", "optim.lr"}, {"optim.weight_decay"}),  # adamw.yaml is only extended
        ("model=tiny", {"model.num_layers"}, {"model.vocab_size", "optim.lr"}),
    ],
)
def test_values_that_a_source_may_replace(project, overrides, kept, inherited):
    keys = list_kept_from_source(CommandDraft([f"--config-dir={project / 'conf'}", overrides]).origins)
    assert kept <= keys and inherited.isdisjoint(keys)


@pytest.mark.parametrize(("has_hydra_node", "vocab_size"), [(True, 32000), (False, 70)])
def test_a_dict_config_keeps_a_default_only_if_hydra_recorded_it(project, monkeypatch, has_hydra_node, vocab_size):
    monkeypatch.chdir(project)
    overrides = ["data.tokenizer=b.json", "model.vocab_size=32000"]
    with hydra.initialize_config_module("llama_c4.conf", **get_version_base_kwargs()):
        config = hydra.compose("train", overrides, return_hydra_config=has_hydra_node)
    assert to_run_config("train", config).model.vocab_size == vocab_size
