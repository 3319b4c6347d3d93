"""Validation loss over sequences of a split, computed without side effects on the model or the process.

In identifiers, a block is a sequence of `context_length` tokens, and `num_targets` counts the tokens to predict.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import nn

from llama_c4.config.errors import DataError, DivergedError
from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenSplit
from llama_c4.data.loading.indexed_blocks import read_blocks
from llama_c4.runtime.compilation import LossFunction
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.runtime.torch_modes import preserve_state
from llama_c4.storage.metrics.records import perplexity
from llama_c4.trainer.evaluation.entropy_floor import check_entropy_floor

Batches = Callable[[int], Iterable[Batch]]
"""Maps a batch size to a fresh iterable over this rank's batches."""


@dataclass(frozen=True, kw_only=True)
class ValidationResult:
    """The result of a validation.

    Attributes:
        loss: Mean loss, in nats per token.
        num_targets: Number of tokens with non-ignored labels.
        num_blocks: Number of sequences, including a padded final sequence.
        perplexity: exp(loss), or infinity on overflow.
        bits_per_byte: See the function `bits_per_byte`. None if the source has no text.
        sums: Loss sum and token count of each batch, in reading order, float64 [2, batches].
    """

    loss: float
    num_targets: int
    num_blocks: int
    perplexity: float
    bits_per_byte: float | None
    sums: np.ndarray = field(compare=False, repr=False)


def choose_subset(num_full_blocks: int, *, subset_blocks: int, seed: int) -> np.ndarray:
    """Sample min(subset_blocks, num_full_blocks) distinct sequence indices from the seed, as sorted int64."""
    chosen = np.random.default_rng(seed).choice(num_full_blocks, min(subset_blocks, num_full_blocks), replace=False)
    return np.sort(chosen)


def choose_midpoint_blocks(num_blocks: int, *, sample_blocks: int) -> np.ndarray:
    """Divide range(num_blocks) into at most `sample_blocks` equal intervals and return their midpoints, as int64."""
    count = min(sample_blocks, num_blocks)
    return (2 * np.arange(count) + 1) * num_blocks // (2 * count)


def select_rank_blocks(indices: Sequence[int] | np.ndarray, *, batch_size: int, runtime: Runtime) -> np.ndarray:
    """Return the indices of the sequences that this rank evaluates. Batches are assigned to ranks round-robin."""
    batch_indices = np.arange(len(indices)) // batch_size
    return np.asarray(indices)[batch_indices % runtime.ranks.size == runtime.ranks.rank]


def evaluate_blocks(
    model: nn.Module,
    split: TokenSplit,
    indices: Sequence[int] | np.ndarray,
    *,
    context_length: int,
    batch_size: int,
    runtime: Runtime,
    loss_fn: LossFunction | None = None,
    entropy_floor: float | None = None,
    update: int | None = None,
    stop_requested: Callable[[], bool] = lambda: False,
) -> ValidationResult:
    """Evaluate the given sequences of a split. See `evaluate_batches` for details and errors.

    Args:
        model: Must have a method `loss_sum(tokens, targets)` that returns the loss summed over tokens.
        indices: Sequence indices in reading order. The index after the last full sequence selects the remaining
            tokens, padded to full length.
        context_length: Tokens per sequence.
        batch_size: Sequences per forward pass. The last batch may be smaller.
        loss_fn: Compiled replacement for `model.loss_sum`, used for full batches.
        entropy_floor: Entropy rate of the data source in nats per token, if known.
        update: Number of completed updates, for error messages.
    """

    rank_indices = select_rank_blocks(indices, batch_size=batch_size, runtime=runtime)

    def batches(size: int) -> Iterator[Batch]:
        for start in range(0, len(rank_indices), size):
            yield read_blocks(
                split, rank_indices[start : start + size], context_length=context_length, device=runtime.device
            )

    return evaluate_batches(
        model,
        split,
        batches,
        num_blocks=len(indices),
        batch_size=batch_size,
        runtime=runtime,
        loss_fn=loss_fn,
        entropy_floor=entropy_floor,
        update=update,
        stop_requested=stop_requested,
    )


