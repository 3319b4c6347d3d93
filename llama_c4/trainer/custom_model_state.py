"""Keep the random numbers and buffers of a custom model consistent across interruptions and ranks.

The built-in models use neither.
"""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor, nn

from llama_c4.config.formatting import format_count
from llama_c4.model.language_model import is_black_box
from llama_c4.model.rope import RotaryTable
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.runtime.distributed.torchrun_env import warn_once
from llama_c4.runtime.seeding import fork_global_generators
from llama_c4.training_plan import Update


def seed_micro_batch(model: nn.Module, update: Update, index: int) -> AbstractContextManager[object]:
    """Return the context for the forward and backward pass of a micro-batch.

    Its random numbers, such as dropout masks, depend only on the run's seed, the update and the micro-batch's index
    within the update. They are therefore the same after resuming, and on whichever rank gets the micro-batch.
    """
    if not is_black_box(model):
        return nullcontext()
    return fork_global_generators(model.seed, "micro-batch", update.index, index, device=model.device)


@torch.no_grad()
def broadcast_custom_model(model: nn.Module, ranks: Ranks) -> None:
    """Give all ranks the parameters and buffers of rank 0, as `DistributedDataParallel` does when it is constructed.

    The seed does not control every initialization, such as one from `np.random.default_rng()`.
    """
    if ranks.size == 1 or not is_black_box(model):
        return
    named_tensors = (*model.named_parameters(), *model.named_buffers())
    tensors = {name: tensor.detach() for name, tensor in named_tensors if tensor.layout == torch.strided}
    for name, source in ranks.broadcast_state(tensors).items():
        # Equal tensors are skipped because some, such as expanded views, cannot be written to.
        if not ranks.is_rank_zero and not torch.equal(tensors[name].cpu(), source):
            tensors[name].copy_(source)


def has_custom_buffers(model: nn.Module) -> bool:
    """Check whether the user's model has extra state or any buffer, apart from the constants of the built-in RoPE."""
    if not is_black_box(model):
        return False
    for module in model.modules():
        has_buffers = type(module) is not RotaryTable and any(True for _ in module.buffers(recurse=False))
        if has_buffers or type(module).get_extra_state is not nn.Module.get_extra_state:
            return True
    return False


def get_non_persistent_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the dense buffers of the user's model that its state dict omits. They may be counters, or caches."""
    if not has_custom_buffers(model):
        return {}
    # A wrapper may rename the keys of its state dict, so the tensors are matched by identity.
    persistent_ids = {id(value) for value in model.state_dict(keep_vars=True).values()}
    buffers = {}
    for name, buffer in model.named_buffers():
        if id(buffer) not in persistent_ids and buffer.layout == torch.strided:
            buffers[name] = buffer.detach()
    return buffers


def load_non_persistent_buffers(model: nn.Module, values: Mapping[str, Tensor]) -> None:
    """Load copies of `get_non_persistent_buffers`. A buffer with another shape is a cache that its module resizes."""
    for name, buffer in get_non_persistent_buffers(model).items():
        if name not in values or (values[name].shape, values[name].dtype) != (buffer.shape, buffer.dtype):
            continue
        value = values[name].to(buffer.device)
        if not torch.equal(buffer, value):  # a constant, such as an expanded view, may not be writable
            buffer.data.copy_(value)


class RankBuffers:
    """The buffers and extra state of a custom model on each rank.

    As in torch's `DistributedDataParallel` with `no_sync`, each rank keeps its own during an update, and all start the
    next update from the persistent ones of rank 0.
    """

    def __init__(self, model: nn.Module, ranks: Ranks) -> None:
        self._model = model
        self._ranks = ranks
        self._names: list[str] = []
        if ranks.size > 1 and is_black_box(model):
            parameters = dict(model.named_parameters(remove_duplicate=False))
            self._names = [name for name in model.state_dict() if name not in parameters]
        self._shared: dict[str, Tensor] = {}

    def gather(self) -> list[dict[str, Tensor]]:
        """Collect each rank's state on rank 0, for a checkpoint within an update. All ranks must call this method."""
        if not has_custom_buffers(self._model):
            return []
        state = self._model.state_dict()
        persistent = {name: state[name] for name in self._names}
        return self._ranks.gather_state(persistent | get_non_persistent_buffers(self._model))

    def restore(self, states: Sequence[dict[str, Tensor]]) -> None:
        """Load this rank's entry in a result of `gather`, if it has one."""
        num_saved = max(len(states), 1)  # older checkpoints of one rank have no entry
        if num_saved != self._ranks.size and has_custom_buffers(self._model):
            warn_once(
                f"the checkpoint is from within an update on {format_count(num_saved, 'rank')}, but this attempt has "
                f"{self._ranks.size}. If the model's buffers collect statistics, those of this one update will miss or "
                "repeat micro-batches. Keep the number of ranks for an exact resume."
            )
        if self._ranks.rank < len(states):
            state = states[self._ranks.rank]
            self._model.load_state_dict({name: state[name] for name in self._names if name in state}, strict=False)
            load_non_persistent_buffers(self._model, state)

    def broadcast(self) -> None:
        """Overwrite this rank's state with that of rank 0. All ranks must call this method.

        Only entries that have changed are sent, because most buffers are large constants such as attention masks.
        """
        if not self._names:
            return
        state = self._model.state_dict()
        changed = None
        if self._ranks.is_rank_zero:
            changed = {
                name: state[name].to("cpu", copy=True)
                for name in self._names
                if name not in self._shared or not torch.equal(state[name], self._shared[name])
            }

        for name, value in self._ranks.broadcast(changed).items():
            self._shared[name] = value.to(state[name].device)
        if not self._ranks.is_rank_zero:
            self._model.load_state_dict(self._shared, strict=False)
