"""Default batch sizes are fitted to the host's memory, and the run identity stays the same."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from llama_c4.config.identity import run_folder
from llama_c4.run.checks import memory_fit
from llama_c4.run.checks.memory_fit import (
    EVALUATION_BATCH,
    MICRO_BATCH_KEY,
    check_memory,
    choose_memory_settings,
    fit_to_memory,
)
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.distributed.ranks import Ranks
from tests.tiny_training import tiny_runtime

CORES = 8


def simulate_host(monkeypatch: pytest.MonkeyPatch, gib: int, threads: int = CORES, ranks: int = 1) -> Runtime:
    """Pretend to be on a machine with this much memory and without /proc."""
    sysconf = {"SC_PAGE_SIZE": 2**14, "SC_PHYS_PAGES": gib * 2**16}
    monkeypatch.setattr(os, "sysconf", sysconf.get)
    monkeypatch.setattr("llama_c4.runtime.hardware.cgroup.PROC_SELF_DIR", Path("/no-proc"))
    monkeypatch.setattr("llama_c4.runtime.hardware.memory.PROC_STATUS_FILE", Path("/no-proc/status"))
    monkeypatch.setattr(memory_fit, "count_usable_cores", lambda: CORES)
    return replace(tiny_runtime(), precision="float32", threads=threads, ranks=Ranks(local_size=ranks))


def test_the_20m_model_starts_on_a_laptop(monkeypatch: pytest.MonkeyPatch) -> None:
    config = compose_config(["model=20m"])
    fitted, runtime = fit_to_memory(config, simulate_host(monkeypatch, 16))
    check_memory(fitted, runtime)
    assert fitted.training.micro_batch_size == 4 and f"{MICRO_BATCH_KEY}=4" in runtime.notes[-1]
    assert run_folder(fitted) == run_folder(config)


@pytest.mark.parametrize(
    ("overrides", "host", "expected"),
    [
        ("model=20m", {"gib": 64}, {}),
        ("model=20m", {"gib": 64, "threads": 2}, {MICRO_BATCH_KEY: 4}),  # one of four concurrent jobs
        ("model=20m", {"gib": 8, "ranks": 4}, {MICRO_BATCH_KEY: 2, EVALUATION_BATCH: 8}),
        ("model=20m training.micro_batch_size=128", {"gib": 16}, {}),
    ],
)
def test_only_defaults_are_fitted_to_the_share_of_a_process(
    overrides: str, host: dict[str, int], expected: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    config = compose_config(overrides.split())
    assert choose_memory_settings(config, simulate_host(monkeypatch, **host)) == expected
