"""Passes of a measurement over a set of batches: in one process, or split across data-parallel ranks.

Rank 0 runs every estimator. For each pass it sends a pickled function to the other ranks, with the weights if they have
changed. Every rank applies the function to its share of the batches, and rank 0 receives the combined result.
"""

import io
import math
import pickle
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from llama_c4.config.errors import TrainingError
from llama_c4.dynamics.flat_params import FlatLayout, swap_weights
from llama_c4.runtime.distributed.ranks import IndexUnpickler, Ranks
from llama_c4.runtime.torch_modes import preserve_state

PassResult = tuple[Tensor | None, list[Any]]
"""A contiguous tensor to sum over the shares (or None), and host values to concatenate in the order of the items."""
Mode = Callable[[], AbstractContextManager[object]]
"""Returns a context that configures the model for a measurement."""


class Passes:
    """Runs passes in this process.

    Attributes:
        num_shares: The number of processes that share a pass.
    """

    num_shares = 1

    def run[Item](self, function: Callable[[Sequence[Item]], PassResult], items: Sequence[Item]) -> PassResult:
        """Apply a function to the items, usually batches.

        Args:
            function: Processes a share of the items, which may be empty. It must be picklable, so not a closure.
        """
        return function(items)

    def measuring(self, mode: Mode = nullcontext) -> AbstractContextManager[object]:
        """Return the context for passes that evaluate the model. The caller must have entered `preserve_state`."""
        return mode()


LOCAL_PASSES = Passes()


