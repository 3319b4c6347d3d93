"""Validation of weights: the mean loss over blocks of a split, with nothing about the model or the process changed."""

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
from llama_c4.evaluation.entropy_floor import check_entropy_floor
from llama_c4.metrics.records import perplexity
from llama_c4.runtime.compilation import LossFunction
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.runtime.torch_modes import preserve_state

Batches = Callable[[int], Iterable[Batch]]
"""Batch size → the blocks that this rank evaluates, from the start."""


@dataclass(frozen=True, kw_only=True)
class ValidationResult:
    """Attributes:
    loss: Mean over all targets, nats per target.
    num_targets: Targets that counted.
    num_blocks: Blocks, a padded rest included.
    perplexity: exp(loss); infinity where that is beyond float64.
    bits_per_byte: See `bits_per_byte`; None where the source has no text.
    sums: Losses and targets of every batch in the order of the blocks, float64 [2, batches].
    """

    loss: float
    num_targets: int
    num_blocks: int
    perplexity: float
    bits_per_byte: float | None
    sums: np.ndarray = field(compare=False, repr=False)


def choose_subset(num_full_blocks: int, *, subset_blocks: int, seed: int) -> np.ndarray:
    """Choose min(subset_blocks, num_full_blocks) different blocks by `default_rng(seed)`: ascending int64."""
    chosen = np.random.default_rng(seed).choice(num_full_blocks, min(subset_blocks, num_full_blocks), replace=False)
    return np.sort(chosen)


def spread_sample(num_blocks: int, *, sample_blocks: int) -> np.ndarray:
    """Choose min(sample_blocks, num_blocks) blocks, the middles of as many equal stretches: ascending int64."""
    count = min(sample_blocks, num_blocks)
    return (2 * np.arange(count) + 1) * num_blocks // (2 * count)


def blocks_of_rank(indices: Sequence[int] | np.ndarray, *, batch_size: int, runtime: Runtime) -> np.ndarray:
    """The blocks that this rank evaluates: full batches are dealt out in turns, and each rank has its own sum."""
    turns = np.arange(len(indices)) // batch_size
    return np.asarray(indices)[turns % runtime.ranks.size == runtime.ranks.rank]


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
    """Evaluate blocks of a split; see `evaluate_batches` for the arithmetic and the errors.

    Args:
        model: Has `loss_sum(tokens, targets) -> []`, the sum of target losses.
        indices: Blocks, in reading order; the index behind the last full one is the padded rest.
        context_length: T, targets of a block.
        batch_size: Blocks of one forward pass; the last may be smaller.
        loss_fn: Takes the place of `model.loss_sum` for full batches: a compiled form of it.
        entropy_floor: Nats per token of the source, if known.
    """

    own = blocks_of_rank(indices, batch_size=batch_size, runtime=runtime)

    def batches(size: int) -> Iterator[Batch]:
        for at in range(0, len(own), size):
            yield read_blocks(split, own[at : at + size], context_length=context_length, device=runtime.device)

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
    """Sum the losses of all targets in float64 and divide once by their number, whatever the batches and ranks.

    The device is asked for the sum once, at the end. Modes, random numbers, weights and gradients are left as they
    were, also when it is interrupted.

    Args:
        stop_requested: Asked before every batch, by all ranks equally often.
    Raises:
        DataError: There is no block, or no target, to evaluate.
        TrainingError: The loss is not finite, or so far below the entropy floor that the model must have seen the
            answers (see `check_entropy_floor`).
    """
    with preserve_state(model), runtime.autocast():
        size, rank = runtime.ranks.size, runtime.ranks.rank
        turns = math.ceil(num_blocks / (batch_size * size))
        sums = torch.zeros(2, turns * size, dtype=torch.float64, device=runtime.device)
        own = iter(batches(batch_size))
        for turn in range(turns):
            if stop_requested():
                raise Stopped
            batch = next(own, None)
            if batch is not None:  # else it is the turn of other ranks alone
                loss_of = loss_fn if loss_fn and len(batch.tokens) == batch_size else model.loss_sum
                sums[0, turn * size + rank] = loss_of(batch.tokens, batch.targets)  # type: ignore[operator]
                sums[1, turn * size + rank] = batch.num_targets
        runtime.ranks.add_up([sums])
        each = sums.cpu().numpy()
        total, num_targets = each.cumsum(axis=1)[:, -1].tolist() if turns else (0.0, 0.0)
        if not num_targets:
            raise DataError(f"the {split.name} split has no block to evaluate ({split.num_tokens} tokens)")
        loss = total / num_targets
        if not math.isfinite(loss):
            raise DivergedError(f"the {split.name} loss{_after(update)} is not finite ({loss:g})")
        if entropy_floor is not None and loss < entropy_floor:
            check_entropy_floor(
                model, batches(1), loss=loss, floor=entropy_floor, where=_after(update), ranks=runtime.ranks
            )
    return ValidationResult(
        loss=loss,
        num_targets=int(num_targets),
        num_blocks=num_blocks,
        perplexity=perplexity(loss),
        bits_per_byte=bits_per_byte(loss, split),
        sums=each[:, each[1] > 0],
    )


def bits_per_byte(loss: float, split: TokenSplit) -> float | None:
    """Bits of loss per byte of UTF-8 text: loss · n / (ln 2 · bytes), with n targets in `bytes` bytes.

    The bytes of a part are not known, only those of the split: n targets are taken to stand for n · text_bytes /
    num_tokens bytes, so n cancels: loss · num_tokens / (ln 2 · text_bytes). The EOS of every document counts as a token
    without bytes.

    Returns:
        None where the source has no text, or its bytes are not known.
    """
    if not split.text_bytes:
        return None
    return loss * split.num_tokens / (math.log(2) * split.text_bytes)


def _after(update: int | None) -> str:
    return "" if update is None else f" after update {update}"
