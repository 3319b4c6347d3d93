"""The commands that a stopped run prints rebuild its token cache."""

import json
import re
import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest

from llama_c4.commands.main import main
from llama_c4.data.cache import TokenCache, read_cache_sizes
from llama_c4.run.compose import compose_config
from llama_c4.run.preparation import run_preparation
from llama_c4.run.train import run_training
from tests.end_to_end.runs import StopAt
from tests.micro_run import SHAPE, text_overrides

pytestmark = pytest.mark.slow


@pytest.fixture
def overrides(tmp_path):
    return [*text_overrides(tmp_path / "corpus", tmp_path / "cache", tmp_path / "runs"), "evaluation.samples=0"]


def prepare(overrides: list[str], **size: int | None) -> TokenCache:
    size_overrides = [f"data.{name}={json.dumps(tokens)}" for name, tokens in size.items()]
    config = compose_config([*overrides, *size_overrides])
    run_preparation(config, verify=False)
    return TokenCache.open(config.data.cache_dir)


def remove_key(path: Path, key: str) -> None:
    record = json.loads(path.read_text())
    del record[key]
    path.write_text(json.dumps(record))


def test_printed_commands_rebuild_a_cache_that_grew_twice(overrides, tmp_path, capsys):
    def read_advice(*args: str) -> tuple[list[str], bool]:
        capsys.readouterr()
        assert main(["train", *args]) == 2
        error = capsys.readouterr().err
        return re.findall(r"^ +llama-c4 (prepare .*)", error, re.MULTILINE), " away" in error

    prepare(overrides, train_tokens=100, validation_tokens=50)
    prepare(overrides, train_tokens=2000, validation_tokens=50)
    cache = prepare(overrides, train_tokens=3000)
    assert run_training(compose_config(overrides), stop=StopAt(6)) == 75

    cache.train.shards[0].path.unlink()
    commands, is_in_the_way = read_advice(*overrides)
    assert len(commands) == 3 and is_in_the_way
    shutil.rmtree(cache.path)
    prepare(overrides)
    assert read_advice(*overrides) == (commands, True)
    shutil.rmtree(cache.path)
    assert read_advice("--resume", str(tmp_path / "runs" / "micro")) == (commands, False)
    assert read_advice("-m", *overrides, "run.name=new,micro") == (commands, False)

    for index, command in enumerate(commands):
        assert read_advice(*overrides) == (commands[index:], False)
        assert main(shlex.split(command)) == 0
    assert TokenCache.open(cache.path).identity == cache.identity
    assert main(["train", *overrides]) == 0


def test_run_without_recorded_sizes_needs_the_original_commands(overrides, tmp_path, capsys):
    cache = prepare(overrides, train_tokens=3000)
    assert run_training(compose_config(overrides), stop=StopAt(6)) == 75
    environment = tmp_path / "runs" / "micro" / "environment.json"
    remove_key(environment, "cache_sizes")
    shutil.rmtree(cache.path)
    assert main(["train", *overrides]) == 2
    assert "original `llama-c4 prepare`" in capsys.readouterr().err
    prepare(overrides, train_tokens=3000)
    remove_key(environment, "cache_identity")  # the checkpoint decides
    assert main(["train", *overrides]) == 0


@pytest.mark.parametrize(
    ("kind", "last_size"), [("packed", 3000), ("text", 3000), ("text", 10**6), ("tokens", 3000), ("tokens", 10**6)]
)
def test_sizes_reproduce_packed_caches_and_older_caches(overrides, tmp_path, kind, last_size):
    if kind == "packed":
        overrides = [*overrides, "data.longest_document=12"]
    if kind == "tokens":
        generator = np.random.default_rng(0)
        for name in ("train.bin", "val.bin"):
            generator.integers(64, size=5000, dtype=np.uint16).tofile(tmp_path / name)
        files = [f"data.files={tmp_path}/train.bin", f"data.validation_files={tmp_path}/val.bin"]
        overrides = [*SHAPE, "data=tokens", *files, f"data.cache_dir={tmp_path}/cache"]
    prepare(overrides, train_tokens=200, validation_tokens=50)
    cache = prepare(overrides, train_tokens=last_size, validation_tokens=50)
    if kind != "packed":
        remove_key(cache.path / "provenance.json", "sizes")
    first, second = read_cache_sizes(cache)
    shutil.rmtree(cache.path)
    prepare(overrides, **first)
    assert prepare(overrides, **second).identity == cache.identity
