"""Interleaved benchmarking: turn order and isolation of failures."""

from functools import partial
from pathlib import Path

import pytest
import torch

from llama_c4.config.errors import ConfigError, DivergedError
from llama_c4.run.compose import compose_config
from llama_c4.runtime.compilation import CompilationError
from llama_c4.tools.profiling.interleave import classify_failure, median_ratio, run_interleaved, run_interleaved_fresh
from llama_c4.tools.profiling.measure import measure_runs
from llama_c4.tools.profiling.protocol import MeasuredRun, TimingProtocol
from tests.micro_run import DATA, SHAPE
from tests.tools.profiling import candidates

SMALLEST = [*SHAPE, *DATA, "training.batch_tokens=64", "runtime.device=cpu", "runtime.threads=1"]


@pytest.mark.slow
@pytest.mark.parametrize(("device", "order"), [("cpu", "ABAB"), ("cuda", "AABB")])
def test_cpu_candidates_interleave_and_gpu_candidates_run_in_sequence(device: str, order: str, tmp_path: Path) -> None:
    file = tmp_path / "notes"
    results = run_interleaved({name: partial(candidates.note, name, device, file) for name in "AB"})
    assert file.read_text() == order
    assert results == {name: {"status": "measured", "name": name} for name in "AB"}


@pytest.mark.slow
def test_failed_candidate_is_classified_and_others_continue(tmp_path: Path) -> None:
    healthy = partial(candidates.note, "A", "cpu", tmp_path / "notes")
    results = run_interleaved({"diverging": candidates.diverge, "killed": candidates.die, "sound": healthy})
    assert results["killed"]["status"] == "killed" and "-9" in results["killed"]["reason"]
    assert results["diverging"] == {"status": "not_finite", "reason": "the loss is nan"}
    assert results["sound"] == {"status": "measured", "name": "A"}


@pytest.mark.slow
def test_slow_candidate_times_out() -> None:
    results = run_interleaved({"run": candidates.sleep}, limit_seconds=0.5)
    assert results["run"]["status"] == "time_out" and "0.5" in results["run"]["reason"]


@pytest.mark.slow
def test_child_processes_are_killed_before_next_candidate(tmp_path: Path) -> None:
    results = run_interleaved(
        dict.fromkeys("AB", partial(candidates.spawn_lock_holder, tmp_path / "lock")), limit_seconds=600
    )
    assert [result["status"] for result in results.values()] == ["measured", "measured"]


@pytest.mark.slow
def test_fresh_processes_are_collected_per_round(tmp_path: Path) -> None:
    lock = partial(candidates.spawn_lock_holder, tmp_path / "lock")
    results = run_interleaved_fresh({"lock": lock, "diverging": candidates.diverge}, rounds=2)
    assert results == {
        "lock": {"status": "measured"},
        "diverging": {"status": "not_finite", "reason": "the loss is nan"},
    }


def test_ratio_is_median_of_per_round_ratios() -> None:
    assert median_ratio([2.0, 2.0, 12.0], [1.0, 2.0, 4.0]) == 2  # the ratio of the medians is 1


@pytest.mark.slow
def test_a_run_that_diverges_drops_out_and_the_others_are_measured() -> None:
    diverging = compose_config([*SMALLEST, "optim.lr=1e30", "lr_schedule.warmup_steps=1", "optim.grad_clip=null"])
    protocol = TimingProtocol(warmup=1, windows=3, updates=5, use_real_data=False, limit_seconds=600)
    healthy = compose_config([*SMALLEST, "optim=anvil"])  # anvil engages later than any benchmark runs
    results = measure_runs({"diverging": MeasuredRun(diverging), "sound": MeasuredRun(healthy)}, protocol)
    assert [result["status"] for result in results.values()] == ["not_finite", "measured"]
    assert len(results["sound"]["windows"]) == 3 and len(results["sound"]["losses"]) == 4


@pytest.mark.slow
def test_real_data_comes_from_the_prepared_cache(micro_cache: Path, tmp_path: Path) -> None:
    protocol = TimingProtocol(warmup=1, windows=2, updates=2, use_real_data=True, limit_seconds=600)
    cache_dirs = {"prepared": micro_cache, "missing": tmp_path / "none"}
    configs = {
        name: compose_config([*SMALLEST, f"data.cache_dir={cache_dir}"]) for name, cache_dir in cache_dirs.items()
    }
    results = measure_runs({name: MeasuredRun(config) for name, config in configs.items()}, protocol)
    assert (results["prepared"]["status"], results["missing"]["status"]) == ("measured", "settings")
    assert str(tmp_path / "none") in results["missing"]["reason"]


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ConfigError("an invalid setting"), "settings"),
        (DivergedError("the loss is nan"), "not_finite"),
        (CompilationError("no C++ compiler"), "compiler"),
        (torch.OutOfMemoryError("CUDA out of memory"), "device_memory"),
        (RuntimeError("CUDA error: out of memory\nCUDA kernel errors might be …"), "device_memory"),
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"), "device_memory"),
        (MemoryError(), "host_memory"),
        (RuntimeError("DefaultCPUAllocator: can't allocate memory"), "host_memory"),
        (ModuleNotFoundError("No module named 'litgpt'"), "missing"),
        (RuntimeError("shapes do not fit"), "error"),
    ],
)
def test_failures_are_classified_by_cause(error: Exception, expected: str) -> None:
    assert classify_failure(error) == expected
