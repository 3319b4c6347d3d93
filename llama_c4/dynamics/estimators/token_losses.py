"""The loss of every target of a set of blocks at given weights, as an array that is addressed like the set.

Row k belongs to block k, however the blocks were batched, so files of different updates can be compared target by
target and joined with the text.

Letters: M blocks, T targets of a block.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from llama_c4.data.loading.indexed_blocks import KeptBlocks
from llama_c4.model.language_model import LanguageModel
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.runtime.torch_modes import preserve_state


def token_losses(
    model: LanguageModel,
    blocks: KeptBlocks,
    *,
    batch_size: int,
    runtime: Runtime,
    stop_requested: Callable[[], bool] = lambda: False,
    state: dict[str, Any] | None = None,
) -> np.ndarray:
    """Measure all blocks, in the precision of the run; weights, gradients, modes and generators stay as they are.

    Args:
        blocks: M of them.
        batch_size: Blocks of one forward pass.
        stop_requested: Asked before every batch.
        state: Takes the finished rows when stopped, and gives them to the next call.
    Returns:
        Nats, float16 [M, T] (relative error 2^-11); NaN where a padded block has no target.
    Raises:
        Stopped: A stop was requested.
    """
    losses = np.full((len(blocks), blocks.context_length), np.nan, dtype=np.float16)
    done: np.ndarray = state["rows"].cpu().numpy() if state else losses[:0]
    losses[: len(done)] = done
    with preserve_state(model), runtime.autocast():
        for first in range(len(done), len(blocks), batch_size):
            if stop_requested():
                if state is not None:
                    state["rows"] = torch.from_numpy(losses[:first])
                raise Stopped
            rows = np.arange(first, min(first + batch_size, len(blocks)))
            batch = blocks.at(rows, device=runtime.device)
            losses[rows] = model.token_losses(batch.tokens, batch.targets).half().cpu().numpy()
    return losses
