"""After a node crash, which loses whatever was not synced, the same command gives the undisturbed result."""

import json

import pytest

from llama_c4.commands.main import main
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.blank_figures import skip_figure_files
from tests.disk_faults import CrashModel
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.micro_run import UNSTABLE

pytestmark = pytest.mark.slow

SHORT = [
    "training.total_tokens=384",
    "training.epoch_tokens=384",
    "training.micro_batch_size=8",
    "training.rescue.every_minutes=0",
    "evaluation.samples=0",
    "logging.progress=off",
]


@pytest.fixture
def disk(tmp_path, monkeypatch):
    """The crash model of the output folder. As in a long run, status.json is rewritten between checkpoints."""
    monkeypatch.setattr("llama_c4.storage.checkpoint.run_folder._STATUS_INTERVAL_SECONDS", 0)
    (tmp_path / "runs").mkdir()
    return CrashModel(tmp_path / "runs", monkeypatch)


@pytest.fixture(params=[2, pytest.param(25, marks=pytest.mark.release)])
def num_crashes(request):
    return request.param


def read_results(folder):
    results = {}
    for file in folder.rglob("result.json"):
        loss = json.loads(file.read_text())["loss"]
        results[str(file)] = [loss, records(file.parent), final_parts(file.parent)]
    for file in folder.rglob("selection.json"):
        results[str(file)] = json.loads(file.read_text())["promoted"]
    return results


def check_crashes(disk, command, num_crashes):
    """Repeat a command after evenly spaced crashes, of which the last one follows the command's end."""
    assert main(command) == 0
    expected = read_results(disk.folder)
    images = [*disk.images, disk.take_image()]
    for image in images:
        assert all(content for name, content in image.items() if name.endswith((".json", ".yaml", ".pt")))

    for number in range(1, num_crashes + 1):
        disk.restore(images[number * len(images) // num_crashes - 1])
        assert main(command) == 0
        assert_same(read_results(disk.folder), expected)
    return expected


def test_run_survives_a_crash(micro, disk, num_crashes):
    assert len(check_crashes(disk, ["train", *micro, *SHORT, "run.on_finished=skip"], num_crashes)) == 1


def test_sweep_survives_a_crash(micro, disk, num_crashes):
    command = ["train", "-m", *micro, *SHORT, "run.name=null", "optim.lr=0.01,0.02"]
    assert len(check_crashes(disk, command, num_crashes)) == 2


def test_campaign_survives_a_crash(micro, disk, num_crashes, tmp_path, monkeypatch):
    # Drawing would take most of the time.
    skip_figure_files(monkeypatch)
    monkeypatch.setattr("llama_c4.results.report.html.render_page", lambda *_: "page")
    overrides = [override for override in (*micro, *SHORT) if not override.startswith("run.")]
    stages = {"a": {"axes": {"optim.lr": [0.001, 0.02]}, "promote": {"top": 1}}, "b": {"axes": {"optim.beta2": [0.9]}}}
    definition = tmp_path / "two.yaml"
    definition.write_text(json.dumps({"name": "two", "overrides": overrides, "seeds": [1], "stages": stages}))
    command = ["campaign", str(definition), "--folder", str(disk.folder / "two"), "hydra/launcher=debug"]
    assert len(check_crashes(disk, command, num_crashes)) == 4  # three runs and a promotion


def test_diverged_run_keeps_its_records_in_a_crash(micro, disk):
    overrides = [*micro, *UNSTABLE, "optim.lr=1e20", "logging.log_every=1", "dynamics.norms=1"]
    assert main(["train", *overrides]) == 1
    image = disk.take_image()
    for name in ("metrics.jsonl", "dynamics/scalars.jsonl"):
        file = disk.folder / "micro" / name
        assert image[str(file)] == file.read_bytes() != b""


def test_run_resumes_after_a_crash_has_emptied_an_unsynced_status(micro, tmp_path):
    run = tmp_path / "runs" / "micro"
    assert run_training(compose_config([*micro, *SHORT]), stop=StopAt(3)) == 75
    run_id = json.loads((run / "status.json").read_text())["run_id"]
    (run / "status.json").write_bytes(b"")

    assert main(["train", *micro, *SHORT]) == 0
    _, second_attempt = map(json.loads, (run / "lineage.jsonl").read_text().splitlines())
    assert second_attempt["update"] > 0
    assert json.loads((run / "result.json").read_text())["run_id"] == run_id
