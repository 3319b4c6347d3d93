"""Sum gradients across ranks with torch's `DistributedDataParallel` (DDP), overlapped with the backward pass.

DDP groups the gradients into buckets, and starts a bucket's all-reduce as soon as backward has filled it. Here it sums
instead of averaging, because the engine divides by the update's number of targets.

Every reduction issues the same collectives in the same order, whether it overlaps a backward pass or follows it. Each
rank can therefore choose for itself, and a rank without data needs no dummy batch. The buckets never change, so a
resumed run adds in the same order as an uninterrupted run.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from llama_c4.runtime.distributed.communication import CommunicationCounter
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.runtime.distributed.watchdog import wait_for_all
from llama_c4.runtime.torch_internals import SkipIfMissing


class GradientReducer:
    """All-reduces the accumulated gradients of a model. The constructor does not communicate.

    A reduction is an optional `backward(loss, overlap=True)` followed by `finish`, which all ranks must call.
    """

    def __init__(self, model: nn.Module, ranks: Ranks, counter: CommunicationCounter) -> None:
        self._model = model
        self._ranks = ranks
        self._bucketed = [p for p in model.parameters() if p.requires_grad]
        self._anchor = nn.Parameter(self._bucketed[0].new_zeros(()))  # lets a backward pass start without the model
        self._state = _HookState(counter)
        self._is_reentrant: bool | None = None  # unknown until the first backward pass
        self._held: set[int] = set()  # ids of the parameters that had a gradient when the reduction began
        # All ranks already have the same weights, so the initial broadcast is unnecessary. Searching for unused
        # parameters also keeps DDP from rebuilding its buckets after the first update.
        self._ddp = DistributedDataParallel(
            _LossModule([*self._bucketed, self._anchor]),
            init_sync=False,
            find_unused_parameters=True,
            gradient_as_bucket_view=True,
        )
        self._ddp.register_comm_hook(self._state, _start_all_reduce)
        for p in self._bucketed:
            p.register_post_accumulate_grad_hook(partial(_record_gradient, self._state))

    def forward(self, compute_loss: Callable[[], Tensor]) -> Tensor:
        """Run a forward pass inside DDP, where torch.compile splits its graph at the bucket boundaries."""
        with self._ddp.no_sync():
            loss: Tensor = self._ddp(compute_loss)
        return loss

    def backward(self, loss: Tensor, *, overlap: bool) -> None:
        """Accumulate the gradient of a scalar loss.

        Args:
            overlap: Start the reduction during this pass. Ignored in the first pass, which checks for nested backward
                passes (reentrant activation checkpointing), and after finding one: DDP cannot know when such
                gradients are complete.
        """
        if overlap and self._is_reentrant is False:
            self._run_reducing_backward(loss)
            return
        graph_tasks = self._state.graph_tasks
        graph_tasks.clear()
        loss.register_hook(lambda _: graph_tasks.add(_identify_backward_pass()))
        loss.backward()
        self._is_reentrant = self._is_reentrant or len(graph_tasks) > 1

    def finish(self, loss_sum: Tensor, num_targets: int) -> int:
        """Complete the reduction, and sum `loss_sum` across ranks in place. Does not synchronize with the device.

        Every `p.grad` is then the sum over all ranks, or None if no rank had a gradient, so that the optimizer skips
        the same parameters as in a single process.

        Returns:
            The sum of `num_targets` over all ranks.
        """
        state = self._state
        parameters = list(self._model.parameters())
        if state.stop_waiting is None:  # no backward pass has started the reduction
            with torch.enable_grad():
                self._run_reducing_backward(self._anchor * 0)

        # Reset the hooks' state for the next reduction, and wait for the buckets.
        works = state.works
        stop_waiting = state.stop_waiting
        used = self._held | state.accumulated
        state.works = []
        state.stop_waiting = None
        state.accumulated = set()
        assert stop_waiting is not None
        with self._ranks.translate_errors():
            wait_for_all(works)
        stop_waiting()

        # Sum the token counts, and count the ranks that have a gradient for each parameter.
        has_gradient = []
        for p in parameters:
            is_in_bucket = id(p) in state.views
            has_gradient.append(id(p) in used if is_in_bucket else p.grad is not None)
        totals = torch.tensor([num_targets, *has_gradient], device="cpu")
        self._ranks.all_reduce([totals, loss_sum])
        total_targets, *rank_counts = totals.tolist()

        for p, is_used in zip(parameters, rank_counts, strict=True):
            if not is_used:
                p.grad = None
            elif id(p) in state.views:
                p.grad = state.views[id(p)]
            else:  # a callback has unfrozen this parameter, so it is in no bucket
                p.grad = torch.zeros_like(p) if p.grad is None else p.grad.to_dense()
                self._ranks.all_reduce([p.grad])
        return int(total_targets)

    def _run_reducing_backward(self, loss: Tensor) -> None:
        """Run a backward pass that starts the all-reduce of every bucket."""
        state = self._state
        self._held = {id(p) for p in self._model.parameters() if p.grad is not None}
        for p in self._bucketed:
            if p.grad is None and id(p) in state.accumulated:  # DDP rejects a gradient that was computed and removed
                p.grad = torch.zeros_like(p)
        state.accumulated = set()
        # DDP synchronizes with the device if a parameter has had no gradient since the last reduction, and prints a
        # warning if the graph contains every parameter. A separate pass over the anchor avoids both.
        self._anchor.backward(torch.zeros_like(self._anchor))
        with self._ranks.translate_errors():
            self._ddp(lambda: loss).backward()


class _LossModule(nn.Module):
    """The module that DDP wraps. It holds only parameters, so DDP sees neither buffers nor sparse embeddings."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        super().__init__()
        self.weights = nn.ParameterList(parameters)

    def forward(self, compute_loss: Callable[[], Tensor]) -> Tensor:
        return compute_loss()


