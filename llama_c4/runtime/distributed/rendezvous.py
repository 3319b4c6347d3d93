"""Bring the ranks of a run together, before their process group exists.

Rank 0 listens on a new port, and publishes the port and a random token in the launcher's key-value store. The other
ranks connect to it and introduce themselves. The token then prefixes the keys of the process group, so the keys of an
earlier job or of a restarted attempt in the same store do no harm. The connections remain open for the watchdog.
"""

import fcntl
import json
import os
import secrets
import socket
import struct
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from llama_c4.config.errors import RankLostError
from llama_c4.config.world import LOOPBACK, RankInfo, read_master_address, uses_agent_store
from llama_c4.runtime.distributed.watchdog import (
    ERROR_DELAY_SECONDS,
    LONG_TIMEOUT_SECONDS,
    STOP_SILENCE_SECONDS,
    Failure,
    last_failure,
    send_message,
)

MIN_JOIN_SECONDS = 120.0
"""Ranks get at least this long to join, because importing torch from a network file system is slow."""
_KEY = "llama_c4/rank_zero"
_POLL_SECONDS = 0.02
_SIOCGIFADDR = 0x8915
"""Linux's ioctl request for the IPv4 address of a network interface."""

_Address = tuple[str, int]

_stores: dict[_Address, dist.Store] = {}
"""The latest store. It outlives its run, because another rank may look for the next run before rank 0 has left."""


@dataclass(frozen=True)
class Meeting:
    """The result of a rendezvous.

    Attributes:
        store: A key-value store that holds only this run's keys.
        connections: Rank → connection: to all other ranks on rank 0, and to rank 0 elsewhere.
        hosts: Each rank's host name.
        cores: For each rank, a value that is equal for ranks that may use the same cores.
        address: The IP address at which the other machines reach this rank, or None if all ranks share a machine.
    """

    store: dist.Store
    connections: dict[int, socket.socket]
    hosts: list[str]
    cores: list[int]
    address: str | None


class _Deadline:
    """The time limit of a rendezvous, which a stop request or a known failure shortens."""

    def __init__(self, seconds: float, is_stopped: Callable[[], bool]) -> None:
        self._start = time.monotonic()
        self._seconds = seconds
        self._is_stopped = is_stopped

    def shorten(self, seconds: float) -> None:
        self._seconds = min(self._seconds, time.monotonic() - self._start + seconds)

    def has_passed(self) -> bool:
        if self._is_stopped():  # the other ranks may still join, and then all stop at a checkpoint
            self.shorten(STOP_SILENCE_SECONDS)
        return time.monotonic() - self._start > self._seconds

    def describe(self, absent: str) -> Failure:
        return Failure(
            RankLostError.__name__,
            f"{absent} did not join within {self._seconds:.0f} seconds. Check that every rank was started and can "
            "reach rank 0, or raise runtime.timeout_minutes. For independent tasks, set RANK=0 WORLD_SIZE=1.",
        )


def meet(
    info: RankInfo,
    *,
    timeout_seconds: float,
    is_stopped: Callable[[], bool] = lambda: False,
    error: Exception | None = None,
) -> Meeting:
    """Wait until all ranks have arrived.

    Args:
        is_stopped: Polled while waiting. It may raise an error to give up.
        error: An error that keeps this rank from training. All ranks then raise an error.
    Raises:
        RankLostError: A rank did not arrive in time.
        UserError: A rank cannot train, or the launcher's variables are incomplete.
    """
    last_failure.clear()
    wait_seconds = ERROR_DELAY_SECONDS if error else max(timeout_seconds, MIN_JOIN_SECONDS)
    deadline = _Deadline(wait_seconds, is_stopped)
    cores = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    hello = {"rank": info.rank, "size": info.size, "host": socket.gethostname(), "cores": hash(tuple(cores))}
    hello["failure"] = None if error is None else Failure.from_error(error, info.rank)

    with ExitStack() as cleanup:
        last_failure.is_shared = True  # if the rendezvous fails, there is no point in another
        master = None if dist.is_initialized() else read_master_address()  # only once, because it may query SLURM
        connect = _host if info.rank == 0 else _join
        store, connections, reply = connect(master, hello, deadline, cleanup)
        last_failure.clear()
        cleanup.pop_all()
    if reply["failure"] is not None:
        last_failure.record(connections, is_known_to_rank_zero=True)
        raise error or Failure(*reply["failure"]).to_error()

    address = reply["address"]  # rank 0's, which also holds for the ranks that reach it over loopback
    if address is not None and info.rank > 0:
        own_address = _read_ip(connections[0].getsockname())
        if not _is_loopback(own_address):
            address = own_address
    store = dist.PrefixStore(f"llama_c4/{reply['token']}", store)
    return Meeting(store, connections, reply["hosts"], reply["cores"], address)


