"""A cache says what it was made of: what is not typed beside `data.cache_dir` follows it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.compose import compose_config, load_config, to_yaml
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import recipe_identity
from llama_c4.config.schema import C4Config, C4FilesConfig, CustomDataConfig, HubConfig, MarkovConfig

MARKOV = {
    "source": {"kind": "markov", "successors": 3, "chain_seed": 5, "train_tokens": 900, "validation_tokens": 90},
    "shuffle": None,
    "tokenizer": None,
}
TOKENIZER = {"origin": "file", "revision": None, "fingerprint": "f" * 64, "vocab_size": 500, "eos_token": "<end>"}
TEXT = {
    "source": {"kind": "c4_files"},
    "shuffle": {"documents": 10, "seed": 7},
    "tokenizer": TOKENIZER,
    "splits": {"train": {"files": [{"name": "c4-train.00000-of-00001.json.gz"}]}},
}


def cache(folder: Path, about: dict[str, Any], **places: str | None) -> str:
    """The word that names a cache of which the manifest alone lies there."""
    folder.mkdir()
    (folder / "manifest.json").write_text(json.dumps({"vocab_size": 500, "shard_tokens": 64, **about}))
    if places:
        (folder / "places.json").write_text(json.dumps(places))
    return f"data.cache_dir={folder}"


def test_the_folder_alone_describes_a_chain(tmp_path: Path) -> None:
    config = compose_config([cache(tmp_path / "a", MARKOV), "model=tiny"])
    data = config.data
    assert isinstance(data, MarkovConfig)
    assert (data.successors, data.chain_seed, data.train_tokens, data.validation_tokens) == (3, 5, 900, 90)
    assert (data.shard_tokens, config.model.vocab_size, config.model.hidden_size) == (64, 500, 128)


def test_the_short_command_is_the_run_of_the_long_one(tmp_path: Path) -> None:
    places = {"files": "texts", "validation_files": None, "tokenizer": "/my/tokenizer.json"}
    place = cache(tmp_path / "a", TEXT, **places)
    long = ["data=c4_files", "data.files=texts", "data.tokenizer=/my/tokenizer.json", "data.tokenizer_revision=null"]
    long += ["data.eos_token=<end>", "data.shuffle_documents=10", "data.shuffle_seed=7", "data.shard_tokens=64"]
    assert compose_config([place]) == compose_config([place, *long, "model.vocab_size=500"])


def test_an_older_cache_has_its_own_tokenizer(tmp_path: Path) -> None:
    data = compose_config([cache(tmp_path / "a", TEXT)]).data
    assert isinstance(data, C4FilesConfig)
    assert (data.tokenizer, data.tokenizer_revision) == (str(tmp_path / "a" / "tokenizer.json"), None)
    assert data.files == "c4-train.00000-of-00001.json.gz"


def test_a_cache_of_the_hub_and_one_of_a_class_of_ones_own(tmp_path: Path) -> None:
    source = {"kind": "c4", "dataset": "a/b", "dataset_config": "de", "revision": "a" * 40}
    tokenizer = {**TOKENIZER, "origin": "c/d", "revision": "b" * 40}
    data = compose_config([cache(tmp_path / "hub", {**TEXT, "source": source, "tokenizer": tokenizer})]).data
    assert isinstance(data, C4Config)
    assert (data.dataset, data.dataset_config, data.revision) == ("a/b", "de", "a" * 40)
    assert (data.tokenizer, data.tokenizer_revision) == ("c/d", "b" * 40)
    source = {"kind": "hub", "dataset": "a/b", "dataset_config": None, "dataset_files": None, "text_field": "story"}
    source |= {"holdout_every": 9, "revision": "a" * 40}
    data = compose_config([cache(tmp_path / "any", {**TEXT, "source": source, "tokenizer": tokenizer})]).data
    assert isinstance(data, HubConfig)
    assert (data.dataset, data.revision, data.text_field, data.holdout_every) == ("a/b", "a" * 40, "story", 9)
    source = {"kind": "custom", "class_path": "my.Texts", "init_args": '{"n": 3}'}
    trained = {**TOKENIZER, "origin": "train"}
    data = compose_config([cache(tmp_path / "own", {**TEXT, "source": source, "tokenizer": trained})]).data
    assert isinstance(data, CustomDataConfig)
    assert (data.class_path, data.init_args, data.tokenizer) == ("my.Texts", {"n": 3}, "train")


def test_what_is_typed_stays_for_the_check_of_the_cache(tmp_path: Path) -> None:
    place = cache(tmp_path / "a", MARKOV)
    config = compose_config([place, "data.successors=4", "model.vocab_size=600"])
    assert isinstance(config.data, MarkovConfig)
    assert (config.data.successors, config.data.chain_seed, config.model.vocab_size) == (4, 5, 600)
    assert compose_config([place, "data=sample"]).data.name == "sample"


def test_how_the_files_were_cut_follows_the_cache_always(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = cache(tmp_path / "a", MARKOV)
    assert compose_config([place, "data.shard_tokens=9"]).data.shard_tokens == 64
    monkeypatch.chdir(tmp_path)
    Path("outputs/caches").mkdir(parents=True)
    cache(Path("outputs/caches/markov-4096"), MARKOV)
    data = compose_config(["data=markov", "model=tiny"]).data
    assert isinstance(data, MarkovConfig)
    assert (data.shard_tokens, data.successors) == (64, 8)  # nothing else follows a folder that nobody named


@pytest.mark.parametrize("content", [None, "", "[]", "{}", '{"source": 1}', '{"source": {"kind": "x"}}'])
def test_where_no_cache_lies_nothing_changes(content: str | None, tmp_path: Path) -> None:
    if content is not None:
        (tmp_path / "manifest.json").write_text(content)
    words = ["data=sample", "model=tiny"]
    config = compose_config([*words, f"data.cache_dir={tmp_path}"])
    assert recipe_identity(config) == recipe_identity(compose_config(words))


def test_a_saved_run_keeps_what_it_was_trained_on(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(to_yaml(compose_config(["data=sample", "model=tiny"])))
    config = load_config(tmp_path, [cache(tmp_path / "a", MARKOV)])
    assert (config.data.name, config.model.vocab_size) == ("sample", 4096)


def test_a_fault_beside_the_folder_is_told_as_ever(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"^data\.typo=1: there is no setting data\.typo"):
        compose_config([cache(tmp_path / "a", MARKOV), "data.typo=1"])


def own_file(folder: Path, name: str, text: str) -> str:
    """The word that makes a YAML file of one's own a choice."""
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(text)
    return f"--config-dir={folder}"


