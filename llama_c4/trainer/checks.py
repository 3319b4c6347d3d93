"""What the engines share: the words for a loss that is not finite, and states that fit."""

from __future__ import annotations

import math
from collections.abc import Mapping

from torch import Tensor

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.runtime.distributed import Ranks
from llama_c4.training_plan import Update


def not_finite(update: Update, loss: float, norm: float, lr: float, *, worker: int) -> str:
    """The message of an update whose loss or gradient norm is not finite."""
    what = "loss" if not math.isfinite(loss) else "gradient norm"
    return (
        f"the {what} of update {update.number} is not finite (worker {worker}, loss {loss:g}, gradient norm {norm:g}, "
        f"lr {lr:g}); the parameters are those after update {update.index}. A smaller optim.lr, a longer warm-up or "
        "runtime.precision=float32 may help"
    )


class OutOfStep(TrainingError):
    """Ranks have not done the same micro-steps, as where a request to stop has ended the compiler of some."""


def check_in_step(ranks: Ranks, micro_step: int) -> None:
    """All ranks are at the same micro-step, so that their sums belong together.

    Raises:
        TrainingError: one has ended.
    """
    if not ranks.agree(micro_step):
        raise OutOfStep("the processes of this run are not at the same micro-step; no state can be made of them")


def check_tensors(what: str, saved: Mapping[str, Tensor], live: Mapping[str, Tensor]) -> None:
    """Raise CheckpointError, naming the first tensor that differs, unless names, shapes and dtypes are the same."""
    if odd := sorted(saved.keys() ^ live.keys()):
        raise CheckpointError(f"{what} of the checkpoint: odd or missing tensors {', '.join(odd)}")
    for name, tensor in saved.items():
        found, wanted = (tuple(tensor.shape), tensor.dtype), (tuple(live[name].shape), live[name].dtype)
        if found != wanted:
            raise CheckpointError(f"{what} of the checkpoint: {name} is {found}, this model's is {wanted}")
