"""The alignment measurement: resuming, sharing parts between processes, and the zero-noise case."""

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from llama_c4.analysis import measurement
from llama_c4.analysis.alignment import AlignmentMeasurement, summarize
from llama_c4.analysis.epoch_data import Epoch
from llama_c4.analysis.measurement import run_measurement
from llama_c4.analysis.settings import parse_analysis_config
from llama_c4.data.batch import Batch
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.recording.progress import MeasurementProgress
from llama_c4.runtime.atomic_io import write_json
from tests.tiny_llama import tiny_llama
from tests.tiny_training import T, TinyStream

OVERRIDES = ["analysis.directions_at_once=2", "analysis.random_samples=3", "analysis.noise_samples=3"]
METADATA = {"update": 7}


class Killed(Exception):
    pass


class RepeatedStream(TinyStream):
    """Stream that repeats a single block."""

    def batch(self, first: int, count: int) -> Batch:
        return super().batch(0, 1) if count == 1 else Batch(*(x.repeat(count, 1) for x in self._one()), count * T)

    def _one(self) -> tuple[Tensor, Tensor]:
        block = super().batch(0, 1)
        return block.tokens, block.targets


def build_measurement(
    stream: Any = None, workers: list[Mapping[str, Tensor]] | None = None, size: int = 3
) -> AlignmentMeasurement:
    """Build a measurement over four batches of 5 blocks and one batch of 2."""
    updates = (range(5), range(5, 10), range(10, 15), range(15, 20), range(20, 22))
    epoch = Epoch("seen", stream or TinyStream(), updates, 1, T)
    return AlignmentMeasurement(
        tiny_llama(),
        epoch,
        workers or [],
        parse_analysis_config(OVERRIDES),
        batch_size=size,
        progress=MeasurementProgress(print),
    )


def read_scalars(result_path: Path | None) -> dict[str, Any]:
    assert result_path is not None
    record = measurement.read_json(result_path)
    return {key: value for key, value in record.items() if "/" in key}


@pytest.mark.slow
def test_measurement_resumes_after_kill_at_any_save(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    uninterrupted = read_scalars(run_measurement(build_measurement(size=9), tmp_path / "whole", METADATA))
    monkeypatch.setattr(measurement, "SAVE_SECONDS", -1.0)
    write, products = measurement.write_json, DoubleBackward.quadratic_forms
    num_products = 0

    def write_and_die(path: Path, value: Any) -> None:
        write(path, value)
        raise Killed

    def count(self: DoubleBackward, vectors: Any) -> list[float]:
        nonlocal num_products
        num_products += 1
        return products(self, vectors)

    monkeypatch.setattr(measurement, "write_json", write_and_die)
    monkeypatch.setattr(DoubleBackward, "quadratic_forms", count)
    result_path = None
    for _ in range(100):
        try:
            result_path = run_measurement(build_measurement(size=9), tmp_path / "killed", METADATA)
            break
        except Killed:
            continue
    assert read_scalars(result_path) == uninterrupted
    assert num_products == 4 * math.ceil(22 / 9), "two passes per kind, and no batch is repeated"


@pytest.mark.slow
def test_part_locked_by_another_process_is_skipped(tmp_path: Path) -> None:
    alignment = build_measurement()
    (folder,) = {p.parent for p in [_first_part(alignment, tmp_path)]}
    with measurement.Part(folder).try_lock() as acquired:
        assert acquired
        (folder / "progress.json").unlink()
        assert run_measurement(build_measurement(), tmp_path, METADATA) is None, (
            "one part is missing, and the others are done"
        )
    assert read_scalars(run_measurement(build_measurement(), tmp_path, METADATA))["noise/num_directions"] == 3


@pytest.mark.slow
def test_only_one_of_two_finishing_processes_writes_the_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    others: list[Path | None] = []

    def write_while_another_ends(path: Path, value: Any) -> None:
        if path.name != measurement.PROGRESS_FILE:
            with monkeypatch.context() as patch:
                patch.setattr(measurement, "write_json", write_json)
                others.append(run_measurement(build_measurement(), tmp_path, METADATA))
        write_json(path, value)

    monkeypatch.setattr(measurement, "write_json", write_while_another_ends)
    assert read_scalars(run_measurement(build_measurement(), tmp_path, METADATA))["random/num_directions"] == 3
    assert others == [None]


def _first_part(alignment: AlignmentMeasurement, folder: Path) -> Path:
    """Run the measurement, delete its result and return the progress file of its first part."""
    result_path = run_measurement(alignment, folder, METADATA)
    assert result_path is not None
    result_path.unlink()
    return sorted(folder.glob("*.parts/*/progress.json"))[0]


@pytest.mark.slow
def test_identical_batches_have_zero_noise(tmp_path: Path) -> None:
    scalars = read_scalars(run_measurement(build_measurement(RepeatedStream()), tmp_path, METADATA))
    assert (scalars["noise/form"], scalars["noise/norm"], scalars["noise/curvature"]) == (0, 0, None)
    assert scalars["random/curvature"] is not None and scalars["noise/gradient_norm"] > 0


@pytest.mark.slow
def test_result_is_independent_of_hvp_batch_size(tmp_path: Path) -> None:
    results = [
        read_scalars(run_measurement(build_measurement(size=size), tmp_path / str(size), METADATA)) for size in (4, 22)
    ]
    for other in results[1:]:
        assert other == pytest.approx(results[0], rel=1e-11)


def test_wrong_target_count_raises(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="num_targets="):
        run_measurement(build_measurement(TinyStream(ignored=0.3)), tmp_path, METADATA)


@pytest.mark.slow
def test_standard_errors_match_repeated_trials() -> None:
    rng = np.random.default_rng(0)
    squares = rng.uniform(1, 3, size=(1500, 30))
    forms = 2 * squares + rng.normal(size=squares.shape)
    results = [summarize(f.tolist(), s.tolist()) for f, s in zip(forms, squares, strict=True)]
    assert np.std([a.form for a in results]) == pytest.approx(np.mean([a.form_error for a in results]), rel=0.1)
    ratio_errors = [a.curvature_error for a in results]
    assert np.std([a.curvature for a in results]) == pytest.approx(np.mean(ratio_errors), rel=0.1)  # type: ignore[arg-type]
    assert math.isnan(summarize([1.0], [1.0]).form_error) and summarize([0.0], [0.0]).curvature is None


@pytest.mark.slow
def test_quadratic_forms_match_with_cached_graphs() -> None:
    from llama_c4.dynamics.objective import Objective, ProbeSet

    operator = DoubleBackward(
        Objective(tiny_llama(), ProbeSet("two", (TinyStream().batch(0, 2), TinyStream().batch(2, 1))))
    )
    vectors = [
        torch.randn(operator.size, dtype=torch.float64, generator=torch.Generator().manual_seed(i)) for i in (1, 2)
    ]
    expected = [float(v @ operator(v)) for v in vectors]
    assert operator.quadratic_forms(vectors) == pytest.approx(expected, rel=1e-12)
    with operator.graphs_kept():
        assert operator.quadratic_forms(vectors) == pytest.approx(expected, rel=1e-12)
