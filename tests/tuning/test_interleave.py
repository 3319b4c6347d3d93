"""Candidates that take turns: what becomes of one has nothing to do with the others."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import torch

from llama_c4.config.compose import compose_config
from llama_c4.config.errors import ConfigError, DivergedError
from llama_c4.runtime.compilation import CompilationError
from llama_c4.tuning.interleave import failure_class, median_ratio, take_fresh_turns, take_turns
from llama_c4.tuning.measure import measure_runs
from llama_c4.tuning.protocol import MeasuredRun, Protocol
from tests.end_to_end.conftest import DATA, SHAPE
from tests.tuning import candidates

SMALLEST = [*SHAPE, *DATA, "training.batch_tokens=64", "runtime.device=cpu", "runtime.threads=1"]


@pytest.mark.parametrize(("device", "order"), [("cpu", "ABAB"), ("cuda", "AABB")])
def test_a_round_touches_every_candidate_but_on_a_card_one_follows_another(
    device: str, order: str, tmp_path: Path
) -> None:
    file = tmp_path / "notes"
    found = take_turns({name: partial(candidates.note, name, device, file) for name in "AB"})
    assert file.read_text() == order
    assert found == {name: {"status": "measured", "name": name} for name in "AB"}


def test_a_candidate_that_fails_is_told_by_its_class_and_the_others_go_on(tmp_path: Path) -> None:
    sound = partial(candidates.note, "A", "cpu", tmp_path / "notes")
    found = take_turns({"diverging": candidates.diverge, "killed": candidates.die, "sound": sound})
    assert found == {
        "diverging": {"status": "not_finite", "reason": "the loss is nan"},
        "killed": {"status": "killed", "reason": "its process ended with -9"},
        "sound": {"status": "measured", "name": "A"},
    }


def test_what_takes_too_long_is_ended() -> None:
    found = take_turns({"it": candidates.sleep}, limit_seconds=0.5)
    assert found == {"it": {"status": "time_out", "reason": "longer than 0.5 seconds"}}


def test_all_that_a_candidate_has_started_is_gone_before_the_next_one_measures(tmp_path: Path) -> None:
    results = take_turns(dict.fromkeys("AB", partial(candidates.leave_another, tmp_path / "lock")), limit_seconds=600)
    assert [result["status"] for result in results.values()] == ["measured", "measured"]


def test_fresh_turns_are_collected_round_by_round(tmp_path: Path) -> None:
    lock = partial(candidates.leave_another, tmp_path / "lock")
    found = take_fresh_turns({"lock": lock, "diverging": candidates.diverge}, rounds=2)
    assert found == {"lock": {"status": "measured"}, "diverging": {"status": "not_finite", "reason": "the loss is nan"}}


def test_a_ratio_is_the_median_of_the_rounds() -> None:
    assert median_ratio([2.0, 2.0, 12.0], [1.0, 2.0, 4.0]) == 2  # the ratio of the medians is 1


@pytest.mark.slow
def test_a_run_that_diverges_drops_out_and_the_others_are_measured() -> None:
    diverging = compose_config([*SMALLEST, "optim.lr=1e30", "lr_schedule.warmup_steps=1", "optim.grad_clip=null"])
    protocol = Protocol(warmup=1, windows=3, updates=5, is_real=False, limit_seconds=600)
    sound = compose_config([*SMALLEST, "optim=anvil"])  # which engages at an update that no benchmark reaches
    found = measure_runs({"diverging": MeasuredRun(diverging), "sound": MeasuredRun(sound)}, protocol)
    assert [result["status"] for result in found.values()] == ["not_finite", "measured"]
    assert len(found["sound"]["windows"]) == 3 and len(found["sound"]["losses"]) == 4


@pytest.mark.slow
def test_real_tokens_come_from_the_prepared_cache_through_the_loader(micro_cache: Path, tmp_path: Path) -> None:
    protocol = Protocol(warmup=1, windows=2, updates=2, is_real=True, limit_seconds=600)
    places = {"prepared": micro_cache, "missing": tmp_path / "none"}
    configs = {name: compose_config([*SMALLEST, f"data.cache_dir={place}"]) for name, place in places.items()}
    found = measure_runs({name: MeasuredRun(config) for name, config in configs.items()}, protocol)
    assert (found["prepared"]["status"], found["missing"]["status"]) == ("measured", "settings")
    assert str(tmp_path / "none") in found["missing"]["reason"]


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ConfigError("a faulty setting"), "settings"),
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
def test_a_failure_has_the_class_of_its_cause(error: Exception, expected: str) -> None:
    assert failure_class(error) == expected
