"""Settings that are not given next to `data.cache_dir` come from the cache's manifest."""

from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import recipe_identity
from llama_c4.config.schema import C4Config, C4FilesConfig, CustomDataConfig, HubConfig, MarkovConfig
from llama_c4.config.stored import load_config, to_yaml
from llama_c4.run.compose import compose_config
from tests.config.composition.input_files import MARKOV, write_manifest

TOKENIZER = {"origin": "file", "revision": None, "fingerprint": "f" * 64, "vocab_size": 500, "eos_token": "<end>"}
TEXT = {
    "source": {"kind": "c4_files"},
    "shuffle": {"documents": 10, "seed": 7},
    "tokenizer": TOKENIZER,
    "splits": {"train": {"files": [{"name": "c4-train.00000-of-00001.json.gz"}]}},
}


@pytest.mark.slow
def test_cache_dir_is_enough_for_a_markov_cache(tmp_path: Path) -> None:
    config = compose_config([write_manifest(tmp_path / "a", MARKOV), "model=tiny"])
    data = config.data
    assert isinstance(data, MarkovConfig)
    assert (data.successors, data.chain_seed, data.train_tokens, data.validation_tokens) == (3, 5, 900, 90)
    assert (data.shard_tokens, config.model.vocab_size, config.model.hidden_size) == (64, 500, 128)


@pytest.mark.slow
def test_cache_dir_is_equivalent_to_the_full_data_overrides(tmp_path: Path) -> None:
    paths = {"files": "texts", "validation_files": None, "tokenizer": "/my/tokenizer.json"}
    cache_override = write_manifest(tmp_path / "a", TEXT, **paths)
    long = ["data=c4_files", "data.files=texts", "data.tokenizer=/my/tokenizer.json", "data.tokenizer_revision=null"]
    long += ["data.eos_token=<end>", "data.shuffle_documents=10", "data.shuffle_seed=7", "data.shard_tokens=64"]
    assert compose_config([cache_override]) == compose_config([cache_override, *long, "model.vocab_size=500"])


def test_cache_without_source_paths_uses_its_tokenizer_copy(tmp_path: Path) -> None:
    data = compose_config([write_manifest(tmp_path / "a", TEXT)]).data
    assert isinstance(data, C4FilesConfig)
    assert (data.tokenizer, data.tokenizer_revision) == (str(tmp_path / "a" / "tokenizer.json"), None)
    assert data.files == "c4-train.00000-of-00001.json.gz"


@pytest.mark.slow
def test_hub_and_custom_caches_provide_their_settings(tmp_path: Path) -> None:
    source = {"kind": "c4", "dataset": "a/b", "dataset_config": "de", "revision": "a" * 40}
    tokenizer = {**TOKENIZER, "origin": "c/d", "revision": "b" * 40}
    data = compose_config([write_manifest(tmp_path / "hub", {**TEXT, "source": source, "tokenizer": tokenizer})]).data
    assert isinstance(data, C4Config)
    assert (data.dataset, data.dataset_config, data.revision) == ("a/b", "de", "a" * 40)
    assert (data.tokenizer, data.tokenizer_revision) == ("c/d", "b" * 40)
    source = {"kind": "hub", "dataset": "a/b", "dataset_config": None, "dataset_files": None, "text_field": "story"}
    source |= {"holdout_every": 9, "revision": "a" * 40}
    data = compose_config([write_manifest(tmp_path / "any", {**TEXT, "source": source, "tokenizer": tokenizer})]).data
    assert isinstance(data, HubConfig)
    assert (data.dataset, data.revision, data.text_field, data.holdout_every) == ("a/b", "a" * 40, "story", 9)
    source = {"kind": "custom", "class_path": "my.Texts", "init_args": '{"n": 3}'}
    trained = {**TOKENIZER, "origin": "train"}
    data = compose_config([write_manifest(tmp_path / "own", {**TEXT, "source": source, "tokenizer": trained})]).data
    assert isinstance(data, CustomDataConfig)
    assert (data.class_path, data.init_args, data.tokenizer) == ("my.Texts", {"n": 3}, "train")


@pytest.mark.slow
def test_overrides_take_precedence_over_the_cache(tmp_path: Path) -> None:
    cache_override = write_manifest(tmp_path / "a", MARKOV)
    config = compose_config([cache_override, "data.successors=4", "model.vocab_size=600"])
    assert isinstance(config.data, MarkovConfig)
    assert (config.data.successors, config.data.chain_seed, config.model.vocab_size) == (4, 5, 600)
    assert compose_config([cache_override, "data=sample"]).data.name == "sample"


