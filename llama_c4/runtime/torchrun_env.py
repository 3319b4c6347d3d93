"""Read and build torchrun's environment variables, before the process group exists. Does not import torch."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from llama_c4.config.errors import ConfigError, TrainingError, UserError

TORCHRUN_ENV_VARS = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
"""The variables that torchrun sets for each process."""
ERROR_DELAY_SECONDS = 30.0
"""Time that the other ranks wait for rank 0 to raise and report the same error."""


class RankInfo(NamedTuple):
    """A process's rank and the number of processes (`size`), globally and on its machine. Defaults to one process."""

    rank: int = 0
    size: int = 1
    local_rank: int = 0
    local_size: int = 1


def read_rank_info() -> RankInfo:
    """Read this process's rank from the environment. Raises ConfigError if the variables are invalid."""
    if not all(name in os.environ for name in TORCHRUN_ENV_VARS):
        return RankInfo()
    values = [os.environ[name] for name in TORCHRUN_ENV_VARS[:4]]
    if all(number.isdecimal() for number in values):
        info = RankInfo(*map(int, values))
        if info.rank < info.size and info.local_rank < info.local_size:
            return info
    assignments = " ".join(f"{name}={value}" for name, value in zip(TORCHRUN_ENV_VARS, values, strict=False))
    raise ConfigError(
        f"{assignments} in the environment: expected integers with RANK < WORLD_SIZE and "
        "LOCAL_RANK < LOCAL_WORLD_SIZE. Unset them, or let torchrun set them."
    )


def wait_for_rank_zero_error() -> None:
    """Sleep on ranks other than 0 before reporting an error, so that an error common to all ranks is printed once.

    Rank 0 reports the error and exits, and the launcher then terminates the sleeping ranks. If this function returns on
    another rank, the error was specific to that rank.
    """
    if read_rank_info().rank > 0:
        time.sleep(ERROR_DELAY_SECONDS)


def build_rank_environments(size: int) -> list[dict[str, str]]:
    """Build torchrun's variables for `size` processes on this machine, using a currently free port."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        port = sock.getsockname()[1]
    values = ((str(rank), str(size), str(rank), str(size), "127.0.0.1", str(port)) for rank in range(size))
    return [dict(zip(TORCHRUN_ENV_VARS, rank_values, strict=True)) for rank_values in values]


@contextmanager
def report_errors_on_rank_zero() -> Iterator[None]:
    """Let rank 0 report an error that all ranks raise; see `wait_for_rank_zero_error`."""
    try:
        yield
    except (UserError, TrainingError):
        wait_for_rank_zero_error()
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
