"""Loss of every token in a set of sequences, as an [M, T] array.

Row k is sequence k regardless of batching, so files from different updates can be compared token by token and joined
with the text.

Notation: M = number of sequences, T = tokens per sequence.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from llama_c4.data.loading.indexed_sequences import InMemorySequences
from llama_c4.dynamics.passes import LOCAL_PASSES, Passes, PassResult
from llama_c4.model.language_model import LanguageModel
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.runtime.torch_modes import preserve_state


def token_losses(
    model: LanguageModel,
    sequences: InMemorySequences,
    *,
    batch_size: int,
    runtime: Runtime,
    stop_requested: Callable[[], bool] = lambda: False,
    state: dict[str, Any] | None = None,
    passes: Passes = LOCAL_PASSES,
) -> np.ndarray:
    """Compute the loss of every token, in the run's precision.

    Weights, gradients, train/eval modes and random number generators are left unchanged.

    Args:
        model: The model to evaluate.
        sequences: The M sequences to evaluate.
        batch_size: Sequences per forward pass.
        runtime: Provides the device and the autocast context.
        stop_requested: Polled before every batch.
        state: If a stop is requested, the finished rows are stored in this dict. Pass the same dict again to resume.
        passes: Runs the forward passes, in this process or one batch per rank at a time.

    Returns:
        Losses in nats, [M, T] float16 (relative error 2^-11); NaN at padding.

    Raises:
        Stopped: A stop was requested.
    """
    losses = np.full((len(sequences), sequences.context_length), np.nan, dtype=np.float16)
    finished_rows: np.ndarray = state["rows"].cpu().numpy() if state else losses[:0]
    losses[: len(finished_rows)] = finished_rows

    compute = partial(_compute_batch_losses, model, sequences, batch_size, runtime)
    with preserve_state(model), passes.measuring():
        rows_per_pass = batch_size * passes.num_shares
        for first_row in range(len(finished_rows), len(sequences), rows_per_pass):
            if stop_requested():
                if state is not None:
                    state["rows"] = torch.from_numpy(losses[:first_row])
                raise Stopped
            end_row = min(first_row + rows_per_pass, len(sequences))
            _, batch_losses = passes.run(compute, range(first_row, end_row, batch_size))
            losses[first_row:end_row] = np.concatenate(batch_losses)
    return losses


def _compute_batch_losses(
    model: LanguageModel, sequences: InMemorySequences, batch_size: int, runtime: Runtime, first_rows: Sequence[int]
) -> PassResult:
    losses = []
    for first_row in first_rows:
        end_row = min(first_row + batch_size, len(sequences))
        batch = sequences.gather(np.arange(first_row, end_row), device=runtime.device)
        with runtime.autocast():
            losses.append(model.token_losses(batch.tokens, batch.targets).half().cpu().numpy())
    return None, losses
