"""Detect failed, killed and frozen ranks, and report to all ranks why the run ends. Does not import torch.

A thread on each rank exchanges heartbeats (JSON lines) with rank 0, over its own connection. The backends' timeouts
cannot do this: they name no rank, and cannot distinguish a frozen rank from one that compiles or writes a checkpoint.

After a failure, the watchdog makes blocked collectives raise. If the rank has not left the run near the end of the
grace period, the watchdog exits the process. If the watchdog cannot run either, the `Supervisor` kills it.
"""

import json
import os
import selectors
import signal
import socket
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from llama_c4.config import errors
from llama_c4.config.formatting import format_count
from llama_c4.log import get_logger
from llama_c4.runtime.distributed.supervisor import Supervisor
from llama_c4.runtime.machine_names import add_tag
from llama_c4.runtime.stop_signals import EXIT_STOPPED, STOP_SIGNALS, Stopped

logger = get_logger(__name__)

LONG_TIMEOUT_SECONDS = 24 * 3600.0
"""The limit for long operations, such as compilation or a measurement on rank 0."""
MIN_STALL_SECONDS = 60.0
"""Ranks that respond get at least this long to make progress, because the first update loads libraries."""
STOP_SILENCE_SECONDS = 10.0
"""After a stop signal, the longest wait for a rank that does not respond."""
STOP_STALL_SECONDS = 120.0
"""After a stop signal, the longest wait for progress."""
GRACE_SECONDS = 30.0
"""The time that a rank gets to leave a failed run. Its last sixth is reserved for a forced exit."""
ERROR_DELAY_SECONDS = 30.0
"""The longest time that a rank with an error waits for the other ranks."""
RESUME_HINT = "Run the same command to resume from the latest checkpoint, with any number of processes."
_MAX_MESSAGE_LENGTH = 10_000
_COLLECTIVES_MODULE = "torch.distributed.distributed_c10d"
_KINDS = (
    errors.DivergedError,
    errors.ConfigError,
    errors.DataError,
    errors.CheckpointError,
    errors.RankLostError,
    Stopped,
)
"""The errors that other ranks raise with the same type, because it decides the run's state and the exit code."""


class Failure(NamedTuple):
    """The reason why a run ends on all ranks: the name of an exception class, and its message."""

    kind: str
    message: str

    @classmethod
    def from_error(cls, error: BaseException, rank: int) -> Failure:
        """Describe an error of this process."""
        is_expected = isinstance(error, errors.UserError | errors.TrainingError | Stopped)
        text = str(error) if is_expected else f"{type(error).__name__}: {error}"
        kind = next((kind for kind in _KINDS if isinstance(error, kind)), errors.RankError)
        message = text[:_MAX_MESSAGE_LENGTH]
        if kind is not errors.DivergedError:
            message = add_tag(message, f"rank {rank} on {socket.gethostname()}")
        return cls(kind.__name__, message)

    def to_error(self) -> Exception:
        """Build the exception to raise."""
        for kind in _KINDS:
            if kind.__name__ == self.kind:
                return kind(self.message)
        return errors.RankError(self.message)


class _LastFailure:
    """The failure that ended this process's latest rendezvous or process group, if any.

    Its connections stay open until the next rendezvous, so that the other ranks can wait for rank 0 to exit.
    """

    def __init__(self) -> None:
        self.is_shared = False
        self.is_known_to_rank_zero = False
        self._connections: Mapping[int, socket.socket] = {}

    def record(self, connections: Mapping[int, socket.socket], *, is_known_to_rank_zero: bool) -> None:
        self.is_shared = True
        self.is_known_to_rank_zero = is_known_to_rank_zero
        self._connections = connections

    def clear(self) -> None:
        for connection in self._connections.values():
            connection.close()
        self.is_shared = False
        self.is_known_to_rank_zero = False
        self._connections = {}

    def wait_for_rank_zero(self) -> None:
        with suppress(OSError):
            self._connections[0].settimeout(ERROR_DELAY_SECONDS)
            while self._connections[0].recv(1 << 16):
                pass


last_failure = _LastFailure()


def send_message(connection: socket.socket, **message: Any) -> None:
    """Send a JSON line. A broken connection is detected when reading."""
    with suppress(OSError):
        connection.sendall(json.dumps(message).encode() + b"\n")


def wait_for_all(works: Iterable[Any]) -> None:
    """Wait for asynchronous collectives, in a function that the watchdog recognizes as waiting.

    Polling would not work: gloo marks a point-to-point message as completed only in `wait`.
    """
    for work in works:
        work.wait()


@dataclass
class _Peer:
    rank: int
    connection: socket.socket
    unread: bytes = b""
    silent_seconds: float = 0.0
    heartbeat: dict[str, Any] = field(default_factory=dict)
    has_failed: bool = False
    final_count: int | None = None
    has_left: threading.Event = field(default_factory=threading.Event)


