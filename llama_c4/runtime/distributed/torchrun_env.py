"""Set torchrun's environment variables, and report the errors of several ranks once. Does not import torch."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from llama_c4.config.errors import TrainingError, UserError
from llama_c4.config.world import read_rank_info
from llama_c4.log import get_logger, log_once
from llama_c4.runtime.atomic_io import explain_disk_errors
from llama_c4.runtime.distributed.watchdog import ERROR_DELAY_SECONDS, last_failure

TORCHRUN_ENV_VARS = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
"""The variables that torchrun sets for each process."""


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
        with explain_disk_errors():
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
