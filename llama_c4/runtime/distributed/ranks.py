"""The ranks that train one run together: their process group, its collectives and their agreement points.

All ranks run the same operations in the same order. Tensors use torch.distributed's default group. Control messages
(flags and Python objects) use a separate gloo group, so that they can never be matched with a tensor collective.
The default group starts with only gloo. It gets NCCL in `Ranks.connect_device`, once every rank has checked its GPU.

At an *agreement point* (`Ranks.agree`), one small all-reduce tells every rank whether to stop. Rank 0 does its own
work, such as saving a checkpoint, just before it arrives there. The other ranks are already waiting, and execute the
collectives that rank 0 requests for that work, so they need not know when a checkpoint is due or what it contains.

After a failure, NCCL is aborted. An aborted collective returns without an error and leaves partial data, so rank 0
calls `Ranks.raise_if_failed` or `Ranks.synchronize` between a collective and storing anything that depends on it.
"""

import ctypes
import io
import math
import pickle
import re
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from llama_c4.config.errors import ConfigError, DivergedError, RankError, TrainingError, UserError
from llama_c4.config.world import build_owner_variables, has_own_threads, read_rank_info
from llama_c4.log import get_logger
from llama_c4.runtime.distributed.rendezvous import Meeting, build_gloo_variables, meet
from llama_c4.runtime.distributed.watchdog import (
    GRACE_SECONDS,
    LONG_TIMEOUT_SECONDS,
    RESUME_HINT,
    Failure,
    Watchdog,
    last_failure,
)
from llama_c4.runtime.process_state import override_environment
from llama_c4.runtime.stop_signals import EXIT_STOPPED, Stop, Stopped
from llama_c4.runtime.torch_internals import SkipIfMissing

logger = get_logger(__name__)


BROADCAST_CHUNK_BYTES = 1 << 28
_CAUSE_SECONDS = 5.0
"""The time to wait for the watchdog to learn why a connection has closed."""
_BACKEND_ERROR = re.compile(r"gloo|nccl|pair closure|connection (closed|reset)", re.IGNORECASE)
_INTERFACE_HINT = "On every node, set GLOO_SOCKET_IFNAME to a network interface that the other nodes can reach."
_ABORTED_WARNING = (
    "the failed run has left your process group unusable. Before you communicate or train again, call "
    "torch.distributed.destroy_process_group() and init_process_group() on every rank."
)
_UNUSED_TAG = 2**31 - 1
_GROUP_TIMEOUT = timedelta(seconds=2 * LONG_TIMEOUT_SECONDS)
"""Only a last resort after the watchdog. If NCCL itself reports an error, torch may still end the process."""