class Backend(Protocol):
    """The process groups that a watchdog guards."""

    def interrupt(self, failed_seconds: float) -> None:
        """Make blocked collectives raise. Called after a failure, repeatedly, with the seconds since then."""

    def wait_for_device(self) -> None:
        """Return once the GPU has finished the work that is queued at the time of the call."""


class Watchdog:
    """The heartbeat thread of one rank.

    Attributes:
        progress: A counter that the rank increments whenever it advances.
        num_long_operations: The number of `Ranks.extend_timeout` blocks that the rank is in; see `is_busy`.
        failure: The first failure that this rank has learned of.
        has_lost_rank_zero: True if rank 0 has exited or is frozen, and so cannot report the failure.
        before_exit: Records the error if the process has to be ended, because its main thread remains blocked.
    """

    def __init__(
        self,
        rank: int,
        connections: Mapping[int, socket.socket],
        hosts: Sequence[str],
        timeout_seconds: float,
        backend: Backend,
    ) -> None:
        """Start the thread.

        Args:
            connections: Rank → connection: to all other ranks on rank 0, and to rank 0 elsewhere.
            hosts: Each rank's host name.
        """
        self.progress = 0
        self.num_long_operations = 0
        self.has_lost_rank_zero = False
        self.failure: Failure | None = None
        self.before_exit: Callable[[Exception], None] = lambda error: None

        self._rank = rank
        self._hosts = hosts
        self._timeout_seconds = timeout_seconds
        self._backend = backend
        self._peers = [_Peer(peer, connection) for peer, connection in connections.items()]
        self._lock = threading.RLock()
        self._has_failed = threading.Event()
        self._is_closed = False
        self._watched_thread = threading.get_ident()
        self._is_signalled = False

        self._stall_limit_seconds = max(timeout_seconds, MIN_STALL_SECONDS)
        self._last_progress = 0  # of all ranks together
        self._stalled_seconds = 0.0  # since any rank was last seen to advance
        self._last_own_progress = 0
        self._blocked_seconds = 0.0  # since this rank was last seen to advance
        self._overtime_seconds = 0.0  # since the failure, in long operations
        self._leaving_seconds = 0.0  # since the failure, outside long operations

        self._calls: dict[str, threading.Thread] = {}
        self._supervisor = Supervisor(
            f"error: rank {rank} on {hosts[rank]} is blocked in a call that cannot be interrupted, such as a kernel "
            f"launch, and is killed (runtime.timeout_minutes={timeout_seconds / 60:g}). {RESUME_HINT}"
        )
        self._supervisor.renew(timeout_seconds + GRACE_SECONDS)

        self._wakeup, self._waker = socket.socketpair()
        for connection in (self._wakeup, self._waker, *connections.values()):
            connection.setblocking(False)
        # Python's signal handlers wait for the main thread, which may be blocked. This descriptor is written at once.
        self._previous_wakeup_fd: int | None = None
        if threading.current_thread() is threading.main_thread():
            self._previous_wakeup_fd = signal.set_wakeup_fd(self._waker.fileno(), warn_on_full_buffer=False)
        self._thread = threading.Thread(target=self._watch, name="watchdog", daemon=True)
        self._thread.start()

    @property
    def is_busy(self) -> bool:
        """True during a long operation, unless the rank has long been blocked in a collective or by its GPU.

        Any busy rank suspends the progress check.
        """
        return self.num_long_operations > 0 and self._blocked_seconds < self._stall_limit_seconds

    def fail(self, failure: Failure) -> None:
        """End the run on all ranks, unless it has already failed."""
        with self._lock:
            if self.failure is None:
                self.failure = failure
                self._send(failure=failure)
                self._has_failed.set()
                self._wake()

    def wait_for_failure(self, seconds: float) -> Failure | None:
        """Return the failure, waiting for one if necessary."""
        self._has_failed.wait(seconds)
        return self.failure

    def poll(self) -> Failure | None:
        """Return the failure, also if its message has arrived but the thread has not read it yet."""
        for peer in self._peers:
            self._read(peer)
        return self.failure

    def leave(self, count: int | None = None) -> bool:
        """Notify the other ranks that this rank is done. After a failure, wait until rank 0 has recorded it.

        Args:
            count: After a failure, the number of collectives that this rank has started in the caller's process group.
                None if that group is not used again.
        Returns:
            True if all ranks have passed the same number, so that no collective is left unmatched.
        """
        if self._rank > 0:
            self._send(leaves=count)
        if self.failure is not None and (self._rank > 0 or count is not None):
            deadline = time.monotonic() + 2 * GRACE_SECONDS / 3 - self._leaving_seconds
            for peer in self._peers:
                peer.has_left.wait(deadline - time.monotonic())
        is_equal = count is not None and all(peer.final_count == count for peer in self._peers)
        if self._rank == 0:
            self._send(leaves=count if is_equal else None)
        return is_equal

    def close(self) -> None:
        """Stop the thread and the supervisor, but keep the connections open."""
        self._is_closed = True
        self._wake()
        self._thread.join()
        for call in self._calls.values():
            call.join()
        self._supervisor.close()
        if self._previous_wakeup_fd is not None:
            signal.set_wakeup_fd(self._previous_wakeup_fd)
        self._wakeup.close()
        self._waker.close()

    def _wake(self) -> None:
        with suppress(OSError):
            self._waker.send(b"\0")

    def _send(self, **message: Any) -> None:
        with self._lock:
            for peer in self._peers:
                send_message(peer.connection, **message)

    def _watch(self) -> None:
        """Read messages and signals, beat at regular intervals, and enforce the exit after a failure."""
        interval = min(1.0, self._timeout_seconds / 8)
        last_beat = time.monotonic()
        with selectors.DefaultSelector() as selector:
            selector.register(self._wakeup, selectors.EVENT_READ)
            for peer in self._peers:
                selector.register(peer.connection, selectors.EVENT_READ, peer)
            while not self._is_closed:
                seconds_to_beat = max(0.0, last_beat + interval - time.monotonic())
                for key, _ in selector.select(seconds_to_beat):
                    if key.data is None:  # the wakeup socket, which receives one byte per signal
                        signal_numbers = self._wakeup.recv(256)
                        self._is_signalled |= any(number in STOP_SIGNALS for number in signal_numbers)
                    elif not self._read(key.data):
                        selector.unregister(key.fileobj)

                # Count beats instead of reading the clock, so that a job survives being suspended as a whole.
                if time.monotonic() >= last_beat + interval:
                    last_beat = time.monotonic()
                    self._beat(interval)
                    if self.failure is not None:
                        # The grace period pauses while a long operation may still finish.
                        if self._count_overtime() > 0:
                            self._overtime_seconds += interval
                        else:
                            self._leaving_seconds += interval

                if self.failure is None:
                    self._supervisor.renew(self._timeout_seconds + GRACE_SECONDS)
                else:
                    self._enforce_exit(self.failure)

    def _count_overtime(self) -> float:
        """Return the seconds that a failed rank may still spend on a long operation, such as a checkpoint."""
        is_working = self.is_busy and not self._is_in_collective()
        return max(0.0, self._timeout_seconds - self._overtime_seconds) if is_working else 0.0

    def _enforce_exit(self, failure: Failure) -> None:
        # An NCCL abort can corrupt what the other ranks receive, so rank 0, which writes, must know of it first.
        if self._rank == 0 or self._peers[0].has_failed or self._peers[0].has_left.is_set():
            self._call_in_background(self._backend.interrupt, self._leaving_seconds + self._overtime_seconds)
        remaining_seconds = GRACE_SECONDS - self._leaving_seconds + self._count_overtime()
        self._supervisor.renew(max(remaining_seconds, GRACE_SECONDS / 6))
        if remaining_seconds <= GRACE_SECONDS / 6:
            self._exit(failure.to_error())

    def _call_in_background(self, function: Callable[..., None], *args: Any) -> None:
        """Call a function that may never return, unless its previous call is still running."""
        name = function.__name__
        if name not in self._calls or not self._calls[name].is_alive():
            self._calls[name] = threading.Thread(target=function, args=args, name=name, daemon=True)
            self._calls[name].start()

    def _check_advancing(self) -> None:
        """Reset the blocked time, unless the rank is in a collective or its GPU does not finish the queued work."""
        if not self._is_in_collective():
            with suppress(RuntimeError):  # the main thread gets the same CUDA error
                # NCCL calls return at once, so a stuck collective blocks only the GPU at first.
                self._backend.wait_for_device()
                self._blocked_seconds = 0.0

    def _is_in_collective(self) -> bool:
        """Check whether the rank is inside a call to torch.distributed, also one that the user's code has made."""
        frame = sys._current_frames().get(self._watched_thread)
        while frame is not None:
            if frame.f_globals.get("__name__") == _COLLECTIVES_MODULE or frame.f_code is wait_for_all.__code__:
                return True
            frame = frame.f_back
        return False

    def _read(self, peer: _Peer) -> bool:
        """Handle all of a peer's messages, and return whether its connection is still open."""
        with self._lock:
            is_open = False
            try:
                while data := peer.connection.recv(1 << 16):
                    peer.unread += data
                    peer.silent_seconds = 0.0
            except OSError as error:
                is_open = isinstance(error, BlockingIOError)

            *lines, peer.unread = peer.unread.split(b"\n")
            for message in map(json.loads, lines):
                if "failure" in message:
                    peer.has_failed = True
                    self.fail(Failure(*message["failure"]))
                elif "leaves" in message:
                    peer.final_count = message["leaves"]
                    peer.has_left.set()
                else:
                    peer.heartbeat = message
                    self._is_signalled |= message["is_signalled"]
            if not is_open and not peer.has_left.is_set():
                self._lose(peer, errors.RankLostError, "has exited or is unreachable")
            return is_open

    def _lose(self, peer: _Peer, kind: type[Exception], reason: str) -> None:
        self.has_lost_rank_zero |= peer.rank == 0
        name = f"rank {peer.rank} on {self._hosts[peer.rank]}"
        self.fail(Failure(kind.__name__, f"another process of this run ({name}) {reason}. {RESUME_HINT}"))
        peer.has_left.set()

    def _beat(self, interval: float) -> None:
        """Send a heartbeat, and end the run if a peer has been silent, or all ranks have stalled, for too long."""
        if self.progress == self._last_own_progress:
            self._blocked_seconds += interval
        else:
            self._blocked_seconds = 0.0
        self._last_own_progress = self.progress
        if self.num_long_operations and self._blocked_seconds >= self._stall_limit_seconds / 4:
            self._call_in_background(self._check_advancing)
        # Read in this order, because a long operation counts as progress before it ends.
        heartbeat = {"is_busy": self.is_busy, "progress": self.progress, "location": self._locate()}
        self._send(**heartbeat, is_signalled=self._is_signalled)

        timeout = self._timeout_seconds
        setting = f"runtime.timeout_minutes={timeout / 60:g}"
        kind = Stopped if self._is_signalled else errors.RankLostError
        silence_limit = min(timeout, STOP_SILENCE_SECONDS) if self._is_signalled else timeout
        for peer in self._peers:
            peer.silent_seconds += interval
            if peer.silent_seconds >= silence_limit and not peer.has_left.is_set():
                cause = "stopping without a checkpoint" if self._is_signalled else setting
                self._lose(peer, kind, f"has not responded for {silence_limit:g} seconds ({cause})")

        # Only rank 0 has all heartbeats. Another rank checks its own progress once rank 0 has left.
        if self._rank > 0 and not self._peers[0].has_left.is_set():
            return
        peers = [peer for peer in self._peers if peer.heartbeat and not peer.has_left.is_set()]
        heartbeats: dict[int, Any] = {self._rank: heartbeat} | {peer.rank: peer.heartbeat for peer in peers}
        progress = sum(beat["progress"] for beat in heartbeats.values())
        if progress == self._last_progress:
            self._stalled_seconds += interval
        else:
            self._stalled_seconds = 0.0
        self._last_progress = progress

        limit = self._stall_limit_seconds
        if any(beat["is_busy"] for beat in heartbeats.values()):
            limit = LONG_TIMEOUT_SECONDS
        elif self._is_signalled:
            limit = min(limit, STOP_STALL_SECONDS)
        if self._stalled_seconds >= limit:
            message = f"no rank has made progress for {limit:g} seconds ({setting}): {self._list_locations(heartbeats)}"
            self.fail(Failure(kind.__name__, f"{message}. If that work is only slow, raise the timeout. {RESUME_HINT}"))

    def _locate(self) -> str:
        """Describe the line that the rank is executing, outside torch: a line in a collective does not identify it."""
        frame = sys._current_frames().get(self._watched_thread)
        while frame is not None and str(frame.f_globals.get("__name__")).startswith("torch."):
            frame = frame.f_back
        if frame is None:
            return "no function"
        return f"{frame.f_code.co_name} ({Path(frame.f_code.co_filename).name}:{frame.f_lineno})"

    def _list_locations(self, heartbeats: Mapping[int, Mapping[str, Any]]) -> str:
        ranks_at = defaultdict(list)
        for rank, beat in sorted(heartbeats.items()):
            ranks_at[beat["location"]].append(rank)
        descriptions = []
        for location, (first, *others) in ranks_at.items():
            subject = f"rank {first} on {self._hosts[first]}"
            if others:
                descriptions.append(f"{subject} and {format_count(len(others), 'other rank')} are in {location}")
            else:
                descriptions.append(f"{subject} is in {location}")
        return "; ".join(descriptions)

    def _exit(self, error: Exception) -> None:
        """End a process whose main thread remains blocked. If the disk hangs too, the supervisor ends it."""
        try:
            logger.error(str(error))
            self.before_exit(error)
        finally:
            os._exit(EXIT_STOPPED if isinstance(error, Stopped) else 1)
