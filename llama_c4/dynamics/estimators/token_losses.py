"""Loss of every target (predicted token) in a set of data blocks (sequences of T targets), as an [M, T] array.

Row k is block k regardless of batching, so files from different updates can be compared target by target and joined
with the text.

Notation: M = number of blocks, T = targets per block.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from llama_c4.data.loading.indexed_blocks import InMemoryBlocks
from llama_c4.model.language_model import LanguageModel
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.runtime.torch_modes import preserve_state


def token_losses(
    model: LanguageModel,
    blocks: InMemoryBlocks,
    *,
    batch_size: int,
    runtime: Runtime,
    stop_requested: Callable[[], bool] = lambda: False,
    state: dict[str, Any] | None = None,
) -> np.ndarray:
    """Compute the loss of every target, in the run's precision.

    Weights, gradients, train/eval modes and random number generators are left unchanged.

    Args:
        blocks: The M blocks to evaluate.
        batch_size: Blocks per forward pass.
        stop_requested: Polled before every batch.
        state: If a stop is requested, the finished rows are stored in this dict. Pass the same dict again to resume.

    Returns:
        Losses in nats, [M, T] float16 (relative error 2^-11); NaN at padding.

    Raises:
        Stopped: A stop was requested.
    """
    losses = np.full((len(blocks), blocks.context_length), np.nan, dtype=np.float16)
    finished_rows: np.ndarray = state["rows"].cpu().numpy() if state else losses[:0]
    losses[: len(finished_rows)] = finished_rows
    with preserve_state(model), runtime.autocast():
        for first in range(len(finished_rows), len(blocks), batch_size):
            if stop_requested():
                if state is not None:
                    state["rows"] = torch.from_numpy(losses[:first])
                raise Stopped
            rows = np.arange(first, min(first + batch_size, len(blocks)))
            batch = blocks.gather(rows, device=runtime.device)
            losses[rows] = model.token_losses(batch.tokens, batch.targets).half().cpu().numpy()
    return losses