class _ProcessGroups:
    """The default group and the control group of a run.

    Attributes:
        control: The gloo group for control messages.
        stream: The stream that waits for NCCL's collectives, once NCCL is in use.
    """

    def __init__(self, *, is_own: bool) -> None:
        """Prepare for `create`. Unless `is_own`, the caller has initialized the default group, and keeps it."""
        self.control: Any = None
        self.stream: torch.cuda.Stream | None = None
        self._is_own = is_own
        self._initial_count = 0 if is_own else _count_collectives()
        self._store: dist.Store | None = None
        self._uninterrupted: list[Any] = []
        self._lock = threading.Lock()

    def create(self, store: dist.Store, rank: int, size: int) -> None:
        self._store = store
        if self._is_own:
            dist.init_process_group("gloo", store=store, rank=rank, world_size=size, timeout=_GROUP_TIMEOUT)
        self._create_control_group()

    def _create_control_group(self) -> None:
        self.control = dist.new_group(backend="gloo", timeout=_GROUP_TIMEOUT)
        self._uninterrupted += [dist.group.WORLD, self.control]

    def use_device(self, device: torch.device) -> None:
        if self._is_own:
            self._recreate_with_nccl(device)
        self.stream = torch.cuda.current_stream(device)

    def _recreate_with_nccl(self, device: torch.device) -> None:
        """Replace the groups, because torch can neither add a backend to a group nor bind it to a GPU later."""
        assert self._store is not None
        rank = dist.get_rank()
        size = dist.get_world_size()
        with self._lock:
            # These references keep the connections open, on which a slower rank may still be receiving.
            old_groups = self._uninterrupted
            self._uninterrupted = []
            self.control = None
            dist.destroy_process_group()

        excepthook = sys.excepthook
        dist.init_process_group(
            "cpu:gloo,cuda:nccl",
            store=dist.PrefixStore("nccl", self._store),
            rank=rank,
            world_size=size,
            timeout=_GROUP_TIMEOUT,
            device_id=device,
        )
        sys.excepthook = excepthook  # torch would prefix the lines of a traceback with the rank twice
        self._create_control_group()
        old_groups.clear()

    def wait_for_device(self) -> None:
        # A device synchronization would invalidate the CUDA graph that torch.compile may be capturing.
        if (stream := self.stream) is not None:
            stream.record_event().synchronize()

    def interrupt(self, failed_seconds: float) -> None:
        with self._lock:
            # The caller's own group is spared if possible, because an interrupted group cannot be used again.
            num_spared = 0 if self._is_own or failed_seconds > GRACE_SECONDS / 2 else 1
            while len(self._uninterrupted) > num_spared:
                _interrupt_group(self._uninterrupted.pop())

    def count_to_compare(self, failure: Failure | None) -> int | None:
        """Count a failed run's collectives in the caller's group. Return None if that group is not used again.

        A collective that only some ranks have started would be matched with one of the caller's later collectives.
        """
        if failure is None or self._is_own:
            return None
        if self.stream is not None:  # if the GPU is stuck, this waits until the watchdog interrupts the group
            with suppress(RuntimeError):
                torch.cuda.synchronize(self.stream.device)
        if not self._uninterrupted:
            return None
        # All ranks detect a divergence after the same collective.
        return 0 if failure.kind == DivergedError.__name__ else _count_collectives() - self._initial_count

    def destroy(self, failure: Failure | None, *, is_intact: bool) -> None:
        """Destroy the run's groups. After a failure, the caller's group is interrupted unless it `is_intact`."""
        if failure is not None:
            self.interrupt(0.0 if is_intact else math.inf)  # destroying a group would wait for its pending collectives
        if failure is not None and not self._uninterrupted and dist.is_initialized():
            if not self._is_own:
                logger.warning(_ABORTED_WARNING)
            # gloo never completes a send that finds its connection just closed, and the group's destructor would
            # wait for it, at any later time. So leak the group, unless all ranks have ended at the same collective.
            if failure.kind != DivergedError.__name__:
                ctypes.pythonapi.Py_IncRef(ctypes.py_object(dist.group.WORLD))

        if self._is_own and dist.is_initialized():
            dist.destroy_process_group()
        elif self.control is not None:
            dist.destroy_process_group(self.control)
        with self._lock:
            self._uninterrupted.clear()
        self.control = self.stream = self._store = None


