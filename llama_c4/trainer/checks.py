"""Checks shared by the training engines: non-finite losses, rank synchronization and checkpoint tensors."""

from __future__ import annotations

import math
from collections.abc import Mapping

from torch import Tensor

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.model.custom import EXTRA_STATE
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.training_plan import Update


def format_divergence_error(update: Update, loss: float, norm: float, lr: float, *, worker: int) -> str:
    """Format the error message for an update whose loss or gradient norm is not finite."""
    quantity = "loss" if not math.isfinite(loss) else "gradient norm"
    return (
        f"the {quantity} of update {update.number} is not finite (worker {worker}, loss {loss:g}, "
        f"gradient norm {norm:g}, lr {lr:g}). The update was not applied, so the parameters are unchanged since "
        f"update {update.index}. Try a smaller optim.lr, a longer warm-up or runtime.precision=float32."
    )


class RanksOutOfSync(TrainingError):
    """Ranks are at different micro-steps, e.g. because a stop signal interrupted compilation on some of them."""


def check_ranks_in_sync(ranks: Ranks, micro_step: int) -> None:
    """Check that all ranks are at the same micro-step, so that their gradients can be all-reduced.

    Raises:
        RanksOutOfSync: The micro-steps differ.
        TrainingError: Another rank has exited.
    """
    if not ranks.all_equal(micro_step):
        raise RanksOutOfSync("cannot save a checkpoint: the ranks are not at the same micro-step")


def check_tensors(label: str, saved: Mapping[str, Tensor], current: Mapping[str, Tensor]) -> None:
    """Raise CheckpointError for the first saved tensor whose name, shape or dtype does not match the current one."""
    if mismatched := sorted(saved.keys() ^ current.keys()):
        raise CheckpointError(f"{label} in the checkpoint: unexpected or missing tensors {', '.join(mismatched)}")
    for name, tensor in saved.items():
        actual, expected = (tuple(tensor.shape), tensor.dtype), (tuple(current[name].shape), current[name].dtype)
        if actual != expected and not name.endswith(EXTRA_STATE):
            raise CheckpointError(
                f"{label} in the checkpoint: {name} is a tensor with shape and dtype {actual}, expected {expected}"
            )
