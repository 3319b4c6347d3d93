"""A stored result stands only for the data that it was trained on, and a new run only for the files that it names."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from llama_c4.config.errors import DataError
from llama_c4.config.identity import run_folder
from llama_c4.data.cache import TokenCache, hash_training_prefix, identify_validation, read_cache_sizes
from llama_c4.launch.sweeps.sweep import read_sweep
from llama_c4.run.checks.config_and_inputs import check_run
from llama_c4.run.compose import compose_config
from llama_c4.run.preparation import run_preparation
from llama_c4.run.state import inspect_run
from tests.launch.campaign.slots import write_run
from tests.micro_run import BUDGET, SHAPE

RUN = [*SHAPE, *BUDGET, "data=tokens", "loader=v1", "model.vocab_size=64", "data.cache_dir=cache", "run.name=run"]
SMALL = "data.train_tokens=4000"


@pytest.fixture(autouse=True)
def _finished_run(tmp_path, monkeypatch):
    """Write the corpora `a` and `b`, whose files have equal names and sizes, and a finished run on `a`."""
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate("ab"):
        Path(name).mkdir()
        tokens = np.random.default_rng(seed).integers(64, size=20000, dtype=np.uint16)
        tokens[1000:].tofile(f"{name}/train.bin")
        tokens[:1000].tofile(f"{name}/val.bin")
    cache = prepare("data.files=a", SMALL)
    config = compose_config([*RUN, "data.files=a"])
    write_run(config, 3.0)
    environment = {
        "cache_identity": cache.identity,
        "cache_sizes": read_cache_sizes(cache),
        "training_prefix": hash_training_prefix(cache),
        "validation_identity": identify_validation(cache),
    }
    (run_folder(config) / "environment.json").write_text(json.dumps(environment))


def prepare(*overrides):
    config = compose_config([*RUN, *overrides])
    run_preparation(config, verify=False, overrides=[*RUN, *overrides])
    return TokenCache.open(config.data.cache_dir)


def inspect(*overrides):
    return inspect_run(compose_config([*RUN, "run.on_finished=skip", *overrides]), in_sweep=True)


def test_other_files_are_refused_and_a_copy_is_not():
    shutil.copytree("a", "copy")
    assert [inspect(f"data.files={name}").action for name in ("a", "copy", "b")] == ["skip", "skip", "refuse"]
    assert "data.files=a" in inspect("data.files=b").reason
    assert inspect("data.files=b", "run.on_finished=restart").action == "restart"


def test_without_its_cache_a_run_is_skipped_only_for_its_own_files():
    shutil.rmtree("cache")
    shutil.rmtree("a")
    assert [inspect(f"data.files={name}").action for name in "ab"] == ["skip", "refuse"]


@pytest.mark.slow
@pytest.mark.parametrize("size", [SMALL, "data.train_tokens=9000"])
@pytest.mark.parametrize(("corpus", "action"), [("a", "skip"), ("b", "refuse")])
def test_cache_that_was_prepared_again_must_hold_the_same_corpus(size, corpus, action):
    shutil.copytree(corpus, "new")
    prepare("data.files=new", "data.cache_dir=second", size)
    assert inspect("data.cache_dir=second").action == action


def test_after_an_edit_of_the_corpus_only_a_command_that_names_just_the_cache_uses_it():
    with Path("a/train.bin").open("ab") as file:
        file.write(bytes(2))
    new_run = [*RUN, "run.name=new"]
    named_files = [*new_run, "data.files=a"]
    with pytest.raises(DataError, match=r"train\.bin"):
        check_run(inspect_run(compose_config(named_files)), named_files)
    with pytest.raises(DataError, match=r"train\.bin"):
        read_sweep([*RUN, "data.files=a"])

    for overrides in (new_run, [*new_run, "data.files=null"]):
        assert check_run(inspect_run(compose_config(overrides)), overrides).cache.path == Path("cache")
    assert inspect().action == "skip"
    assert read_sweep([*RUN, "data.files=a"], is_stored=True).jobs