class Ranks(AbstractContextManager["Ranks"]):
    """The ranks of a run, as seen from one of them. With a single process, all collectives are no-ops.

    If a rank fails, exits or freezes, the collectives of the others raise its error or a RankError. As a context
    manager, it passes this rank's error on to the others and closes the group.

    Attributes:
        rank: The global rank of this process.
        size: The world size.
        local_rank: The rank among the processes on this machine.
        local_size: The number of processes on this machine.
        num_core_sharers: The number of ranks, this one included, that split this rank's CPU cores.
        hosts: Each rank's host name.
        is_stopped: True once the ranks have agreed to stop.
        is_leading: True while rank 0 works without the others; see `rank_zero_work`.
    """

    def __init__(
        self,
        *,
        rank: int = 0,
        size: int = 1,
        local_rank: int = 0,
        local_size: int = 1,
        num_core_sharers: int = 1,
        hosts: Sequence[str] = (),
    ) -> None:
        """Describe a single process by default. Use `init_distributed` to connect several."""
        self.rank = rank
        self.size = size
        self.local_rank = local_rank
        self.local_size = local_size
        self.num_core_sharers = num_core_sharers
        self.hosts = hosts

        self.is_stopped = False
        self.is_leading = False
        self._is_finished = False
        self._functions: dict[str, Callable[..., Any]] = {}
        self._watchdog: Watchdog | None = None
        self._groups = _ProcessGroups(is_own=True)
        self._cleanup = ExitStack()

    @property
    def is_rank_zero(self) -> bool:
        """True on rank 0, which writes all files and console output."""
        return self.rank == 0

    # --- collectives ---

    def connect_device(self, device: torch.device) -> None:
        """Create the NCCL communicator, unless it exists or the device is the CPU.

        All ranks must call this before anything uses the default group for GPU tensors or keeps a reference to it, as
        DDP does. Call it right after a collective: nothing can interrupt the wait if another rank fails first.
        """
        if self._watchdog is not None and self._groups.stream is None and device.type == "cuda":
            with self.translate_errors():
                self._groups.use_device(device)
                count = torch.tensor([1], device=device)
                dist.all_reduce(count)
                if count.item() != self.size:  # after an error inside a batch of messages, NCCL only queues its calls
                    raise RankError(
                        "NCCL's collectives have no effect in this process, probably because of an earlier error. "
                        "Start the same command again."
                    )

    def all_reduce(self, tensors: Sequence[Tensor]) -> None:
        """Sum each tensor across ranks, in place, with one all-reduce per dtype."""
        if self.size == 1:
            return
        with self.translate_errors(), torch.no_grad():
            for dtype in dict.fromkeys(t.dtype for t in tensors):
                bucket = [t for t in tensors if t.dtype == dtype]
                flat = torch.cat([t.reshape(-1) for t in bucket])
                # A group that the caller has initialized may have no backend for the CPU.
                is_supported = flat.is_cuda or "cpu:" in dist.get_backend_config()
                dist.all_reduce(flat, group=None if is_supported else self._groups.control)
                sizes = [t.numel() for t in bucket]
                for tensor, chunk in zip(bucket, flat.split(sizes), strict=True):
                    tensor.copy_(chunk.view_as(tensor))

    def any(self, flag: bool) -> bool:
        """Check whether the flag is set on any rank."""
        return bool(self._max(flag)[0])

    def all_equal(self, number: int) -> bool:
        """Check whether an integer is equal on all ranks."""
        largest, negated_smallest = self._max(number, -number)
        return largest == -negated_smallest

    def _max(self, *numbers: int) -> Sequence[int]:
        if self.size == 1:
            return numbers
        with self.translate_errors():
            maxima = torch.tensor(numbers, dtype=torch.int64, device="cpu")
            dist.all_reduce(maxima, dist.ReduceOp.MAX, group=self._groups.control)
        return maxima.tolist()

    def gather[T](self, value: T) -> list[T]:
        """Return every rank's small picklable value on every rank."""
        values = [value] * self.size
        if self.size > 1:
            with self.translate_errors():
                dist.all_gather_object(values, value, group=self._groups.control)
        return values

    def broadcast(self, value: Any) -> Any:
        """Broadcast a small picklable value from rank 0 and return it on every rank."""
        values = [value]
        if self.size > 1:
            with self.translate_errors():
                dist.broadcast_object_list(values, src=0, group=self._groups.control)
        return values[0]

    def broadcast_state(self, state: Any) -> Any:
        """Broadcast a picklable value with large tensors, without a pickled copy of them. They arrive on the CPU."""
        if self.size == 1:
            return state
        transfer = partial(dist.broadcast, src=0)
        if not self.is_rank_zero:
            skeleton, layouts = self.broadcast(None)
            return self._receive_state(skeleton, layouts, transfer)

        pickler = _TensorPickler(state)
        layouts = [(tensor.shape, tensor.dtype) for tensor in pickler.tensors]
        self.broadcast((pickler.skeleton.getvalue(), layouts))
        for tensor in pickler.tensors:
            self._transfer_bytes(tensor.detach().cpu().contiguous(), transfer)
        return state

    def _receive_state(self, skeleton: bytes, layouts: Sequence[Any], receive: Callable[..., object]) -> Any:
        tensors = [torch.empty(shape, dtype=dtype, device="cpu") for shape, dtype in layouts]
        for tensor in tensors:
            self._transfer_bytes(tensor, receive)
        return IndexUnpickler(skeleton, tensors).load()

    def _transfer_bytes(self, tensor: Tensor, transfer: Callable[..., object]) -> None:
        """Call an operation of the control group on each chunk of a contiguous CPU tensor."""
        # A tensor with one element counts as contiguous with any stride, but only stride 1 can be viewed as bytes.
        flat = tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)
        for start in range(0, len(flat), BROADCAST_CHUNK_BYTES):
            with self.translate_errors():
                transfer(flat[start : start + BROADCAST_CHUNK_BYTES], group=self._groups.control)

    def gather_state[T](self, state: T) -> list[T]:
        """Send every rank's picklable value with large tensors to rank 0's CPU. The other ranks get an empty list."""
        if self.size == 1:
            return [state]
        pickler = _TensorPickler(state)
        own_layouts = [(tensor.shape, tensor.dtype) for tensor in pickler.tensors]
        descriptions = self.gather((pickler.skeleton.getvalue(), own_layouts))
        if not self.is_rank_zero:
            for tensor in pickler.tensors:
                self._transfer_bytes(tensor.detach().cpu().contiguous(), partial(dist.send, dst=0))
            return []

        states = [state]
        for rank, (skeleton, layouts) in enumerate(descriptions[1:], start=1):
            states.append(self._receive_state(skeleton, layouts, partial(dist.recv, src=rank)))
        return states

    def count_collectives(self) -> int:
        """Return the number of collectives that the default group has started, or 0 if its backend does not count."""
        return _count_collectives() if self.size > 1 else 0

    # --- agreement points ---

    def agree(self, *, stop: bool = False) -> bool:
        """Wait for all ranks, serving rank 0's requests meanwhile, and return whether any rank has asked to stop.

        Raises:
            Stopped: Rank 0 was stopped during its own work, and has left the run.
        """
        if self.size == 1:
            return stop
        while not self._is_finished:
            has_request = self._exchange(stop=stop)
            if not has_request:
                break
            name, args, kwargs = self.broadcast_state(None)
            with self.extend_timeout():
                self._functions[name](*args, **kwargs)
        if self._is_finished:
            raise Stopped
        return self.is_stopped

    def finish(self, *, is_stopped: bool) -> None:
        """Wait until rank 0 has written everything, because a launcher may kill all ranks once one has exited."""
        if self.size == 1:
            return
        if self.is_rank_zero:
            with suppress(Stopped, RankError):  # the outcome is already stored
                self._exchange(stop=is_stopped, finish=True)
        else:
            with suppress(Stopped):
                while True:  # `agree` raises Stopped once rank 0 has finished
                    self.agree()

    def _exchange(self, *, stop: bool = False, request: bool = False, finish: bool = False) -> bool:
        """All-reduce the flags of an agreement point, and return whether rank 0 has a request."""
        is_stopped, has_request, is_finished = map(bool, self._max(stop, request, finish))
        self.is_stopped = self.is_stopped or is_stopped
        self._is_finished = is_finished
        return has_request

    def register[**P, T](self, name: str, function: Callable[P, T]) -> Callable[P, T]:
        """Wrap a collective so that rank 0 can call it in `rank_zero_work`. Every rank must register the name.

        The other ranks then call their function of that name, with the same picklable arguments.
        """
        if self.size == 1:
            return function
        self._functions[name] = function

        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            if not self.is_leading:
                return function(*args, **kwargs)
            self._exchange(request=True)
            self.broadcast_state((name, args, kwargs))
            self.is_leading = False
            try:
                result = function(*args, **kwargs)
            finally:
                self.is_leading = True
            self.synchronize()
            return result

        return call

    @contextmanager
    def rank_zero_work(self) -> Iterator[None]:
        """Run a long operation on rank 0 only. The other ranks' next collective must be an agreement point."""
        was_leading = self.is_leading
        self.is_leading = self.size > 1 and self.is_rank_zero
        try:
            with self.extend_timeout():
                yield
        finally:
            self.is_leading = was_leading

    # --- timeouts and failures ---

    @contextmanager
    def extend_timeout(self) -> Iterator[None]:
        """Let a long operation exceed `runtime.timeout_minutes`. A rank that freezes in it is still detected."""
        self._count_long_operations(1)
        try:
            yield
        finally:
            self._count_long_operations(-1)

    def _count_long_operations(self, change: int) -> None:
        if self._watchdog is not None:
            self._watchdog.progress += 1
            self._watchdog.num_long_operations += change

    def report_progress(self) -> None:
        """Restart the timeout, and raise the error of a rank that has failed. Does not communicate."""
        if self._watchdog is not None:
            self._watchdog.progress += 1
            if self._watchdog.failure is not None:
                raise self._adopt(self._watchdog.failure)

    def raise_if_failed(self) -> None:
        """Raise the run's failure if NCCL may have been aborted. If not, all values read so far are intact."""
        if self._groups.stream is None or self._watchdog is None:
            return
        failure = self._watchdog.poll()
        if failure is not None:
            raise self._adopt(failure) from None

    def synchronize(self) -> None:
        """Wait for the GPU collectives issued so far, and raise the run's failure if they may have been aborted."""
        if self._groups.stream is not None:
            self._groups.stream.synchronize()
            self.raise_if_failed()

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Convert an error of torch.distributed to the error that caused it, or else to a RankError."""
        self.report_progress()
        try:
            yield
        except TrainingError, UserError:
            self.raise_if_failed()  # an aborted collective's output can look like a divergence
            raise
        except RuntimeError as error:  # gloo has no specific exception
            if self._watchdog is None or not (isinstance(error, dist.DistError) or _BACKEND_ERROR.search(str(error))):
                raise
            if (failure := self._watchdog.wait_for_failure(_CAUSE_SECONDS)) is not None:
                raise self._adopt(failure) from None
            first_line = str(error).strip().partition("\n")[0]
            reason = first_line.split(". This is")[0]
            hint = _INTERFACE_HINT if "connectFullMesh" in reason else RESUME_HINT
            raise RankError(f"communication between the ranks has failed ({reason}). {hint}") from error

    def _adopt(self, failure: Failure) -> Exception:
        error = failure.to_error()
        self.is_stopped |= isinstance(error, Stopped)
        return error

    def stop_after_compiler_error(self, stop: Stop) -> bool:
        """Check whether a stop signal has killed the compiler. If so, several ranks stop without a checkpoint.

        They cannot agree on one, because the other ranks may be in any collective.
        """
        if self._watchdog is None:
            return stop.requested
        if stop.reason is not None:
            self._watchdog.fail(Failure(Stopped.__name__, f"stopped by {stop.reason} during compilation"))
        failure = self._watchdog.wait_for_failure(_CAUSE_SECONDS)
        return failure is not None and isinstance(self._adopt(failure), Stopped)

    def call_before_forced_exit(self, record: Callable[[Exception], None]) -> None:
        """Set the function that records the error if the watchdog has to end this process."""
        if self._watchdog is not None:
            self._watchdog.before_exit = record

    # --- the process group ---

    def _connect(self, meeting: Meeting, timeout_seconds: float) -> None:
        """Start the watchdog and create the process groups."""
        groups = self._groups = _ProcessGroups(is_own=not dist.is_initialized())
        self._watchdog = Watchdog(self.rank, meeting.connections, meeting.hosts, timeout_seconds, groups)
        self._cleanup.callback(self._disconnect, self._watchdog, meeting)
        self._cleanup.enter_context(override_environment(build_owner_variables()))
        self._cleanup.enter_context(override_environment(build_gloo_variables(meeting.address)))
        count = self._count_long_operations
        self._cleanup.enter_context(_during_compilation(lambda _: count(1), lambda _: count(-1)))
        with self.translate_errors():
            groups.create(meeting.store, self.rank, self.size)

    def _disconnect(self, watchdog: Watchdog, meeting: Meeting) -> None:
        # The watchdog stops last, because aborting or destroying a group can hang too.
        failure = watchdog.failure
        num_collectives = self._groups.count_to_compare(failure)
        is_intact = watchdog.leave(num_collectives)
        self._groups.destroy(failure, is_intact=is_intact)
        self._watchdog = None
        self._functions.clear()
        watchdog.close()
        if failure is None:
            for connection in meeting.connections.values():
                connection.close()
        else:
            last_failure.record(meeting.connections, is_known_to_rank_zero=not watchdog.has_lost_rank_zero)

    def close(self) -> None:
        """Leave the run, and destroy the process groups that it has created."""
        self._cleanup.close()

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None and self._watchdog is not None:
            self._watchdog.fail(Failure.from_error(error, self.rank))
        self.close()


SINGLE_PROCESS = Ranks()


def init_distributed(*, timeout_minutes: float = 10.0, is_stopped: Callable[[], bool] = lambda: False) -> Ranks:
    """Join the other ranks that the launcher has started, or return `SINGLE_PROCESS`. See `rendezvous.meet`."""
    info = read_rank_info()
    if info.size == 1:
        return SINGLE_PROCESS
    if dist.is_initialized() and dist.get_world_size() != info.size:
        raise ConfigError(f"the run has {info.size} ranks, but this process is in another process group. Destroy it.")

    meeting = meet(info, timeout_seconds=60 * timeout_minutes, is_stopped=is_stopped)
    neighbors = [rank for rank, host in enumerate(meeting.hosts) if host == meeting.hosts[info.rank]]
    num_core_sharers = sum(meeting.cores[rank] == meeting.cores[info.rank] for rank in neighbors)
    ranks = Ranks(
        rank=info.rank,
        size=info.size,
        local_rank=neighbors.index(info.rank) if info.local_rank is None else info.local_rank,
        local_size=info.local_size or len(neighbors),
        num_core_sharers=1 if has_own_threads() else num_core_sharers,
        hosts=meeting.hosts,
    )
    with ExitStack() as stack:  # closes the ranks only if connecting fails
        stack.enter_context(ranks)
        ranks._connect(meeting, 60 * timeout_minutes)
        stack.pop_all()
    return ranks


def _count_collectives() -> int:
    group: Any = dist.group.WORLD
    with SkipIfMissing(), suppress(RuntimeError):
        return int(group._get_sequence_number_for_group())
    return 0


def _interrupt_group(group: Any) -> None:
    """End a group's pending operations: those on the CPU raise, and those on a GPU return partial data."""
    for peer in range(group.size()):
        if peer != group.rank():
            with suppress(RuntimeError):  # gloo has no abort, but closes all connections after a timeout
                group.recv([torch.zeros(1, device="cpu")], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))
    group.abort()


