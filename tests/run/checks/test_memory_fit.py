"""Settings that the user left open are fitted to a GPU's memory, and the run identity stays the same."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import run_folder
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.run.checks import memory_fit
from llama_c4.run.checks.estimate import MeasuredMemory, estimate_run_memory, interpolate_peak
from llama_c4.run.checks.memory_fit import (
    BATCH_WORKERS_KEY,
    EVALUATION_BATCH,
    MICRO_BATCH_KEY,
    check_memory,
    choose_memory_settings,
    fit_to_memory,
)
from llama_c4.run.compose import compose_config
from tests.tiny_training import tiny_runtime

GPU = replace(
    tiny_runtime(), device=torch.device("cuda"), precision="bfloat16", compile_mode="default", batch_workers=True
)


@pytest.fixture(autouse=True)
def _eight_gigabytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_fit, "read_total_memory", lambda device: 8 * 2**30)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "precision", "expected"),
    [
        ("experiment=demo", "float32", {}),
        ("model=20m", "bfloat16", {MICRO_BATCH_KEY: 64}),
        ("model=20m", "float32", {MICRO_BATCH_KEY: 32}),
        ("training.micro_batch_size=100 runtime.fit_micro_batch=true", "bfloat16", {MICRO_BATCH_KEY: 64}),
        ("topology=packed4_awc", "bfloat16", {BATCH_WORKERS_KEY: False}),
        ("topology=diloco training.batch_tokens=1048576", "bfloat16", {MICRO_BATCH_KEY: 32, BATCH_WORKERS_KEY: False}),
        ("training.micro_batch_size=8", "bfloat16", {EVALUATION_BATCH: 16}),  # selects the plain loss
    ],
)
def test_open_settings_are_fitted_and_logged(overrides: str, precision: str, expected: dict) -> None:
    config, runtime = compose_config(overrides.split()), replace(GPU, precision=precision)
    assert choose_memory_settings(config, runtime) == expected
    fitted, runtime = fit_to_memory(config, runtime)
    check_memory(fitted, runtime)
    assert run_folder(fitted) == run_folder(config)
    assert all(key in runtime.notes[0] for key in expected)
    assert runtime.batch_workers == (BATCH_WORKERS_KEY not in expected)
    assert compose_config(to_overrides(fitted)).runtime == fitted.runtime


@pytest.mark.parametrize(
    "overrides",
    [
        "training.micro_batch_size=128",
        "runtime.fit_micro_batch=false",
        "topology=packed4_awc runtime.batch_workers=true training.micro_batch_size=32",
        "trainer=full_batch data.fixed_tokens=262144",
    ],
)
def test_explicit_and_recipe_settings_are_rejected_with_a_recipe_preserving_fix(overrides: str) -> None:
    config = compose_config(overrides.split())
    with pytest.raises(ConfigError) as error:
        check_memory(*fit_to_memory(config, GPU))
    fixed = compose_config([*overrides.split(), *re.findall(r"\S+=\w+", str(error.value))[1:]])
    check_memory(fixed, GPU)
    assert run_folder(fixed) == run_folder(config)


def test_explicit_evaluation_batch_is_kept_with_a_warning() -> None:
    fitted, runtime = fit_to_memory(compose_config(["evaluation.batch_size=1024"]), GPU)
    assert fitted.evaluation.batch_size == 1024 and "evaluation.batch_size=1024" in runtime.notes[-1]


def test_the_estimate_includes_long_validation_rows() -> None:
    config = compose_config(["experiment=speedrun_tiny", "evaluation.context_length=262144"])
    assert estimate_run_memory(config, "cuda") > 262144 * config.model.vocab_size * 4


Z_LOSS = ["model=20m", "+aux_losses.z._target_=my.ZLoss"]
MEASURED = MeasuredMemory({"plain": {1: 2**30, 2: 3 * 2**29}}, {"plain": {1: 2**29, 2: 2**30}})
"""Half a GiB per sequence, so that 8 sequences fit into 80% of the GPU, and 14 into all of it."""


def test_peaks_are_interpolated_and_extrapolated() -> None:
    peaks = {1: 50, 2: 60, 4: 100}
    assert [interpolate_peak(peaks, size) for size in (0, 1, 3, 4, 10)] == [0, 50, 80, 100, 220]


def test_measured_code_gets_smaller_batches_and_one_note() -> None:
    config = compose_config(Z_LOSS)
    _, provisional_runtime = fit_to_memory(config, GPU)
    fitted, runtime = fit_to_memory(config, provisional_runtime, measured=MEASURED)
    assert (fitted.training.micro_batch_size, fitted.evaluation.batch_size) == (8, 8)
    assert len(runtime.notes) == 1 and f"{MICRO_BATCH_KEY}=8" in runtime.notes[0]


def test_an_explicit_size_is_rejected_only_if_an_eager_pass_cannot_fit() -> None:
    overrides = [*Z_LOSS, "training.micro_batch_size=16"]
    without_short_batches = compose_config([*overrides, "training.epoch_boundary=whole_updates"])
    check_memory(without_short_batches, GPU, measured=MEASURED)
    with pytest.raises(ConfigError, match=f"set {MICRO_BATCH_KEY}=8"):
        check_memory(without_short_batches, replace(GPU, compile_mode=None), measured=MEASURED)

    with_15_left = compose_config([*overrides, "training.epoch_tokens=146432", "training.total_tokens=146432"])
    with pytest.raises(ConfigError, match=f"set {MICRO_BATCH_KEY}=8"):
        check_memory(with_15_left, GPU, measured=MEASURED)


@pytest.mark.parametrize(
    ("saved_size", "saved_gib", "is_compiled", "expected"),
    [(2, 4, True, 2), (16, 8, True, 16), (16, 8, False, 8), (16, 80, True, 8)],
    ids=["from a smaller GPU", "fits when compiled", "does not fit", "from a larger GPU"],
)
def test_a_resumed_run_keeps_a_micro_batch_size_that_fits(
    saved_size: int, saved_gib: int, is_compiled: bool, expected: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = compose_config([*Z_LOSS, "training.epoch_boundary=whole_updates"])
    monkeypatch.setattr(memory_fit, "load_config", lambda _: apply_settings(config, {MICRO_BATCH_KEY: saved_size}))
    environment = {"device": "cuda:0", "hardware": {"gpu": {"memory_bytes": saved_gib * 2**30}}}
    (tmp_path / "environment.json").write_text(json.dumps(environment))
    runtime = GPU if is_compiled else replace(GPU, compile_mode=None)
    assert choose_memory_settings(config, runtime, resumed=tmp_path, measured=MEASURED)[MICRO_BATCH_KEY] == expected
