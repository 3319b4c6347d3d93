"""Random numbers and buffers of custom models during training. The built-in models use neither."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor, nn

from llama_c4.model.custom import CustomModel
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.runtime.seeding import fork_global_generators
from llama_c4.training_plan import Update


def seed_micro_batch(model: nn.Module, update: Update, index: int) -> AbstractContextManager[object]:
    """Return the context for the forward and backward pass of a micro-batch.

    Its random numbers, such as dropout masks, depend only on the run's seed, the update and the micro-batch's index
    within the update. They are therefore the same after resuming, and on whichever rank gets the micro-batch.
    """
    if not isinstance(model, CustomModel):
        return nullcontext()
    return fork_global_generators(model.seed, "micro-batch", update.index, index, device=model.device)


@torch.no_grad()
def broadcast_custom_model(model: nn.Module, ranks: Ranks) -> None:
    """Give all ranks the parameters and buffers of rank 0, as `DistributedDataParallel` does when it is constructed.

    The seed does not control every initialization, such as one from `np.random.default_rng()`.
    """
    if ranks.size == 1 or not isinstance(model, CustomModel):
        return
    named_tensors = (*model.named_parameters(), *model.named_buffers())
    tensors = {name: tensor.detach() for name, tensor in named_tensors if tensor.layout == torch.strided}
    for name, source in ranks.broadcast_state(tensors).items():
        # Equal tensors are skipped because some, such as expanded views, cannot be written to.
        if not ranks.is_rank_zero and not torch.equal(tensors[name].cpu(), source):
            tensors[name].copy_(source)


class BufferBroadcast:
    """Gives all ranks the buffers and extra state of rank 0, as torch's `DistributedDataParallel` does for buffers.

    A checkpoint holds only the state of rank 0, so the other ranks must not carry their own into the next micro-step.
    Only entries that have changed are sent, because most buffers are large constants such as attention masks.
    """

    def __init__(self, model: nn.Module, ranks: Ranks) -> None:
        self._model, self._ranks = model, ranks
        self._names: list[str] = []
        if ranks.size > 1 and isinstance(model, CustomModel):
            parameters = dict(model.named_parameters(remove_duplicate=False))
            self._names = [name for name in model.state_dict() if name not in parameters]
        self._shared: dict[str, Tensor] = {}

    def synchronize(self) -> None:
        """Overwrite this rank's state with that of rank 0. All ranks must call this method."""
        if not self._names:
            return
        state, changed = self._model.state_dict(), None
        if self._ranks.is_rank_zero:
            changed = {
                name: state[name].to("cpu", copy=True)
                for name in self._names
                if name not in self._shared or not torch.equal(state[name], self._shared[name])
            }
        self._shared |= {name: value.to(state[name].device) for name, value in self._ranks.broadcast(changed).items()}
        if not self._ranks.is_rank_zero:
            self._model.load_state_dict(self._shared, strict=False)