@contextmanager
def _during_compilation(on_start: Callable[[Any], None], on_end: Callable[[Any], None]) -> Iterator[None]:
    """Call the functions around every compilation by torch.compile, including that of a backward pass.

    If torch lacks its private hooks for this, they are not called, and compilation counts toward the timeout.
    """
    with SkipIfMissing():
        torch._dynamo.callback_handler.register_end_callback(on_end)
        torch._dynamo.callback_handler.register_start_callback(on_start)
    try:
        yield
    finally:
        with SkipIfMissing(), suppress(ValueError):  # torch.compiler.reset() has removed them
            torch._dynamo.callback_handler.remove_end_callback(on_end)
            torch._dynamo.callback_handler.remove_start_callback(on_start)


class _TensorPickler(pickle.Pickler):
    """Pickles a value into `skeleton`, except for its dense tensors, which it lists."""

    def __init__(self, value: Any) -> None:
        self.skeleton = io.BytesIO()
        self.tensors: list[Tensor] = []
        super().__init__(self.skeleton)
        self.dump(value)

    def persistent_id(self, value: Any) -> int | None:
        if not isinstance(value, Tensor) or value.layout != torch.strided:
            return None
        self.tensors.append(value)
        return len(self.tensors) - 1


class IndexUnpickler(pickle.Unpickler):
    """Loads a pickle whose persistent ids are indices into `objects`."""

    def __init__(self, skeleton: bytes, objects: Sequence[object]) -> None:
        super().__init__(io.BytesIO(skeleton))
        self._objects = objects

    def persistent_load(self, index: int) -> object:
        return self._objects[index]


class DistributedStop:
    """A stop request that all ranks see at the same step, whichever rank received it.

    Reading `requested` is an agreement point. In `Ranks.rank_zero_work`, it reads only rank 0's own flag.
    """

    def __init__(self, local_stop: Stop, ranks: Ranks) -> None:
        self._local_stop = local_stop
        self._ranks = ranks

    @property
    def requested(self) -> bool:
        """True if any rank was asked to stop."""
        is_requested = self._local_stop.requested
        return is_requested if self._ranks.is_leading else self._ranks.agree(stop=is_requested)

    @property
    def reason(self) -> str | None:
        """The cause of the stop, or None if no stop was requested."""
        return self._local_stop.reason or ("a signal to another rank" if self._ranks.is_stopped else None)

    @property
    def exit_code(self) -> int:
        """This rank's exit code if it was asked to stop, `EXIT_STOPPED` if only another rank was, and 0 otherwise."""
        return self._local_stop.exit_code or (EXIT_STOPPED if self._ranks.is_stopped else 0)