def build_gloo_variables(address: str | None) -> dict[str, str]:
    """Select the network interface with this IPv4 address if gloo would otherwise listen only on loopback.

    gloo listens where the host name resolves to. Debian and Ubuntu map that name to 127.0.1.1 by default.
    """
    if address is None or os.environ.get("GLOO_SOCKET_IFNAME") or _has_external_host_name():
        return {}
    with socket.socket() as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # the interface has no IPv4 address
                request = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()))
                # struct ifreq has 16 bytes for the name, 2 for the family, 2 for the port, and then the address.
                if socket.inet_ntoa(request[20:24]) == address:
                    return {"GLOO_SOCKET_IFNAME": name}
    return {}


def _has_external_host_name() -> bool:
    """Check whether the host name's first usable address, which gloo takes, is not a loopback address."""
    with suppress(OSError):
        for family, _, _, _, address in socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family) as probe:
                probe.bind(address)
                return not _is_loopback(_read_ip(address))
    return False


def _read_ip(socket_address: tuple[Any, ...]) -> str:
    """Return the IP address without the port, and without the prefix that a dual-stack socket gives to IPv4."""
    return str(socket_address[0]).removeprefix("::ffff:")


def _is_loopback(address: str) -> bool:
    return address.startswith("127.") or address == "::1"


def _host(
    master: _Address | None, hello: dict[str, Any], deadline: _Deadline, cleanup: ExitStack
) -> tuple[dist.Store, dict[int, socket.socket], dict[str, Any]]:
    """Accept the other ranks, and send all of them the same reply.

    Returns:
        The store, rank → connection, and the reply.
    """
    store = _open_store(master, is_rank_zero=True)
    token = secrets.token_hex(16)
    size = hello["size"]
    failure = hello["failure"]

    hellos = [hello]
    connections: list[socket.socket] = []
    address = None
    with _listen(master) as listener:
        port = listener.getsockname()[1]
        store.set(_KEY, json.dumps([hello["host"], port, token]))
        listener.settimeout(_POLL_SECONDS)
        while len(hellos) < size and not deadline.has_passed():
            try:
                connection, origin = listener.accept()
            except TimeoutError:
                continue
            cleanup.enter_context(connection)
            own_address = _read_ip(connection.getsockname())
            peer = _receive(connection, _Deadline(STOP_SILENCE_SECONDS, is_stopped=lambda: False))
            if peer is None or peer.get("token") != token:
                connection.close()
                continue
            if not failure:  # only the first failure is reported
                failure = peer["failure"] or _find_contradiction(peer, hellos)
            if failure:
                deadline.shorten(ERROR_DELAY_SECONDS)
            if _read_ip(origin) != own_address and not _is_loopback(own_address):  # the peer is on another machine
                address = own_address
            hellos.append(peer)
            connections.append(connection)
    store.set(_KEY, "null")

    absent = sorted(set(range(size)) - {peer["rank"] for peer in hellos})
    if absent and not failure:
        noun = "ranks" if len(absent) > 1 else "rank"
        listed = ", ".join(map(str, absent[:16]))
        failure = deadline.describe(f"{noun} {listed}")

    by_rank = sorted(hellos, key=lambda peer: peer["rank"])
    reply = {
        "failure": failure,
        "token": token,
        "hosts": [peer["host"] for peer in by_rank],
        "cores": [peer["cores"] for peer in by_rank],
        "address": address,
    }
    for connection in connections:
        send_message(connection, **reply)
    peer_ranks = [peer["rank"] for peer in hellos[1:]]
    return store, dict(zip(peer_ranks, connections, strict=True)), reply


def _listen(master: _Address | None) -> socket.socket:
    if master is not None and master[0] == LOOPBACK:
        return socket.create_server((LOOPBACK, 0), backlog=socket.SOMAXCONN)
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    return socket.create_server(("", 0), family=family, dualstack_ipv6=has_ipv6, backlog=socket.SOMAXCONN)


