"""Loss of every token in a set of sequences, as an [M, T] array.

Row k is sequence k regardless of batching, so files from different updates can be compared token by token and joined
with the text.

Notation: M = number of sequences, T = tokens per sequence.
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
    """Compute the loss of every token, in the run's precision.

    Weights, gradients, train/eval modes and random number generators are left unchanged.

    Args:
        model: The model to evaluate.
        blocks: The M sequences to evaluate.
        batch_size: Sequences per forward pass.
        runtime: Provides the device and the autocast context.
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
        for first_row in range(len(finished_rows), len(blocks), batch_size):
            if stop_requested():
                if state is not None:
                    state["rows"] = torch.from_numpy(losses[:first_row])
                raise Stopped
            rows = np.arange(first_row, min(first_row + batch_size, len(blocks)))
            batch = blocks.gather(rows, device=runtime.device)
            losses[rows] = model.token_losses(batch.tokens, batch.targets).half().cpu().numpy()
    return losses
