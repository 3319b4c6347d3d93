"""The speedrun model on synthetic token files: prepare, train full-batch, publish and analyze."""

import subprocess
from pathlib import Path

import pytest

from llama_c4.analysis import curvature
from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from llama_c4.dynamics.flat_params import FlatLayout, Partition, by_layer
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.runtime.stop_signals import StopRequest
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.end_to_end.training.micro_speedrun import KILLS, find_output_dir, overrides
from tests.end_to_end.training.recorded_dynamics import measured, without_times
from tests.exports import link_cache

__all__ = ["overrides"]  # a fixture


def contents(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.slow
@pytest.mark.usefixtures("blank_figures")
def test_commands_read_a_published_run_without_modifying_it(
    overrides: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["train", *overrides, "training.total_updates=4", "training.epoch_updates=2", "run.name=source"]) == 0
    run, published = find_output_dir(overrides) / "source", find_output_dir(overrides).parent / "published"
    rows = records(run)
    assert [row["update"] for row in rows if row["kind"] == "train"] == [1, 2, 3, 4]
    assert main(["export", str(run), "--as", "dataset", "--to", str(published)]) == 0
    folder = published / "full_batch"
    assert sorted(path.name for path in (folder / "checkpoints").iterdir()) == ["step_000002", "step_000004"]
    before = contents(published)
    capsys.readouterr()
    assert main(["runs", str(published)]) == 0
    assert "full_batch" in capsys.readouterr().out
    monkeypatch.chdir(published.parent)
    link_cache(load_config(run).data.cache_dir)
    assert main(["evaluate", str(folder)]) == 0
    last = [row["loss"] for row in rows if row["kind"] == "validation"][-1]
    assert f"loss {last:.6f}" in capsys.readouterr().out

    def merge_blocks(layout: FlatLayout) -> Partition:
        """Treat the model as one block: its depth is fixed, and each block costs three eigenvalue searches."""
        return {"all": tuple(layout.slices)}

    monkeypatch.setattr(curvature, by_layer.__name__, merge_blocks)
    few = ["probe_sequences=2", "eigenvalues=1", "max_products=3", "density_samples=1", "density_steps=3"]
    assert main(["analyse", str(folder), "--at", "2", *(f"analysis.{override}" for override in few)]) == 0
    assert main(["report", str(folder), "--out", str(run.parent / "report.html")]) == 0
    assert contents(published) == before  # results are written elsewhere


@pytest.mark.release
def test_run_killed_20_times_resumes_bitwise(overrides: list[str], warm_python: Path) -> None:
    command = [warm_python, "-u", "-m", "tests.end_to_end.killed_runs", str(KILLS), *overrides]
    subprocess.run(command, cwd=ROOT, env=quiet_environment(), check=True)
    killed, whole = (find_output_dir(overrides) / name for name in ("killed", "whole"))
    assert_same(final_parts(killed), final_parts(whole))
    assert without_times(killed) == without_times(whole)
    assert measured(killed) == measured(whole)


@pytest.mark.release
@pytest.mark.slow
def test_control_started_with_the_archive_resumes_and_keeps_its_files(overrides: list[str]) -> None:
    kept = [override for override in overrides if not override.startswith(("dynamics.", "training.checkpoint"))]
    control = [*kept, "control=step_matched", "training.batch_tokens=128", "training.epoch_updates=1"]
    archive = ["dynamics=archive", "dynamics.sharpness=null", "dynamics.probe_sequences=2"]
    released = compose_config([*control, *archive, "training.checkpoint_every_epochs=1", "run.name=old"])
    old, new = find_output_dir(overrides) / "old", find_output_dir(overrides) / "new"

    class StopAfterCheckpoint(StopRequest):
        @property
        def requested(self) -> bool:
            return any(old.glob("checkpoints/epoch-0002"))

    assert run_training(released, stop=StopAfterCheckpoint(deadline_seconds=3600)) == 75
    files = set(old.rglob("*.safetensors"))
    assert main(["train", *control, "run.name=old"]) == main(["train", *control, "run.name=new"]) == 0
    assert files and files <= set(old.rglob("*.safetensors")) and not any(new.rglob("*.safetensors"))
    resumed, direct = ([row["loss"] for row in records(run) if row["kind"] == "train"] for run in (old, new))
    assert resumed == direct and len(direct) == 10
