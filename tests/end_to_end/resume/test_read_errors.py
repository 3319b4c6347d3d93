"""A read error stops a command with the path and the cause. It never passes for a missing file."""

import errno
import shutil

import pytest

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import TrainingError
from llama_c4.results.published.layout import copy_run
from llama_c4.results.runs.run_summary import scan
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.disk_faults import fail_once
from tests.end_to_end.runs import StopAt
from tests.micro_run import micro_overrides

pytestmark = pytest.mark.slow


def read_files(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def interrupted(micro_cache, tmp_path_factory):
    runs = tmp_path_factory.mktemp("interrupted")
    config = compose_config([*micro_overrides(micro_cache, runs), "logging.progress=off"])
    assert run_training(config, stop=StopAt(12)) == 75
    return runs


@pytest.mark.parametrize(
    ("operation", "pattern"),
    [
        ("stat", "micro/config.yaml"),
        ("list", "micro/rescue"),
        ("open", "micro/status.json"),
        ("open", "rescue/*.pt"),
        ("stat", "train-00000.bin"),
    ],
)
def test_resuming_stops_and_changes_nothing(micro, interrupted, tmp_path, monkeypatch, capsys, operation, pattern):
    shutil.copytree(interrupted, tmp_path / "runs")
    failed = fail_once(monkeypatch, operation, pattern, number=errno.EIO)
    assert main(["train", *micro]) == 1
    message = capsys.readouterr().err
    assert f"{failed[0]} cannot be accessed (Input/output error)" in message
    assert "Traceback" not in message
    assert "corrupt" not in message
    assert read_files(tmp_path / "runs") == read_files(interrupted)


def test_unreadable_tokenizer_selects_no_other_vocabulary(texts, monkeypatch):
    overrides = [override for override in texts if not override.startswith("model.vocab_size")]
    fail_once(monkeypatch, "open", "corpus/tokenizer.json")
    with pytest.raises(TrainingError, match=r"tokenizer\.json cannot be accessed"):
        llama_c4.compose(*overrides)


def test_export_omits_no_records(interrupted, tmp_path, monkeypatch):
    fail_once(monkeypatch, "stat", "micro/metrics.jsonl")
    with pytest.raises(OSError, match=r"metrics\.jsonl"):
        copy_run(interrupted / "micro", tmp_path / "export")


def test_run_with_private_checkpoints_is_still_listed(interrupted, monkeypatch):
    failed = fail_once(monkeypatch, "list", "micro/rescue", number=errno.EACCES)
    assert [run.name for run in scan(interrupted)] == ["micro"]
    assert failed