class DistributedPasses(Passes):
    """Splits passes across ranks. Only rank 0 calls the methods, inside `Ranks.rank_zero_work`."""

    def __init__(self, ranks: Ranks, model: nn.Module, replicas: Sequence[object] = ()) -> None:
        """Set up this rank's side. All ranks must do so.

        Args:
            replicas: Further objects that every rank has, in the same order. Like the model and its parameters, they
                are not sent: a function that refers to a replica gets the replica of the rank that runs it.
        """
        self.num_shares = ranks.size
        self._ranks = ranks
        self._model = model
        handler = (lambda request: None) if ranks.is_rank_zero else self._serve  # rank 0 does its share in `run`
        self._send = ranks.register("dynamics", handler)
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        self._layout = FlatLayout.from_model(model)
        self._device = self._parameters[0].device
        self._replicas = [self, model, *self._parameters, *replicas]
        self._mode: Mode | None = None
        self._sent_versions: list[int] | None = None  # of the weights that the other ranks have loaded
        # What the other ranks undo after a measurement.
        self._modes = ExitStack()
        self._weights = ExitStack()

    def run[Item](self, function: Callable[[Sequence[Item]], PassResult], items: Sequence[Item]) -> PassResult:
        """Split the items into consecutive shares, one per rank.

        Raises:
            RuntimeError: The function failed on another rank. The ranks remain usable, as after an error on rank 0.
        """
        if len(items) < 2:
            return function(items)
        versions = [p._version for p in self._parameters]  # incremented by every in-place change
        weights = None
        if self._mode is not None and versions != self._sent_versions:
            weights = self._layout.flatten(self._parameters)
        is_first_pass = self._sent_versions is None
        mode = self._mode if is_first_pass else None
        job = _Job(function, items, mode, weights)

        payload = io.BytesIO()
        pickler = _Pickler(payload, self._replicas, self._device)
        pickler.dump(job)
        tensors = [tensor.detach().to(self._device).contiguous() for tensor in pickler.tensors]
        specs = [(tensor.shape, tensor.dtype) for tensor in tensors]
        self._send((payload.getvalue(), specs))
        if self._mode is not None:
            self._sent_versions = versions
        self._broadcast(tensors)

        del job, weights, pickler, tensors  # free the copy of the weights before the pass
        return self._combine(lambda: function(self._select_share(items)))

    @contextmanager
    def measuring(self, mode: Mode = nullcontext) -> Iterator[None]:
        """Enter the mode here. The other ranks enter it, and load the weights of rank 0, before their first pass."""
        self._mode = mode
        try:
            with mode():
                yield
        except TrainingError, KeyboardInterrupt, SystemExit:  # the run ends, and a request might never be received
            raise
        except BaseException:
            self._end_measurement()
            raise
        self._end_measurement()

    def _end_measurement(self) -> None:
        if self._sent_versions is not None:
            self._send(None)
        self._mode = self._sent_versions = None

    def _serve(self, request: tuple[bytes, list[tuple[torch.Size, torch.dtype]]] | None) -> None:
        """Compute this rank's share of a pass. None ends a measurement and restores the model bit-exactly."""
        if request is None:
            self._weights.close()
            self._modes.close()
            return

        payload, specs = request
        tensors = [torch.empty(shape, dtype=dtype, device=self._device) for shape, dtype in specs]
        self._broadcast(tensors)
        job: _Job = IndexUnpickler(payload, [*self._replicas, *tensors, self._device]).load()

        if job.weights is not None:
            self._weights.close()
            self._weights.enter_context(swap_weights(self._parameters, self._layout, job.weights))
        if job.mode is not None:
            self._modes.enter_context(preserve_state(self._model))
            self._modes.enter_context(job.mode())
        self._combine(lambda: job.function(self._select_share(job.items)))

    def _select_share[Item](self, items: Sequence[Item]) -> Sequence[Item]:
        """Select this rank's consecutive items. Of five items on two ranks, rank 0 gets the first three."""
        rank = self._ranks.rank
        start = math.ceil(len(items) * rank / self.num_shares)
        end = math.ceil(len(items) * (rank + 1) / self.num_shares)
        return items[start:end]

    def _combine(self, compute: Callable[[], PassResult]) -> PassResult:
        """Compute this rank's share, and combine all shares on rank 0. A failed rank still joins the collectives."""
        try:
            total, values = compute()
        except Exception as error:  # the recorder skips a statistic that fails, for example by running out of memory
            self._ranks.gather((f"{type(error).__name__}: {error}", []))
            if self._ranks.is_rank_zero:
                raise
            return None, []

        outcomes = self._ranks.gather((None, values))  # (error message, values) of each rank
        errors, shares = zip(*outcomes, strict=True)
        if not any(errors) and total is not None:
            with self._ranks.translate_errors():
                dist.reduce(total, dst=0)
            self._ranks.synchronize()
        for rank, message in enumerate(errors):
            if message and self._ranks.is_rank_zero:
                raise RuntimeError(f"on rank {rank}: {message}")
        return total, [value for share in shares for value in share]

    def _broadcast(self, tensors: Sequence[Tensor]) -> None:
        with self._ranks.translate_errors():
            for tensor in tensors:
                dist.broadcast(tensor, src=0)


@dataclass(frozen=True)
class _Job:
    """A pass, with the mode to enter and the flat weights to load first. None keeps the mode or the weights."""

    function: Callable[[Sequence[Any]], PassResult]
    items: Sequence[Any]
    mode: Mode | None
    weights: Tensor | None


class _Pickler(pickle.Pickler):
    """Replaces replicas, tensors and the model's device by their index in [*replicas, *tensors, device].

    Attributes:
        tensors: The tensors to broadcast, which avoids copying them through the host.
    """

    def __init__(self, file: io.BytesIO, replicas: Sequence[object], device: torch.device) -> None:
        super().__init__(file)
        self.tensors: list[Tensor] = []
        self._indices = {id(replica): index for index, replica in enumerate(replicas)}
        self._num_replicas = len(replicas)
        self._device = device

    def persistent_id(self, value: object) -> int | None:
        if isinstance(value, torch.device) and value == self._device:
            return -1
        if isinstance(value, Tensor) and id(value) not in self._indices:
            self._indices[id(value)] = self._num_replicas + len(self.tensors)
            self.tensors.append(value)
        return self._indices.get(id(value))
