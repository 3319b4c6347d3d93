"""`prepare` suggests only a `train` command that its cache can serve."""

import json
import shlex
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.run.checks.data import open_run_inputs
from llama_c4.run.compose import compose_config
from tests.micro_run import SHAPE

TOY = [*SHAPE, "data=markov", "data.cache_dir=cache", "data.shard_tokens=4096", "data.train_tokens=1024"]
SHORT = [*TOY, "data.validation_tokens=16"]


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_validation_split_without_a_sequence_is_refused(capsys):
    assert main(["prepare", *SHORT]) == 2
    output = capsys.readouterr()
    assert "evaluation.context_length=15" in output.err
    assert "llama-c4 train" not in output.out


@pytest.mark.slow
@pytest.mark.parametrize("more", ["evaluation.context_length=15", "data.validation_tokens=17", "--verify"])
def test_nearest_correct_uses_are_accepted(more):
    if more == "--verify":
        assert main(["prepare", *SHORT]) == 2
    assert main(["prepare", *SHORT, more]) == 0


@pytest.mark.slow
def test_hint_names_one_loader(capsys):
    lines = [json.dumps({"text": f"train {index} leaves at {index * 7 % 23}"}) for index in range(4000)]
    Path("text.jsonl").write_text("\n".join(lines))
    files = [*SHAPE, "model.vocab_size=257", "data=files", "data.files=text.jsonl", "data.prepare_processes=1"]
    files += ["data.train_tokens=1024", "data.shard_tokens=4096"]
    assert main(["prepare", *files, "loader=v2"]) == 0
    overrides = shlex.split(capsys.readouterr().out.partition("llama-c4 train ")[2])
    assert [text for text in overrides if text.startswith("loader=")] == ["loader=v1"]
    assert open_run_inputs(compose_config(overrides), overrides).plan.total_sequences > 0
