"""Run a function on several local ranks, in fresh processes, and time it."""

import os
import socket
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import partial
from multiprocessing.connection import Connection

from llama_c4.config.errors import TrainingError, UserError
from llama_c4.runtime.child_process import ChildProcess
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.runtime.distributed.torchrun_env import build_rank_environments


def run_on_ranks[T](function: Callable[[], T], size: int, *, forks: bool = True) -> T:
    """Call a module-level function in `size` processes that have torchrun's variables, and return rank 0's result.

    Args:
        forks: Fork the ranks from a process that has already imported torch. CUDA does not survive a fork.

    Raises:
        UserError: A rank raised this error. The other ranks are killed.
        TrainingError: A rank raised this error or exited.
    """
    with socket.socket() as reservation, ThreadPoolExecutor(size) as pool:
        # Starting the ranks takes seconds. A bound socket keeps their port free, and still lets rank 0 listen on it.
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        port = {"MASTER_PORT": str(reservation.getsockname()[1])}
        processes = [
            ChildProcess(partial(_run_rank, function, variables | port), use_forkserver=forks)
            for variables in build_rank_environments(size)
        ]
        try:
            results = [pool.submit(process.receive) for process in processes]
            for finished in as_completed(results):
                result = finished.result()
                if isinstance(result, Exception):
                    raise result
            return results[0].result()
        except EOFError as error:
            raise TrainingError(f"a rank failed: {error}") from None
        finally:
            for process in processes:
                process.kill()


def time_slowest_rank(ranks: Ranks, function: Callable[[], object]) -> float:
    """Call a function on every rank, and return the seconds that the slowest rank took."""
    ranks.any(False)  # start together
    start = time.perf_counter()
    function()
    return max(ranks.gather(time.perf_counter() - start))


def _run_rank(function: Callable[[], object], variables: Mapping[str, str], pipe: Connection) -> None:
    os.environ.update(variables)
    try:
        pipe.send(function())
    except (UserError, TrainingError) as error:
        pipe.send(error)
