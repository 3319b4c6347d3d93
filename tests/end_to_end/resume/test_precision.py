"""An automatic precision is chosen once: a run keeps it when it resumes on another device."""

from pathlib import Path

import pytest
import torch

from llama_c4.run.compose import compose_config
from llama_c4.run.pack import PackJob, run_pack
from llama_c4.run.train import run_training
from llama_c4.runtime.hardware import matmul
from tests.emulated_gpu.comparison import TOLERANCES
from tests.end_to_end.runs import StopAt, records

pytestmark = pytest.mark.slow

SHORT = ["training.total_tokens=512", "training.epoch_tokens=512", "logging.log_every=1", "logging.progress=off"]
SHORT += ["runtime.precision=fastest", "evaluation.samples=0", "evaluation.full_at_end=false"]


def set_bfloat16_support(monkeypatch: pytest.MonkeyPatch, is_supported: bool) -> None:
    monkeypatch.setattr(matmul, "_CPU_MULTIPLIES_BFLOAT16", is_supported)
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: "AVX512")


def read_losses(folder: Path) -> list[float]:
    return [row["loss"] for row in records(folder) if row["kind"] == "train"]


@pytest.mark.parametrize("starts_in_bfloat16", [False, True])
def test_muon_resumes_with_the_losses_of_the_first_device(
    starts_in_bfloat16: bool, micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    overrides, runs = [*micro, *SHORT, "optim=muon"], tmp_path / "runs"
    set_bfloat16_support(monkeypatch, starts_in_bfloat16)
    assert run_training(compose_config([*overrides, "run.name=uninterrupted"])) == 0
    assert run_training(compose_config(overrides), stop=StopAt(4)) == StopAt.exit_code
    assert 0 < len(read_losses(runs / "micro")) < 3
    set_bfloat16_support(monkeypatch, not starts_in_bfloat16)
    assert run_training(compose_config(overrides)) == 0
    tolerance = TOLERANCES["bfloat16"] if starts_in_bfloat16 else 0  # emulated bfloat16 rounds differently
    assert read_losses(runs / "micro") == pytest.approx(read_losses(runs / "uninterrupted"), rel=tolerance)
    assert ("hydra.launcher.constraint" in (runs / "micro/run.log").read_text()) == starts_in_bfloat16


def test_runs_of_a_pack_that_started_on_different_devices_resume_separately(
    micro: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs = []
    for seed in (0, 1):
        config = compose_config([*micro, *SHORT, f"runtime.seed={seed}", f"run.name=seed{seed}"])
        set_bfloat16_support(monkeypatch, bool(seed))
        assert run_training(config, stop=StopAt(4)) == StopAt.exit_code
        jobs.append(PackJob(f"seed{seed}", config))
    assert [outcome.state for outcome in run_pack(jobs).values()] == ["succeeded"] * 2
