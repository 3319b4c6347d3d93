"""The alignment study in pieces: interrupted, shared out, and where there is no noise at all."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from llama_c4.analysis import measurement as analysis_study
from llama_c4.analysis import partial_results
from llama_c4.analysis.alignment import AlignmentStudy
from llama_c4.analysis.epoch_data import Epoch
from llama_c4.analysis.measurement import run_study
from llama_c4.analysis.settings import analysis_of_words
from llama_c4.data.batch import Batch
from llama_c4.dynamics.estimators.quadratic_forms import summarize
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.recording.progress import MeasurementProgress
from llama_c4.runtime.atomic_io import write_json
from tests.tiny_llama import tiny_llama
from tests.tiny_training import T, TinyStream

WORDS = ["analysis.directions_at_once=2", "analysis.random_samples=3", "analysis.noise_samples=3"]
HEAD = {"update": 7}


class Killed(Exception):
    pass


class SameStream(TinyStream):
    """One block of text, again and again."""

    def batch(self, first: int, count: int) -> Batch:
        return super().batch(0, 1) if count == 1 else Batch(*(x.repeat(count, 1) for x in self._one()), count * T)

    def _one(self) -> tuple[Tensor, Tensor]:
        one = super().batch(0, 1)
        return one.tokens, one.targets


def study(stream: Any = None, workers: list[Mapping[str, Tensor]] | None = None, size: int = 3) -> AlignmentStudy:
    """Four batches of 5 blocks and one of 2."""
    updates = (range(5), range(5, 10), range(10, 15), range(15, 20), range(20, 22))
    epoch = Epoch("seen", stream or TinyStream(), updates, 1, T)
    return AlignmentStudy(
        tiny_llama(),
        epoch,
        workers or [],
        analysis_of_words(WORDS),
        batch_size=size,
        waiting=MeasurementProgress(print),
    )


def numbers(place: Path | None) -> dict[str, Any]:
    assert place is not None
    record = partial_results.read_json(place)
    return {key: value for key, value in record.items() if "/" in key}


def test_killed_after_any_save_it_goes_on_and_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole = numbers(run_study(study(size=9), tmp_path / "whole", HEAD))
    monkeypatch.setattr(partial_results, "SAVE_SECONDS", -1.0)
    write, products = partial_results.write_json, DoubleBackward.quadratic_forms
    made = 0

    def write_and_die(path: Path, value: Any) -> None:
        write(path, value)
        raise Killed

    def count(self: DoubleBackward, vectors: Any) -> list[float]:
        nonlocal made
        made += 1
        return products(self, vectors)

    monkeypatch.setattr(partial_results, "write_json", write_and_die)
    monkeypatch.setattr(DoubleBackward, "quadratic_forms", count)
    place = None
    for _ in range(100):
        try:
            place = run_study(study(size=9), tmp_path / "killed", HEAD)
            break
        except Killed:
            continue
    assert numbers(place) == whole
    assert made == 4 * math.ceil(22 / 9), "two passes for each kind, and no batch of any of them twice"


def test_what_another_process_holds_is_left_to_it(tmp_path: Path) -> None:
    mine = study()
    (folder,) = {p.parent for p in [_first_part(mine, tmp_path)]}
    with partial_results.Part(folder).taken() as is_ours:
        assert is_ours
        (folder / "progress.json").unlink()
        assert run_study(study(), tmp_path, HEAD) is None, "one part is missing, and the others are done"
    assert numbers(run_study(study(), tmp_path, HEAD))["noise/num_directions"] == 3


def test_of_processes_that_end_together_one_writes_the_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    others: list[Path | None] = []

    def write_while_another_ends(path: Path, value: Any) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(analysis_study, "write_json", write_json)
            others.append(run_study(study(), tmp_path, HEAD))
        write_json(path, value)

    monkeypatch.setattr(analysis_study, "write_json", write_while_another_ends)
    assert numbers(run_study(study(), tmp_path, HEAD))["random/num_directions"] == 3
    assert others == [None]


def _first_part(mine: AlignmentStudy, folder: Path) -> Path:
    """Run everything, and forget the result but not the parts."""
    place = run_study(mine, folder, HEAD)
    assert place is not None
    place.unlink()
    return sorted(folder.glob("*.parts/*/progress.json"))[0]


def test_where_all_batches_hold_the_same_tokens_there_is_no_noise_and_no_curvature_of_it(tmp_path: Path) -> None:
    found = numbers(run_study(study(SameStream()), tmp_path, HEAD))
    assert (found["noise/form"], found["noise/norm"], found["noise/curvature"]) == (0, 0, None)
    assert found["random/curvature"] is not None and found["noise/gradient_norm"] > 0


def test_the_size_of_a_product_changes_no_number(tmp_path: Path) -> None:
    found = [numbers(run_study(study(size=size), tmp_path / str(size), HEAD)) for size in (4, 22)]
    for other in found[1:]:
        assert other == pytest.approx(found[0], rel=1e-11)


def test_a_batch_with_another_number_of_targets_than_it_should_have_raises(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="targets that count and says"):
        run_study(study(TinyStream(ignored=0.3)), tmp_path, HEAD)


def test_errors_are_those_of_a_mean_and_of_a_ratio_of_sums() -> None:
    random = np.random.default_rng(0)
    squares = random.uniform(1, 3, size=(1500, 30))
    forms = 2 * squares + random.normal(size=squares.shape)
    found = [summarize(f.tolist(), s.tolist()) for f, s in zip(forms, squares, strict=True)]
    assert np.std([a.form for a in found]) == pytest.approx(np.mean([a.form_error for a in found]), rel=0.1)
    ratio_errors = [a.curvature_error for a in found]
    assert np.std([a.curvature for a in found]) == pytest.approx(np.mean(ratio_errors), rel=0.1)  # type: ignore[arg-type]
    assert math.isnan(summarize([1.0], [1.0]).form_error) and summarize([0.0], [0.0]).curvature is None


def test_quadratic_forms_of_kept_graphs_are_the_same() -> None:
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