@pytest.mark.parametrize(
    ("name", "text", "word"),
    [
        ("experiment/mine.yaml", "defaults:\n  - override /model: tiny\ndata:\n  cache_dir: {}\n", "experiment=mine"),
        ("experiment/mine.yaml", "defaults: [demo, _self_]\ndata: {{cache_dir: '{}'}}\n", "experiment=mine"),
        ("sweep/mine.yaml", "data:\n  cache_dir: {}\n", "sweep=mine"),
        ("data/mine.yaml", "defaults: [_base, _self_]\ncache_dir: {}\nname: markov\n", "data=mine"),
    ],
)
def test_a_folder_in_a_file_describes_the_run_as_a_typed_one(name: str, text: str, word: str, tmp_path: Path) -> None:
    place = cache(tmp_path / "a", MARKOV).partition("=")[2]
    config = compose_config([own_file(tmp_path / "conf", name, text.format(place)), word])
    assert isinstance(config.data, MarkovConfig)
    assert (config.data.successors, config.data.train_tokens, config.model.vocab_size) == (3, 900, 500)


def test_what_stands_beside_the_folder_in_a_file_is_as_good_as_typed(tmp_path: Path) -> None:
    place = cache(tmp_path / "a", MARKOV).partition("=")[2]
    text = f"defaults:\n  - override /data: markov\ndata: {{cache_dir: '{place}', successors: 4}}\n"
    text += "model: {vocab_size: 600}"
    words = [own_file(tmp_path / "conf", "experiment/mine.yaml", text), "experiment=mine"]
    config = compose_config(words)
    assert isinstance(config.data, MarkovConfig)
    assert (config.data.successors, config.data.chain_seed, config.model.vocab_size) == (4, 5, 600)
    text = text.replace("data: markov", "data: sample").replace(", successors: 4", "")
    own_file(tmp_path / "conf", "experiment/mine.yaml", text)
    assert compose_config(words).data.name == "sample"  # refused when the cache is opened
    other = cache(tmp_path / "b", MARKOV)
    assert compose_config([*words, other]).model.vocab_size == 500  # beside another folder the file was not meant


def test_a_folder_that_follows_from_the_settings_decides_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    cache(tmp_path / "mine-4096", MARKOV)
    text = (
        "defaults:\n  - override /model: tiny\n  - override /data: markov\ndata:\n  cache_dir: mine-${model.vocab_size}"
    )
    data = compose_config([own_file(tmp_path / "conf", "experiment/mine.yaml", text), "experiment=mine"]).data
    assert isinstance(data, MarkovConfig)
    assert data.successors == 8