def _find_contradiction(peer: dict[str, Any], hellos: list[dict[str, Any]]) -> Failure | None:
    name = f"rank {peer['rank']} on {peer['host']}"
    size = hellos[0]["size"]
    if peer["size"] != size:
        return Failure("ConfigError", f"the world size is {size} on rank 0, but {peer['size']} on {name}.")
    if any(peer["rank"] == other["rank"] for other in hellos):
        return Failure("ConfigError", f"{name} was started twice. Give every process its own RANK.")
    return None


def _join(
    master: _Address | None, hello: dict[str, Any], deadline: _Deadline, cleanup: ExitStack
) -> tuple[dist.Store, dict[int, socket.socket], dict[str, Any]]:
    """Connect to rank 0, and wait for its reply."""
    absent = "rank 0" if master is None else f"rank 0 ({master[0]}:{master[1]})"
    while not deadline.has_passed():
        try:
            endpoint = _call_before(deadline, lambda: _find_rank_zero(master))
            if endpoint is None:
                time.sleep(_POLL_SECONDS)
                continue
            store, host, port, token = endpoint
            connection = cleanup.enter_context(socket.create_connection((host, port), STOP_SILENCE_SECONDS))
        except OSError, dist.DistError:  # rank 0 is not there yet, or the store has an earlier attempt's port
            _stores.clear()
            time.sleep(5 * _POLL_SECONDS)
            continue

        send_message(connection, **hello, token=token)
        if (reply := _receive(connection, deadline)) is not None:
            return store, {0: connection}, reply
        if not deadline.has_passed():
            raise RankLostError(f"another process of this run ({absent}) has exited before training began.")
        absent = "some ranks"
    raise deadline.describe(absent).to_error()


def _find_rank_zero(master: _Address | None) -> tuple[dist.Store, str, int, str] | None:
    """Return the store and rank 0's host, port and token, or None if it has not published them."""
    if master is not None and master not in _stores:
        socket.create_connection(master, STOP_SILENCE_SECONDS).close()  # torch would log every failed attempt
    store = _open_store(master, is_rank_zero=False)
    if not store.check([_KEY]):
        return None
    published = json.loads(store.get(_KEY))
    if published is None:  # left by an earlier rendezvous
        return None
    host, port, token = published
    if master is not None:
        host = master[0]
    elif host == socket.gethostname():
        host = LOOPBACK
    return store, host, port, token


def _call_before(deadline: _Deadline, function: Callable[[], Any]) -> Any:
    """Return the result of a call that blocks if the store's host is frozen, or None once the deadline has passed."""
    future: Future[Any] = Future()

    def call() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    while thread.is_alive() and not deadline.has_passed():
        thread.join(_POLL_SECONDS)
    return future.result() if future.done() else None


def _open_store(address: _Address | None, *, is_rank_zero: bool) -> dist.Store:
    """Return the store of the caller's process group (without an address), of torchrun's agent, or of rank 0."""
    if address is None:
        return dist.distributed_c10d._get_default_store()
    host, port = address
    if address not in _stores:
        _stores.clear()
        is_server = is_rank_zero and not uses_agent_store()
        try:
            store = dist.TCPStore(
                host, port, is_master=is_server, timeout=timedelta(seconds=MIN_JOIN_SECONDS), multi_tenant=True
            )
        except dist.DistError as error:
            if not is_rank_zero:
                raise
            raise RankLostError(
                f"rank 0 cannot use {host}:{port} ({str(error).splitlines()[0]}). Set MASTER_ADDR to its host and "
                "MASTER_PORT to a free port."
            ) from error
        store.set_timeout(timedelta(seconds=LONG_TIMEOUT_SECONDS))  # NCCL waits in the store for compiling ranks
        _stores[address] = store
    return _stores[address]


def _receive(connection: socket.socket, deadline: _Deadline) -> dict[str, Any] | None:
    """Read one message, and nothing after it. Return None if the connection closes or the deadline passes."""
    connection.settimeout(_POLL_SECONDS)
    line = b""
    with suppress(OSError, ValueError):
        while not line.endswith(b"\n") and not deadline.has_passed():
            with suppress(TimeoutError):
                available = connection.recv(1 << 16, socket.MSG_PEEK)
                if not available:
                    return None
                content, newline, _ = available.partition(b"\n")
                line += connection.recv(len(content) + len(newline))
        message = json.loads(line)
        return message if isinstance(message, dict) else None
    return None
