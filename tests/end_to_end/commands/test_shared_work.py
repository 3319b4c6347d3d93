"""`analyse --on` and `evaluate --on`: what jobs leave is what the command leaves alone, and faults are told before."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from llama_c4.analysis.alignment import AlignmentStudy
from llama_c4.analysis.partial_results import Part
from llama_c4.commands.main import main
from llama_c4.config.errors import TrainingError
from llama_c4.launch.manifest import read_manifest
from tests.end_to_end.conftest import micro_overrides
from tests.launch.slurm.cluster import TestCluster

SHORT = ["analysis.measures=[alignment]", "analysis.updates=1", "analysis.noise_samples=1", "analysis.random_samples=2"]


@pytest.fixture(scope="module")
def trained(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run that has kept the states of its four epochs."""
    runs = tmp_path_factory.mktemp("trained")
    kept = ["training.checkpoint_policy=interval", "training.checkpoint_every_epochs=1", "logging.progress=off"]
    assert main(["train", *micro_overrides(micro_cache, runs), *kept]) == 0
    return runs / "micro"


@pytest.fixture
def outputs(trained: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """`outputs` of the current folder, with the run under two names."""
    for name in ("a", "b"):
        shutil.copytree(trained, tmp_path / "outputs" / name)
    monkeypatch.chdir(tmp_path)
    return tmp_path / "outputs"


def results(run: Path) -> dict[str, bytes]:
    """Every file of its analyses."""
    place = run / "dynamics" / "analysis"
    return {str(path.relative_to(place)): path.read_bytes() for path in place.rglob("*.json")}


def evaluations(run: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (run / "evaluations.jsonl").read_text().splitlines()]


def test_jobs_analyse_to_the_files_of_the_command_alone(outputs: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["analyse", "outputs/a", "--at", "5,20", *SHORT]) == 0
    alone = capsys.readouterr().out
    twice = ["outputs/b", "outputs/b/final.pt"]
    assert main(["analyse", *twice, *SHORT, "--on", "debug"]) == 0
    assert "analyse: 2 pieces of work in 1 job\n" in capsys.readouterr().out
    assert main(["analyse", "outputs/b", "--at", "5,20", *SHORT, "--on", "debug", "--jobs", "3"]) == 0
    shared = capsys.readouterr().out
    assert "analyse: 4 pieces of work in 3 jobs" in shared
    assert shared.endswith(alone.replace(str(outputs / "a"), str(outputs / "b")).replace("outputs/a", "outputs/b"))
    assert len(results(outputs / "a")) == 6 and results(outputs / "a") == results(outputs / "b")


def test_a_part_that_fails_is_named_and_the_other_states_have_their_results(
    outputs: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    measure, faults = AlignmentStudy.run, ["the disk is full"]

    def run(study: AlignmentStudy, name: str, part: Part) -> None:
        if faults:
            raise TrainingError(faults.pop())
        measure(study, name, part)

    monkeypatch.setattr(AlignmentStudy, "run", run)
    command = ["analyse", "outputs/a", "outputs/b", *SHORT, "--on", "debug"]
    assert main(command) == 1
    told = capsys.readouterr()
    assert "analyse 0: failed: outputs/a/final.pt, alignment_seen, noise_0000: the disk is full" in told.err
    assert "results 0: failed: outputs/a/final.pt: parts of alignment_seen are not done" in told.err
    assert told.out.count("curvature") == 2 and len(results(outputs / "b")) == 3
    assert main(command) == 0
    assert results(outputs / "a") == results(outputs / "b")


def test_jobs_evaluate_to_the_numbers_of_the_command_alone(outputs: Path, capsys: pytest.CaptureFixture[str]) -> None:
    states = ["outputs/a", "outputs/a/checkpoints/epoch-0002", "outputs/b"]
    assert main(["evaluate", *states]) == 0
    alone, told = capsys.readouterr().out, [evaluations(outputs / name) for name in ("a", "b")]
    for _ in range(2):
        assert main(["evaluate", *states, "--on", "debug"]) == 0
        assert capsys.readouterr().out.endswith(alone)
    assert [evaluations(outputs / name) for name in ("a", "b")] == [2 * found for found in told]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["evaluate", "outputs/a", "outputs/c"], "outputs/c: no such run"),
        (["evaluate", "outputs/a", "data.cache_dir=nowhere"], "nowhere"),
        (["evaluate", "outputs/a", "--jobs", "0"], "--jobs=0"),
        (["evaluate", "outputs/a", "launch.gpus=1000"], "gpus=1000, and this machine has"),
        (["analyse", "outputs/a", "launch.time=10"], "launch.time=10"),
        (["analyse", "outputs/a", "--at", "3"], "kept states at updates 5, 10, 15, 20"),
        (["analyse", "outputs/a", "outputs/b", "analysis.probe_set=nowhere"], "nowhere"),
        (["analyse", "outputs/a", "--worker", "1"], "is one model"),
    ],
)
def test_what_the_command_would_refuse_is_refused_before_there_are_jobs(
    words: list[str], message: str, outputs: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*words, "--on", "local"]) == 2
    assert message in capsys.readouterr().err and not (outputs / "jobs").exists()


def test_a_run_that_cannot_take_results_is_refused_before_there_are_jobs(
    outputs: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (outputs / "b" / "dynamics").touch()
    assert main(["analyse", "outputs/a", "outputs/b", *SHORT, "--on", "local"]) == 2
    assert "results lie beside the run" in capsys.readouterr().err and not (outputs / "jobs").exists()


def test_a_folder_that_jobs_cannot_have_is_told(outputs: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (outputs / "jobs").touch()
    assert main(["evaluate", "outputs/a", "--on", "debug"]) == 2
    assert "jobs keep their files there" in capsys.readouterr().err


def test_words_about_jobs_need_a_cluster(outputs: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for word in (["--jobs", "2"], ["launch.cpus=2"]):
        assert main(["evaluate", "outputs/a", *word]) == 2
        assert "hydra/launcher=submitit_slurm" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.slurm
@pytest.mark.timeout(600)
def test_slurm_shares_the_work_out_and_names_what_its_nodes_cannot_do(
    slurm: TestCluster, outputs: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(outputs.parent)  # the fixture of SLURM has gone elsewhere
    monkeypatch.setattr("llama_c4.launch.slurm.cluster.LAST_POLL_SECONDS", 1)
    on = ["--on", "slurm", "launch.partition=main", "launch.cpus=1"]
    assert main(["analyse", "outputs/a", "--at", "5,20", *SHORT]) == 0
    assert main(["analyse", "outputs/b", "--at", "5,20", *SHORT, *on, "launch.detach=true"]) == 0
    assert main(["analyse", "outputs/b", "--at", "5,20", *SHORT, *on]) == 0  # watches the same jobs
    assert results(outputs / "a") == results(outputs / "b")
    (folder,) = (outputs / "jobs").iterdir()
    assert len(read_manifest(folder)) == 2  # one array for the parts, and one job behind it
    assert main(["evaluate", "outputs/a", *on, "runtime.device=cuda"]) == 1  # this machine need not have a GPU
    assert "outputs/a/final.pt: runtime.device=cuda, but torch" in capsys.readouterr().err