@pytest.mark.slow
def test_shard_size_always_comes_from_the_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache_override = write_manifest(tmp_path / "a", MARKOV)
    assert compose_config([cache_override, "data.shard_tokens=9"]).data.shard_tokens == 64
    monkeypatch.chdir(tmp_path)
    Path("outputs/caches").mkdir(parents=True)
    write_manifest(Path("outputs/caches/markov-4096"), MARKOV)
    data = compose_config(["data=markov", "model=tiny"]).data
    assert isinstance(data, MarkovConfig)
    assert (data.shard_tokens, data.successors) == (64, 8)  # a default cache_dir provides only the shard size


@pytest.mark.parametrize("content", [None, "", "[]", "{}", '{"source": 1}', '{"source": {"kind": "x"}}'])
def test_missing_or_corrupt_manifest_changes_nothing(content: str | None, tmp_path: Path) -> None:
    if content is not None:
        (tmp_path / "manifest.json").write_text(content)
    overrides = ["data=sample", "model=tiny"]
    config = compose_config([*overrides, f"data.cache_dir={tmp_path}"])
    assert recipe_identity(config) == recipe_identity(compose_config(overrides))


def test_saved_config_ignores_cache_defaults(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(to_yaml(compose_config(["data=sample", "model=tiny"])))
    config = load_config(tmp_path, [write_manifest(tmp_path / "a", MARKOV)])
    assert (config.data.name, config.model.vocab_size) == ("sample", 4096)


def test_errors_are_still_reported_with_a_cache_dir(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"^data\.typo=1: unknown"):
        compose_config([write_manifest(tmp_path / "a", MARKOV), "data.typo=1"])


def write_user_config(folder: Path, name: str, text: str) -> str:
    """Write a user config file, and return the argument that adds its directory."""
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(text)
    return f"--config-dir={folder}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text", "choice"),
    [
        ("experiment/mine.yaml", "defaults:\n  - override /model: tiny\ndata:\n  cache_dir: {}\n", "experiment=mine"),
        ("experiment/mine.yaml", "defaults: [demo, _self_]\ndata: {{cache_dir: '{}'}}\n", "experiment=mine"),
        ("sweep/mine.yaml", "data:\n  cache_dir: {}\n", "sweep=mine"),
        ("data/mine.yaml", "defaults: [_base, _self_]\ncache_dir: {}\nname: markov\n", "data=mine"),
    ],
)
def test_cache_dir_in_a_file_provides_defaults(name: str, text: str, choice: str, tmp_path: Path) -> None:
    cache_dir = write_manifest(tmp_path / "a", MARKOV).partition("=")[2]
    config = compose_config([write_user_config(tmp_path / "conf", name, text.format(cache_dir)), choice])
    assert isinstance(config.data, MarkovConfig)
    assert (config.data.successors, config.data.train_tokens, config.model.vocab_size) == (3, 900, 500)


@pytest.mark.slow
def test_settings_in_the_file_that_names_the_cache_take_precedence(tmp_path: Path) -> None:
    cache_dir = write_manifest(tmp_path / "a", MARKOV).partition("=")[2]
    text = f"defaults:\n  - override /data: markov\ndata: {{cache_dir: '{cache_dir}', successors: 4}}\n"
    text += "model: {vocab_size: 600}"
    overrides = [write_user_config(tmp_path / "conf", "experiment/mine.yaml", text), "experiment=mine"]
    config = compose_config(overrides)
    assert isinstance(config.data, MarkovConfig)
    assert (config.data.successors, config.data.chain_seed, config.model.vocab_size) == (4, 5, 600)
    text = text.replace("data: markov", "data: sample").replace(", successors: 4", "")
    write_user_config(tmp_path / "conf", "experiment/mine.yaml", text)
    assert compose_config(overrides).data.name == "sample"  # rejected when the cache is opened
    other = write_manifest(tmp_path / "b", MARKOV)
    assert compose_config([*overrides, other]).model.vocab_size == 500  # the file names a different cache


@pytest.mark.slow
def test_cache_dir_that_interpolates_settings_provides_no_defaults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_manifest(tmp_path / "mine-4096", MARKOV)
    text = (
        "defaults:\n  - override /model: tiny\n  - override /data: markov\ndata:\n  cache_dir: mine-${model.vocab_size}"
    )
    data = compose_config([write_user_config(tmp_path / "conf", "experiment/mine.yaml", text), "experiment=mine"]).data
    assert isinstance(data, MarkovConfig)
    assert data.successors == 8
