"""Attention inside documents and windows, compiled for a GPU."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

SMALL_HEADS = "model=tiny model.num_layers=2 model.num_heads=16"  # of size 8, which the kernel needs padded
WORDS = f"{SMALL_HEADS} model.document_end=2 model.window_blocks=[1,2] runtime.attention=flex"


@pytest.mark.null_device
@pytest.mark.slow
def test_block_masks_let_nobody_wait_and_compile_once(trained: Callable[..., dict[str, Any]]) -> None:
    found = trained(3, WORDS)
    first, *others = found["updates"]
    assert [update["waits"] for update in others] == [0, 0]
    assert {update["graphs"] for update in others} == {first["graphs"]} and found["graph_breaks"] == 0
