"""Leak detection: a validation loss significantly below the entropy rate of the data source indicates label leakage."""

from __future__ import annotations

import math
from collections.abc import Iterable

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from llama_c4.config.errors import TrainingError
from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS, Ranks

STANDARD_ERRORS = 5
"""Significance threshold. Without a leak, one evaluation in three million falls this far below the entropy."""
ROUNDING_TOLERANCE = 1e-6
"""Allowance for floating-point error, in nats per token."""


def check_entropy_floor(
    model: nn.Module,
    batches: Iterable[Batch],
    *,
    loss: float,
    floor: float,
    context: str,
    ranks: Ranks = SINGLE_PROCESS,
) -> None:
    """Raise TrainingError if a mean loss is significantly below the entropy floor (the source's entropy rate).

    A finite sample can be easier than its source by chance. With the sample standard deviation s of the n per-token
    losses, the loss may be up to 5 s / sqrt(n) + 1e-6 nats below the floor. Estimating s takes a second pass over the
    data, so call this only if the loss is below the floor. If n = 1, s is undefined and the check passes.

    Args:
        model: Maps tokens to logits [B, T, V].
        batches: This rank's share of the evaluated data. Keep batches small, since the full logits are materialized.
        loss: Mean loss, in nats per token.
        floor: Entropy rate of the source, in nats per token.
        context: Text to insert after "loss" in the error message.
        ranks: The data-parallel group whose statistics are all-reduced.
    """
    moments = torch.zeros(2, dtype=torch.float64)  # token count, sum of squared deviations from the mean
    for batch in batches:
        losses = _target_losses(model, batch)
        moments += torch.stack((torch.tensor(float(len(losses))), (losses - loss).square().sum()))
    ranks.all_reduce([moments])
    count, squared_deviations = moments.tolist()
    if count < 2:
        return
    standard_error = math.sqrt(squared_deviations / (count - 1) / count)
    if floor - loss > STANDARD_ERRORS * standard_error + ROUNDING_TOLERANCE:
        raise TrainingError(
            f"the validation loss{context} is {loss:.6f} nats per token, more than {STANDARD_ERRORS} standard errors "
            f"({standard_error:.6f} each) below the source's entropy of {floor:.6f}. Look for a label leak: "
            "attention to later tokens, unshifted targets, or validation text in the training data."
        )


def _target_losses(model: nn.Module, batch: Batch) -> torch.Tensor:
    """Compute the losses of all tokens with non-ignored labels, float64 [n] on CPU."""
    logits = model(batch.tokens).flatten(0, 1)  # [B, T, V] → [B·T, V]
    targets = batch.targets.flatten()
    losses = cross_entropy(logits.to(torch.promote_types(logits.dtype, torch.float32)), targets, reduction="none")
    return losses[targets != IGNORE_INDEX].double().cpu()
