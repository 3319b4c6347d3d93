"""`run.log` turns arrays into histograms with NumPy's counts, and figures into files."""

import io
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from matplotlib.figure import Figure

from llama_c4.config.errors import TrainingError
from llama_c4.storage.metrics.console import format_record
from llama_c4.storage.metrics.records import check_record, compute_edges, from_line, select_scalars, to_line
from llama_c4.trainer.callbacks import histograms
from llama_c4.trainer.callbacks.interface import TrainingContext
from llama_c4.trainer.callbacks.logged_values import LoggedValues

NORMAL = np.random.default_rng(0).normal(size=1000)
LARGEST = sys.float_info.max
ARRAYS = {
    "parameter": torch.nn.Parameter(torch.tensor(NORMAL, dtype=torch.float32).view(10, 100)),
    "transposed": torch.tensor(NORMAL).view(10, 100).T,
    "bfloat16": torch.tensor(NORMAL).bfloat16(),
    "float16": torch.tensor([-65504.0, 65504.0, 65504.0]).half(),
    "integer": torch.arange(-5, 300),
    "large integer": torch.tensor([2**62, 2**62 + 2**20, -(2**63)]),
    "bool": torch.tensor([True, False, True]),
    "constant": torch.full((7,), -0.3),
    "zeros": torch.tensor([0.0, -0.0]),
    "nearly equal": torch.tensor(1 + 1e-7 * NORMAL),
    "some not finite": torch.tensor([1.0, np.nan, -np.inf, np.inf, 2.0]),
    "mask value": torch.tensor([torch.finfo(torch.float32).min, -1e-45, 0.0, 1.0]),
    "huge": np.array([-LARGEST, -5e-324, 0.0, LARGEST, LARGEST]),
    "tiny": 1e-300 * NORMAL,
    "subnormal": np.array([-5e-324, 0.0, 5e-324]),
    "sparse": torch.eye(5).to_sparse(),
    "reversed": NORMAL[::-1],
    "read-only": np.broadcast_to(NORMAL, (2, 1000)),
    "big-endian": np.arange(9, dtype=">u2"),
}


def log(*items: tuple[str, Any], run_dir: Path | None = None) -> dict[str, Any]:
    """Log values in one update, with a checkpoint after each, and return the record as it is read from its file."""
    logged = LoggedValues()
    for weight, (name, item) in enumerate(items, start=1):
        logged.add(name, item, weight)
        checkpoint = io.BytesIO()
        torch.save(logged.state_dict(), checkpoint)
        checkpoint.seek(0)
        logged = LoggedValues()
        logged.load_state_dict(torch.load(checkpoint))
    assert logged
    record = {"kind": "look", **logged.pop_fields("look", 3, run_dir)}
    assert not logged
    check_record(record)
    return from_line(to_line(record))


def draw(color: str = "red") -> Figure:
    return Figure(figsize=(0.2, 0.1), facecolor=color)


@pytest.mark.parametrize("case", ARRAYS)
def test_counts_equal_numpys(case):
    array = ARRAYS[case]
    values = array.detach().to_dense().double().numpy() if isinstance(array, torch.Tensor) else array.astype(float)
    finite = values[np.isfinite(values)]
    histogram = log(("x", array))["x_histogram"]
    edges = compute_edges(histogram)
    assert histogram["counts"] == np.histogram(finite, edges)[0].tolist()
    assert sum(histogram["counts"]) == finite.size and histogram["nonfinite"] == values.size - finite.size
    assert (histogram["min"], histogram["max"]) == (finite.min(), finite.max())
    assert np.isfinite(edges).all() and len(histogram["counts"]) <= histograms.MAX_BINS


@pytest.mark.parametrize("seed", range(5))
def test_parts_and_chunks_give_the_histogram_of_the_whole(seed, monkeypatch):
    rng = np.random.default_rng(seed)
    parts = [rng.normal(size=size) * 10.0 ** rng.integers(-3, 3) for size in rng.permutation([0, 1, 1, 2, 30, 50])]
    values = np.concatenate(parts)
    whole = log(("x", values))["x_histogram"]
    monkeypatch.setattr(histograms, "_CHUNK_SIZE", 7)
    record = log(*(("x", part) for part in parts))
    sums = {"sum": pytest.approx(values.sum()), "sum_of_squares": pytest.approx(values @ values)}
    assert record == {"kind": "look", "x_histogram": whole | sums}
    assert len(whole["counts"]) >= histograms.MAX_BINS // 2


