"""What the processes that train one model know before they meet, by the variables of torchrun. Without torch."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from llama_c4.config.errors import ConfigError, TrainingError, UserError

VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
"""What torchrun tells every process that it starts."""
SECONDS_TO_TELL = 30.0
"""Within which the first process meets a mistake that another one has met."""


class RankInfo(NamedTuple):
    """Of a process among those that were started together, and among those on its machine; else that of a lone one."""

    rank: int = 0
    size: int = 1
    local_rank: int = 0
    local_size: int = 1


def own_place() -> RankInfo:
    """Where this process stands. Raises ConfigError where the variables are not torchrun's."""
    if not all(name in os.environ for name in VARIABLES):
        return RankInfo()
    found = [os.environ[name] for name in VARIABLES[:4]]
    if all(number.isdecimal() for number in found):
        place = RankInfo(*map(int, found))
        if place.rank < place.size and place.local_rank < place.local_size:
            return place
    told = " ".join(f"{name}={value}" for name, value in zip(VARIABLES, found, strict=False))
    raise ConfigError(f"{told} in the environment is no place among processes; unset them, or let torchrun set them")


def let_the_first_tell() -> None:
    """To be called before an error is told, so that it is told once.

    What one process refuses, all do. The first one tells it, and whoever started them then ends the others, which wait
    here. One that comes back from here was alone with its error.
    """
    if own_place().rank > 0:
        time.sleep(SECONDS_TO_TELL)


def variables_of_ranks(size: int) -> list[dict[str, str]]:
    """What torchrun would tell so many processes on this machine, with a port that is free now."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    values = ((str(rank), str(size), str(rank), str(size), "127.0.0.1", str(port)) for rank in range(size))
    return [dict(zip(VARIABLES, own, strict=True)) for own in values]


@contextmanager
def told_once() -> Iterator[None]:
    """Let the first process tell an error that all have met (see `let_the_first_tell`)."""
    try:
        yield
    except (UserError, TrainingError):
        let_the_first_tell()
        raise


@contextmanager
def environment_with(variables: Mapping[str, str | None]) -> Iterator[None]:
    """Set variables of this process, or take away those that are None; at the end they are what they were."""
    before = {name: os.environ.get(name) for name in variables}
    _set(variables)
    try:
        yield
    finally:
        _set(before)


def _set(variables: Mapping[str, str | None]) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
