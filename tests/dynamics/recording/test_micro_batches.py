"""Rows of micro-batches: numbers of mean gradients, whole updates alone."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from llama_c4.dynamics.recording.micro_batches import MicroBatchRows

CPU = torch.device("cpu")


def gradients(index: int) -> list[Tensor]:
    random = torch.Generator().manual_seed(index)
    return [torch.randn(shape, generator=random, dtype=torch.float64) for shape in ((3, 2), (4,))]


def add(rows: MicroBatchRows, index: int, num_targets: int) -> None:
    rows.add(index, gradients(index), torch.tensor(6.0), num_targets, gradients(99))


def test_numbers_are_those_of_the_mean_loss_whatever_the_order() -> None:
    rows = MicroBatchRows()
    for index, num_targets in ((1, 3), (2, 0), (0, 2)):
        add(rows, index, num_targets)
    found = rows.table()
    assert found is not None and found.num_targets.tolist() == [2, 3]  # one without a target says nothing
    assert found.losses.tolist() == [3.0, 2.0]
    squares = [[float((g / n).square().sum()) for g in gradients(index)] for index, n in ((0, 2), (1, 3))]
    np.testing.assert_allclose(found.squared_norms, squares, rtol=1e-12)
    dots = [[float((g / 3 * e).sum()) for g, e in zip(gradients(1), gradients(99), strict=True)]]
    np.testing.assert_allclose(found.alignments[1:], dots, rtol=1e-12)


def test_a_state_between_two_micro_batches_goes_on() -> None:
    first, second = MicroBatchRows(), MicroBatchRows()
    for index in range(3):
        add(first, index, 2)
        if index == 1:
            second.load_state_dict(first.state_dict(), CPU)
    add(second, 2, 2)
    one, other = first.table(), second.table()
    assert one is not None and other is not None
    np.testing.assert_array_equal(one.squared_norms, other.squared_norms)


def test_an_update_that_was_seen_in_part_has_no_rows() -> None:
    rows = MicroBatchRows()
    assert rows.table() is None
    add(rows, 1, 2)
    found = rows.table()
    assert found is not None and len(found) == 0
    rows.clear()
    assert rows.table() is None
