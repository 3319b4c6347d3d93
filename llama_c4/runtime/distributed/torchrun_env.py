"""Set torchrun's environment variables, and report the errors of several ranks once. Does not import torch."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from llama_c4.config.errors import TrainingError, UserError
from llama_c4.config.world import RankInfo as RankInfo
from llama_c4.config.world import read_rank_info as read_rank_info
from llama_c4.log import get_logger, log_once

TORCHRUN_ENV_VARS = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
"""The variables that torchrun sets for each process."""
ERROR_DELAY_SECONDS = 30.0
"""The longest time that a rank with an error waits for the other ranks."""


class _LastFailure:
    """The failure that ended this process's latest rendezvous or process group, if any.

    Its connections stay open until the next rendezvous, so that the other ranks can wait for rank 0 to exit.
    """

    def __init__(self) -> None:
        self.is_shared = self.is_known_to_rank_zero = False
        self._connections: Mapping[int, socket.socket] = {}

    def record(self, connections: Mapping[int, socket.socket], *, is_known_to_rank_zero: bool) -> None:
        self.is_shared, self.is_known_to_rank_zero, self._connections = True, is_known_to_rank_zero, connections

    def clear(self) -> None:
        for connection in self._connections.values():
            connection.close()
        self.is_shared, self.is_known_to_rank_zero, self._connections = False, False, {}

    def wait_for_rank_zero(self) -> None:
        with suppress(OSError):
            self._connections[0].settimeout(ERROR_DELAY_SECONDS)
            while self._connections[0].recv(1 << 16):
                pass


last_failure = _LastFailure()


def warn_once(message: str) -> None:
    """Log a warning once per process, even if it applies to many runs of a sweep, and only on rank 0."""
    if read_rank_info().rank == 0:
        log_once(get_logger(__name__).warning, message)


def build_rank_environments(size: int) -> list[dict[str, str]]:
    """Build torchrun's variables for `size` processes on this machine, using a currently free port."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        port = sock.getsockname()[1]
    values = ((str(rank), str(size), str(rank), str(size), "127.0.0.1", str(port)) for rank in range(size))
    return [dict(zip(TORCHRUN_ENV_VARS, rank_values, strict=True)) for rank_values in values]


@contextmanager
def share_startup_errors() -> Iterator[None]:
    """Pass an error that precedes the rendezvous on to the other ranks, which would otherwise wait for this rank."""
    last_failure.clear()
    try:
        yield
    except (UserError, TrainingError) as error:
        with suppress(UserError, TrainingError):
            if not last_failure.is_shared and (info := read_rank_info()).size > 1:
                from llama_c4.runtime.distributed.rendezvous import meet

                meet(info, timeout_seconds=ERROR_DELAY_SECONDS, error=error)
        raise


@contextmanager
def report_errors_on_rank_zero() -> Iterator[None]:
    """Let only rank 0 print an error that ends the command on all ranks.

    The other ranks exit after rank 0, because a launcher may kill all ranks once one has failed.
    """
    try:
        with share_startup_errors():
            yield
    except (UserError, TrainingError) as error:
        if last_failure.is_known_to_rank_zero and read_rank_info().rank > 0:
            last_failure.wait_for_rank_zero()
            raise SystemExit(error.exit_code) from None
        raise


@contextmanager
def override_environment(variables: Mapping[str, str | None]) -> Iterator[None]:
    """Temporarily set environment variables. A value of None unsets the variable."""
    previous = {name: os.environ.get(name) for name in variables}
    _apply_variables(variables)
    try:
        yield
    finally:
        _apply_variables(previous)


def _apply_variables(variables: Mapping[str, str | None]) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
