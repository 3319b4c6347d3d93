"""Document masking and sliding-window attention, compiled for a GPU."""

from collections.abc import Callable
from typing import Any

import pytest

SMALL_HEADS = "model=tiny model.num_layers=2 model.num_heads=16"  # head size 8, which needs padding
OVERRIDES = f"{SMALL_HEADS} model.document_end=2 model.window_blocks=[1,2] runtime.attention=flex"


@pytest.mark.emulated_gpu
@pytest.mark.release
def test_block_masks_cause_no_host_sync_and_compile_once(trained: Callable[..., dict[str, Any]]) -> None:
    result = trained(3, OVERRIDES)
    first, *others = result["updates"]
    assert [update["waits"] for update in others] == [0, 0]
    assert {update["graphs"] for update in others} == {first["graphs"]} and result["graph_breaks"] == 0
