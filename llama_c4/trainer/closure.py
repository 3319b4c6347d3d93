"""The data and losses of an optimizer's closure, which computes an update's gradient again; see `SyncEngine`.

The engine keeps the update's micro-batches for it. A checkpoint within an update holds them too, so the closure sees
the same tokens after a resume, even if a callback has changed them or the number of ranks differs.

Notation: B sequences, T sequence length, V vocabulary size.
"""

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import TrainingError
from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.runtime.distributed.ranks import Ranks

OtherLoss = Callable[[Tensor, Tensor], Tensor]
"""Maps logits [B, T, V] and targets [B, T] to one loss per token, [B, T], or to their mean."""

MAX_LOGITS_TOKENS = 4096
"""Tokens per pass of another loss. It needs all logits, for which the micro-batch size leaves no room."""


def compute_other_loss(model: nn.Module, loss: OtherLoss, batch: Batch) -> Tensor:
    """Run the forward pass, and sum a loss over the batch's targets.

    Raises:
        TrainingError: The loss has returned something else than `OtherLoss` describes.
    """
    logits = model(batch.tokens)
    logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
    value = loss(logits, batch.targets)
    if not isinstance(value, Tensor) or value.shape not in ((), batch.targets.shape):
        actual = f"shape {list(value.shape)}" if isinstance(value, Tensor) else f"a {type(value).__name__}"
        raise TrainingError(
            f"the loss that the optimizer passed to closure() returned {actual}; expected a scalar mean, or one value "
            f"per token, {list(batch.targets.shape)}."
        )
    if value.dim() == 0:
        return value * batch.num_targets
    return value.where(batch.targets != IGNORE_INDEX, 0).sum()


def split_batch(batch: Batch, max_sequences: int) -> list[Batch]:
    """Split a batch into parts of at most this many sequences. Synchronizes with the device only if it has padding."""
    if len(batch.tokens) <= max_sequences:
        return [batch]
    is_padded = batch.num_targets < batch.targets.numel()
    parts = []
    for tokens, targets in zip(batch.tokens.split(max_sequences), batch.targets.split(max_sequences), strict=True):
        num_targets = int((targets != IGNORE_INDEX).sum()) if is_padded else targets.numel()
        parts.append(Batch(tokens, targets, num_targets))
    return parts


def gather_batches(batches: Mapping[int, Batch], ranks: Ranks) -> dict[int, dict[str, Any]]:
    """Collect all ranks' micro-batches on rank 0, by their index within the update, for a checkpoint."""
    own_entries = {}
    for index, batch in batches.items():
        own_entries[index] = {"tokens": batch.tokens, "targets": batch.targets, "num_targets": batch.num_targets}
    entries: dict[int, dict[str, Any]] = {}
    for rank_entries in ranks.gather_state(own_entries):
        entries |= rank_entries
    return entries


def select_batches(entries: Mapping[int, Mapping[str, Any]], ranks: Ranks, device: torch.device) -> dict[int, Batch]:
    """Select this rank's share of a result of `gather_batches`."""
    batches = {}
    for index, entry in sorted(entries.items()):
        if index % ranks.size == ranks.rank:
            batches[index] = Batch(entry["tokens"].to(device), entry["targets"].to(device), entry["num_targets"])
    return batches
