"""Run a function on two ranks in the fork server."""

from collections.abc import Callable
from typing import Any

from tests.command_line import quiet_environment
from tests.warm_start import Started, WarmStart


def start_on_two_ranks(warm: WarmStart, function: Callable[..., int], *args: Any) -> list[Started]:
    environments = (quiet_environment() | variables for variables in warm.build_rank_variables(2))
    return [warm.start_function(function, *args, environment=environment) for environment in environments]


def assert_success(processes: list[Started]) -> None:
    assert [process.wait() for process in processes] == [0, 0], [process.output() for process in processes]