def test_masked_values_are_omitted():
    histogram = log(("x", np.ma.masked_greater([1.0, 2.0, 9.0], 5)))["x_histogram"]
    assert (sum(histogram["counts"]), histogram["max"]) == (2, 2.0)


@pytest.mark.parametrize("size", [0, 3])
def test_a_histogram_may_have_no_finite_value(size):
    record = log(("x", torch.full((size,), np.nan)))
    assert record["x_histogram"]["counts"] == compute_edges(record["x_histogram"]) == []
    assert select_scalars(record) == ({"look/x_histogram_nonfinite": 3} if size else {})
    assert ("non-finite" in format_record(record, plan=None)) == bool(size)


def test_single_elements_stay_weighted_numbers():
    assert log(("x", torch.tensor([1.0])), ("x", np.array([[4]])), ("x", torch.tensor(5.0)))["x"] == 24 / 6


def test_a_number_a_histogram_and_a_figure_may_share_a_name(tmp_path):
    record = log(("x", 1), ("x", NORMAL), ("x", draw()), ("x_histogram_nonfinite", 0), run_dir=tmp_path)
    assert list(record) == ["kind", "x", "x_histogram_nonfinite", "x_histogram", "x_image"]
    assert record["x_image"]["file"] in format_record(record, plan=None)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(("field", "item"), [("x_histogram", NORMAL), ("x_image", draw())])
def test_a_number_cannot_take_the_field_of_another_value(field, item, order):
    assert log((field, 1.0))[field] == 1.0
    with pytest.raises(ValueError, match=field):
        log(*[(field, 1.0), ("x", item)][::order])


@pytest.mark.parametrize("item", [torch.ones(2, dtype=torch.complex64), np.array(["a", "b"]), [1.0, 2.0], None])
def test_other_values_are_refused(item):
    with pytest.raises(ValueError, match="spectrum"):
        log(("spectrum", item))


@pytest.mark.parametrize("arguments", [("note", "text"), ({"update": 1},), ([1.0],), ("z", torch.ones(2) * 1j)])
def test_a_wrong_call_is_an_expected_error_with_the_callers_line(arguments):
    run = TrainingContext(None, None, None, None, 1)
    with pytest.raises(TrainingError) as caught:
        run.log(*arguments)
    assert isinstance(caught.value, ValueError)
    assert str(caught.value).startswith("run.log: expected")
    assert str(caught.value).endswith(f"(test_logged_values.py, line {caught.tb.tb_lineno})")


@pytest.mark.slow
def test_wandb_objects_are_refused_with_their_replacement():
    wandb = pytest.importorskip("wandb")
    with pytest.raises(ValueError, match=r"wandb\.Histogram.*tensor"):
        log(("x", wandb.Histogram([1, 2])))
    with pytest.raises(ValueError, match=r"wandb\.Image.*figure"):
        log(("x", wandb.Image(np.zeros((2, 2), dtype=np.uint8))))


def test_figures_are_written_only_with_their_record(tmp_path):
    logged = LoggedValues()
    figure = draw()
    for name, color in [("a/b", "black"), ("a/b", "red"), ("a_b", "blue"), ("../" + "ü" * 300, "green")]:
        figure.set_facecolor(color)
        logged.add(name, figure, 1.0)
    assert not list(tmp_path.iterdir())
    files = [tmp_path / "figures" / image["file"] for image in logged.pop_fields("look", 3, tmp_path).values()]
    assert sorted(files) == sorted(tmp_path.rglob("*.png")) and len(files) == 3

    from PIL import Image

    with Image.open(files[0]) as image:
        assert image.getpixel((0, 0)) == (255, 0, 0, 255) and not image.text


def test_other_ranks_save_no_figure():
    assert log(("x", draw()), run_dir=None) == {"kind": "look"}


def test_a_state_with_only_numbers_replaces_all_values():
    logged = LoggedValues()
    logged.add("x", NORMAL, 1.0)
    logged.add("x", draw(), 1.0)
    logged.load_state_dict({"logged": {"y": [6.0, 2.0]}})
    assert logged.state_dict() == {"logged": {"y": [6.0, 2.0]}}


def test_only_the_current_step_is_accepted():
    run = TrainingContext(None, None, None, None, 9)
    run.step = 3
    run.log({"a": 1.0}, step=3)
    with pytest.raises(TrainingError, match=r"step=0: .*3"):
        run.log({"b": 2.0}, step=0)
    assert run.logged.pop_fields("mine", 3, None) == {"a": 1.0}
