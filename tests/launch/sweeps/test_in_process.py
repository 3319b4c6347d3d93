"""Grouping runs into packs: which settings may differ, and what fits in memory."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.launch.sweeps import in_process
from llama_c4.launch.sweeps.in_process import estimate_memory_fraction, measure_memory_fraction, plan_packs
from llama_c4.run.compose import compose_config
from llama_c4.run.pack import PackJob
from llama_c4.runtime.child_process import run_in_child_process
from tests.micro_run import micro_overrides

MemoryFraction = Callable[[RunConfig], float | None]


def lanes(config: RunConfig) -> int:
    return num_workers(config.topology) or 1


def small(config: RunConfig) -> float | None:
    return 0.1 * lanes(config)


def large(config: RunConfig) -> float | None:
    """Six runs exceed the memory; three need a trial update."""
    return 0.18 * lanes(config)


def larger_than_estimated(config: RunConfig) -> float | None:
    return 0.35 * lanes(config)


def killed(config: RunConfig) -> float | None:
    return None


def jobs(tmp_path: Path, *varying: str) -> list[PackJob]:
    runs = []
    for number, settings in enumerate(varying):
        overrides = [*micro_overrides(tmp_path / "cache", tmp_path), *settings.split(), f"run.name=r{number}"]
        runs.append(PackJob(f"r{number}", compose_config(overrides)))
    return runs


def plan(runs: list[PackJob], estimate: MemoryFraction, measure: MemoryFraction = killed) -> list[list[PackJob]]:
    """Plan packs with stand-ins for the child processes that estimate and measure their memory."""
    stand_ins = {estimate_memory_fraction: estimate, measure_memory_fraction: measure}
    with patch.object(in_process, "run_in_child_process", lambda function, config: stand_ins[function](config)):
        return plan_packs(runs)


def labels(packs: list[list[PackJob]]) -> list[list[str]]:
    return [[job.label for job in pack] for pack in packs]


SIX = [f"optim.lr={lr}e-3 runtime.seed={seed}" for seed in (1, 2) for lr in (1, 2, 3)]


@pytest.mark.slow
def test_different_shapes_and_batches_are_packed_separately(tmp_path: Path) -> None:
    varied = jobs(tmp_path, "optim.lr=1e-3", "model.num_layers=2", "optim.lr=2e-3", "training.micro_batch_size=2")
    assert labels(plan(varied, estimate=small)) == [["r0", "r2"], ["r1"], ["r3"]]


def test_decentralized_runs_are_not_packed_together(tmp_path: Path) -> None:
    packed = "topology=packed4_awc training.batch_tokens=128 training.micro_batch_size=2"
    two = jobs(tmp_path, f"{packed} training.epoch_tokens=1280", f"{packed} training.epoch_tokens=1280 optim.lr=1e-3")
    assert labels(plan(two, estimate=small)) == [["r0"], ["r1"]]


def test_data_parallel_runs_are_not_packed_together(tmp_path: Path) -> None:
    two = jobs(tmp_path, "runtime.processes=2", "runtime.processes=2 optim.lr=1e-3")
    assert labels(plan(two, estimate=small)) == [["r0"], ["r1"]]


@pytest.mark.slow
def test_a_small_pack_needs_no_trial(tmp_path: Path) -> None:
    assert labels(plan(jobs(tmp_path, *SIX[:5]), estimate=small, measure=killed)) == [["r0", "r1", "r2", "r3", "r4"]]


@pytest.mark.slow
def test_an_oversized_pack_is_halved(tmp_path: Path) -> None:
    halves = [["r0", "r1", "r2"], ["r3", "r4", "r5"]]
    assert labels(plan(jobs(tmp_path, *SIX), estimate=large, measure=large)) == halves


@pytest.mark.slow
def test_a_pack_is_halved_again_if_its_trial_needs_too_much_memory(tmp_path: Path) -> None:
    quarters = [["r0", "r1"], ["r2"], ["r3", "r4"], ["r5"]]
    assert labels(plan(jobs(tmp_path, *SIX), estimate=large, measure=larger_than_estimated)) == quarters


def test_a_killed_trial_counts_as_not_fitting(tmp_path: Path) -> None:
    two = jobs(tmp_path, *SIX[:2])
    assert labels(plan(two, estimate=lambda config: 0.9, measure=killed)) == [["r0"], ["r1"]]


@pytest.mark.slow
def test_memory_is_estimated_and_measured_on_this_machine(tmp_path: Path) -> None:
    from llama_c4.config.pack import build_pack_config

    config = build_pack_config([job.config for job in jobs(tmp_path, *SIX[:2])])
    expected, measured = estimate_memory_fraction(config), measure_memory_fraction(config)
    assert expected is not None and measured is not None
    assert 0 < expected < measured < 0.2, "libraries alone take more than this model"


@pytest.mark.slow
def test_a_child_process_can_estimate_the_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llama_c4.launch.sweeps.in_process.SAFE_FRACTION", 0)  # any estimate calls for a trial
    estimate = partial(run_in_child_process, estimate_memory_fraction)
    assert labels(plan(jobs(tmp_path, *SIX[:2]), estimate=estimate, measure=killed)) == [["r0"], ["r1"]]
