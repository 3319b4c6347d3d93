"""The curvature study: interrupted inside its searches for eigenvalues, and what its settings tell apart."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest

from llama_c4.analysis.curvature import CurvatureStudy
from llama_c4.analysis.partial_results import Part
from llama_c4.analysis.settings import analysis_of_words
from llama_c4.analysis.stability_threshold import Threshold
from llama_c4.data.batch import Batch
from llama_c4.dynamics.estimators.norm_sharpness import Cube
from llama_c4.dynamics.objective import ProbeSet
from llama_c4.dynamics.recording.progress import MeasurementProgress
from tests.dynamics.cases import ragged_set, random_batch, trained_llama


def study(tell: Callable[[str], None]) -> CurvatureStudy:
    """With a clock on which every product takes minutes, so that each is told."""
    waiting, threshold = MeasurementProgress(tell, clock=count(0, 100).__next__), Threshold(lr=0.1, ball=Cube())
    words = ["analysis.max_products=7", "analysis.tolerance=1e-9"]
    return CurvatureStudy(trained_llama(), ragged_set(), threshold, analysis_of_words(words), waiting)


@pytest.mark.parametrize("search", ["extremes_whole", "norm_even"])
def test_an_interrupted_search_goes_on_where_it_was(tmp_path: Path, search: str) -> None:
    told: list[str] = []
    whole, interrupted = Part(tmp_path / "whole"), Part(tmp_path / "interrupted")
    with whole.taken(), interrupted.taken():
        study(told.append).run(search, whole)
        products = len(told)
        assert told[3] == f"measuring curvature, {search}: 3 steps in 6 min 40 s" and products >= 5

        def interrupt(text: str) -> None:
            if "3 steps" in text:
                raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            study(interrupt).run(search, interrupted)
        assert (tmp_path / "interrupted" / "search.pt").exists() and not interrupted.read()
        study(told.append).run(search, interrupted)
        assert len(told) == products + (products - 3)
    assert interrupted.read() == whole.read() and not (tmp_path / "interrupted" / "search.pt").exists()


def test_the_same_sequences_in_other_batches_are_another_analysis() -> None:
    """Their halves are other sequences: processes that cut them otherwise must not share the parts of one error."""
    whole, model, found = random_batch(8, 0), trained_llama(), []
    for size in (2, 4):
        batches = [
            Batch(tokens, targets, targets.numel())
            for tokens, targets in zip(whole.tokens.split(size), whole.targets.split(size), strict=True)
        ]
        probe_set = ProbeSet("rows", tuple(batches))
        mine = CurvatureStudy(model, probe_set, Threshold(lr=1.0), analysis_of_words([]), MeasurementProgress(print))
        found.append((probe_set, mine.settings))
    (fine, of_fine), (coarse, of_coarse) = found
    assert fine.digest == coarse.digest and fine.halves()[0].digest != coarse.halves()[0].digest
    assert of_fine != of_coarse