def evaluate_batches(
    model: nn.Module,
    split: TokenSplit,
    batches: Batches,
    *,
    num_blocks: int,
    batch_size: int,
    runtime: Runtime,
    loss_fn: LossFunction | None,
    entropy_floor: float | None,
    update: int | None,
    stop_requested: Callable[[], bool] = lambda: False,
) -> ValidationResult:
    """Compute the mean loss over all tokens of all ranks, summing in float64 and dividing once.

    The sums are copied to the host once, at the end. Train/eval mode, RNG state, weights and gradients are unchanged,
    even if evaluation is interrupted.

    Args:
        batches: Maps a batch size to this rank's batches.
        num_blocks: Number of sequences, over all ranks.
        loss_fn: Compiled replacement for `model.loss_sum`, used for full batches.
        entropy_floor: Entropy rate of the data source in nats per token, if known.
        update: Number of completed updates, for error messages.
        stop_requested: Polled before every batch, equally often on all ranks.

    Raises:
        DataError: There are no tokens to evaluate.
        TrainingError: The loss is not finite, or is so far below the entropy floor that labels must have leaked (see
            `check_entropy_floor`).
    """
    with preserve_state(model), runtime.autocast():
        world_size, rank = runtime.ranks.size, runtime.ranks.rank
        num_steps = math.ceil(num_blocks / (batch_size * world_size))
        sums = torch.zeros(2, num_steps * world_size, dtype=torch.float64, device=runtime.device)
        rank_batches = iter(batches(batch_size))
        for step in range(num_steps):
            if stop_requested():
                raise Stopped
            batch = next(rank_batches, None)
            if batch is not None:  # in the last step, only some ranks may have a batch
                batch_loss_fn = loss_fn if loss_fn and len(batch.tokens) == batch_size else model.loss_sum
                sums[0, step * world_size + rank] = batch_loss_fn(batch.tokens, batch.targets)  # type: ignore[operator]
                sums[1, step * world_size + rank] = batch.num_targets
        runtime.ranks.all_reduce([sums])
        batch_sums = sums.cpu().numpy()
        loss_sum, num_targets = batch_sums.cumsum(axis=1)[:, -1].tolist() if num_steps else (0.0, 0.0)
        if not num_targets:
            raise DataError(f"the {split.name} split has no sequence to evaluate ({split.num_tokens} tokens)")
        loss = loss_sum / num_targets
        if not math.isfinite(loss):
            raise DivergedError(f"the {split.name} loss{_format_after_update(update)} is not finite ({loss:g})")
        if entropy_floor is not None and loss < entropy_floor:
            check_entropy_floor(
                model,
                batches(1),
                loss=loss,
                floor=entropy_floor,
                context=_format_after_update(update),
                ranks=runtime.ranks,
            )
    return ValidationResult(
        loss=loss,
        num_targets=int(num_targets),
        num_blocks=num_blocks,
        perplexity=perplexity(loss),
        bits_per_byte=bits_per_byte(loss, split),
        sums=batch_sums[:, batch_sums[1] > 0],
    )


def bits_per_byte(loss: float, split: TokenSplit) -> float | None:
    """Convert a loss in nats per token to bits per byte of UTF-8 text: loss · num_tokens / (ln 2 · text_bytes).

    Byte counts are known only for the whole split, so its average bytes per token is also used for subsets. Each
    document's EOS counts as a token with no bytes.

    Returns:
        None if the source has no text or its size in bytes is unknown.
    """
    if not split.text_bytes:
        return None
    return loss * split.num_tokens / (math.log(2) * split.text_bytes)


def _format_after_update(update: int | None) -> str:
    return "" if update is None else f" after update {update}"