@dataclass
class _HookState:
    """What the hooks record. It must not refer to DDP: the garbage collector cannot free a cycle through C++.

    Attributes:
        works: The all-reduces in flight.
        stop_waiting: Ends the measurement of waiting time. None until the last bucket's all-reduce has started.
        views: Maps a parameter's id to its gradient in a bucket.
        accumulated: The ids of the parameters that have received a gradient since the last reduction.
        graph_tasks: The ids of the backward passes that produced gradients.
    """

    counter: CommunicationCounter
    works: list[dist.Work] = field(default_factory=list)
    stop_waiting: Callable[[], None] | None = None
    views: dict[int, Tensor] = field(default_factory=dict)
    accumulated: set[int] = field(default_factory=set)
    graph_tasks: set[object] = field(default_factory=set)


def _record_gradient(state: _HookState, parameter: Tensor) -> None:
    """Record a new gradient, and make it dense before DDP copies it into a bucket."""
    if parameter.grad is None:
        return
    if parameter.grad.is_sparse:
        parameter.grad = parameter.grad.to_dense()
    state.accumulated.add(id(parameter))
    state.graph_tasks.add(_identify_backward_pass())


def _identify_backward_pass() -> object:
    with SkipIfMissing():
        return torch._C._current_graph_task_id()
    return object()  # looks like a nested pass, so the reduction follows the backward pass instead of overlapping it


def _start_all_reduce(state: _HookState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Start summing a bucket in place. The future is already complete, because `finish` waits for the result."""
    state.works.append(dist.all_reduce(bucket.buffer(), async_op=True))
    if id(bucket.parameters()[0]) not in state.views:
        for p, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
            state.views[id(p)] = gradient
    if bucket.is_last():
        state.stop_waiting = state.counter.start_waiting()
    future: torch.futures.Future[Tensor] = torch.futures.Future()
    future.set_result(bucket.buffer())
    return future
