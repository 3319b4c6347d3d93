"""The copy of a study's run has its records, but nothing about its author's machines, jobs or errors."""

import json

import pytest

import llama_c4
from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.identity import run_folder
from llama_c4.tuning.export.records import OMITTED_MESSAGE, copy_run_records
from tests.exports import list_leaks
from tests.launch.campaign.slots import write_run

MACHINE = {"host": "node_of_alice", "pid": 987654, "slurm": {"SLURM_JOB_ACCOUNT": "grant_of_alice"}}
PATH = "/home/of_alice/texts/held.txt"


@pytest.fixture(scope="module")
def config():
    return llama_c4.compose("model=tiny", "data=markov", "logging.wandb.entity=lab_of_alice")


@pytest.fixture
def run_dir(config, tmp_path):
    config = apply_settings(config, {"run.output_dir": str(tmp_path / "of_alice")})
    write_run(config, 3.0)
    return run_folder(config)


def write_lines(file, *records):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("".join(json.dumps(record) + "\n" for record in records))


def test_every_record_is_copied_without_machines_and_paths_and_no_other_file(run_dir, tmp_path):
    records = ["result.json", "environment.json", "tasks/piqa.json", "dynamics/analysis/update_000010/hessian.json"]
    for name in records:
        write_lines(run_dir / name, MACHINE | {"file": PATH, "loss": 2.5})
    evaluations = ["evaluations.jsonl", "other_caches/a/evaluations.jsonl"]
    for name in evaluations:
        write_lines(run_dir / name, {"file": PATH, "loss": 2.5})
    numbers = ["validation_sums/a.json", "other_caches/a/validation_sums/a.json"]
    for name in numbers:
        write_lines(run_dir / name, {"loss": 2.5})
    for name in ("final.pt", "run.log", "notes.txt", "checkpoints/epoch-0001/state.pt"):
        write_lines(run_dir / name, "of_alice")
    write_lines(run_dir / "metrics.jsonl", {"kind": "mine", "update": 1, f"loss/{PATH}": 2.5, "file": PATH})

    copy = tmp_path / "copy"
    copy_run_records(run_dir, copy)
    assert list_leaks(copy, "of_alice", "987654") == []
    for name in (*records, *evaluations, *numbers):
        assert json.loads((copy / name).read_text())["loss"] == 2.5


@pytest.mark.parametrize(("state", "is_kept"), [("diverged", True), ("finished", True), ("failed", False)])
def test_a_status_keeps_its_message_only_if_that_is_a_result(run_dir, tmp_path, state, is_kept):
    message = "the loss is nan"
    write_lines(run_dir / "status.json", MACHINE | {"state": state, "run_id": "a", "message": message})
    copy_run_records(run_dir, tmp_path / "copy")
    status = json.loads((tmp_path / "copy/status.json").read_text())
    assert status == {"state": state, "run_id": "a", "message": message if is_kept else OMITTED_MESSAGE}


def test_attempts_have_numbered_hosts_and_no_changed_paths(run_dir, tmp_path):
    changes = ["threads: 2 → 4", "python: /opt/my env of_alice/python → /usr/bin/python"]
    moved = MACHINE | {"host": "other_of_alice", "machine_changes": changes}
    write_lines(run_dir / "lineage.jsonl", MACHINE, moved, MACHINE, {"source": PATH})
    copy_run_records(run_dir, tmp_path / "copy")
    *attempts, last = map(json.loads, (tmp_path / "copy/lineage.jsonl").read_text().splitlines())
    assert attempts == [
        {"host": "host-1"},
        {"host": "host-2", "machine_changes": ["threads: 2 → 4", "python: changed"]},
        {"host": "host-1"},
    ]
    assert "of_alice" not in last["source"]


def test_a_corrupt_line_of_metrics_keeps_its_place_but_not_its_text(run_dir, tmp_path):
    (run_dir / "metrics.jsonl").write_text(f'{{"file": "{PATH}\n{{"kind": "train", "update": 2}}\n')
    copy_run_records(run_dir, tmp_path / "copy")
    first, second = (tmp_path / "copy/metrics.jsonl").read_text().splitlines()
    assert "of_alice" not in first
    assert json.loads(second)["update"] == 2
