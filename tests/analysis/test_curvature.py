"""The curvature measurement: resuming eigenvalue searches, and the settings that identify a result."""

from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest

from llama_c4.analysis.curvature import CurvatureMeasurement
from llama_c4.analysis.measurement import Part
from llama_c4.analysis.settings import parse_analysis_config
from llama_c4.data.batch import Batch
from llama_c4.dynamics.estimators.sharpness import Cube
from llama_c4.dynamics.objective import ProbeSet
from llama_c4.dynamics.recording.progress import MeasurementProgress
from llama_c4.dynamics.sharpness_searches import Threshold
from tests.dynamics.cases import ragged_set, random_batch, trained_llama


def build_measurement(log: Callable[[str], None]) -> CurvatureMeasurement:
    """Build a measurement whose clock advances 100 s per product, so that every product is logged."""
    progress, threshold = MeasurementProgress(log, clock=count(0, 100).__next__), Threshold(lr=0.1, ball=Cube())
    overrides = ["analysis.max_products=7", "analysis.tolerance=1e-9"]
    return CurvatureMeasurement(trained_llama(), ragged_set(), threshold, parse_analysis_config(overrides), progress)


@pytest.mark.slow
@pytest.mark.parametrize("search", ["extremes_whole", "norm_even"])
def test_interrupted_search_resumes(tmp_path: Path, search: str) -> None:
    messages: list[str] = []
    whole, interrupted = Part(tmp_path / "whole"), Part(tmp_path / "interrupted")
    with whole.try_lock(), interrupted.try_lock():
        build_measurement(messages.append).run(search, whole)
        products = len(messages)
        assert search in messages[3] and "3 steps" in messages[3] and products >= 5

        def interrupt(text: str) -> None:
            if "3 steps" in text:
                raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            build_measurement(interrupt).run(search, interrupted)
        assert (tmp_path / "interrupted" / "search.pt").exists() and not interrupted.read()
        build_measurement(messages.append).run(search, interrupted)
        assert len(messages) == products + (products - 3)
    assert interrupted.read() == whole.read() and not (tmp_path / "interrupted" / "search.pt").exists()


def test_batching_is_part_of_the_measurement_identity() -> None:
    """Different batching gives different halves, so such processes must not share parts."""
    whole, model, results = random_batch(8, 0), trained_llama(), []
    for size in (2, 4):
        batches = [
            Batch(tokens, targets, targets.numel())
            for tokens, targets in zip(whole.tokens.split(size), whole.targets.split(size), strict=True)
        ]
        probe_set = ProbeSet("rows", tuple(batches))
        curvature = CurvatureMeasurement(
            model, probe_set, Threshold(lr=1.0), parse_analysis_config([]), MeasurementProgress(print)
        )
        results.append((probe_set, curvature.settings))
    (fine, fine_settings), (coarse, coarse_settings) = results
    assert fine.digest == coarse.digest and fine.halves()[0].digest != coarse.halves()[0].digest
    assert fine_settings != coarse_settings
