"""Per-micro-batch statistics: they refer to mean-loss gradients and cover only complete updates."""

import numpy as np
import torch
from torch import Tensor

from llama_c4.dynamics.recording.micro_batches import MicroBatchRows

CPU = torch.device("cpu")


def gradients(index: int) -> list[Tensor]:
    rng = torch.Generator().manual_seed(index)
    return [torch.randn(shape, generator=rng, dtype=torch.float64) for shape in ((3, 2), (4,))]


def add(rows: MicroBatchRows, index: int, num_targets: int) -> None:
    rows.add(index, gradients(index), torch.tensor(6.0), num_targets, gradients(99))


def test_rows_use_mean_loss_and_are_sorted_by_index() -> None:
    rows = MicroBatchRows()
    for index, num_targets in ((1, 3), (2, 0), (0, 2)):
        add(rows, index, num_targets)
    table = rows.compute_stats()
    assert table is not None and table.num_targets.tolist() == [2, 3]  # the empty micro-batch is omitted
    assert table.losses.tolist() == [3.0, 2.0]
    squares = [[float((g / n).square().sum()) for g in gradients(index)] for index, n in ((0, 2), (1, 3))]
    np.testing.assert_allclose(table.squared_norms, squares, rtol=1e-12)
    dots = [[float((g / 3 * e).sum()) for g, e in zip(gradients(1), gradients(99), strict=True)]]
    np.testing.assert_allclose(table.alignments[1:], dots, rtol=1e-12)


def test_rows_resume_mid_update() -> None:
    first, second = MicroBatchRows(), MicroBatchRows()
    for index in range(3):
        add(first, index, 2)
        if index == 1:
            second.merge(first.state_dict(), CPU)
    add(second, 2, 2)
    expected, resumed = first.compute_stats(), second.compute_stats()
    assert expected is not None and resumed is not None
    np.testing.assert_array_equal(expected.squared_norms, resumed.squared_norms)


def test_partially_observed_update_has_no_rows() -> None:
    rows = MicroBatchRows()
    assert rows.compute_stats() is None
    add(rows, 1, 2)
    table = rows.compute_stats()
    assert table is not None and len(table) == 0
