"""The counters and failure switches of the emulated GPU. Use them inside a process that runs on it.

A switch applies to the calling process, from the call on.
"""

import ctypes
from functools import cache


@cache
def load_library() -> ctypes.CDLL:
    """Return the stub library, which importing torch has loaded."""
    return ctypes.CDLL("libcuda.so.1")


def get_variable(name: str) -> ctypes.c_long:
    """Return a variable of the stub library, whose `value` can be read and written.

    The counters are:
        launches: Kernels, copies and fills that the host launched individually.
        waits: Host synchronizations.
        replays: Graph replays.
        faults: Forbidden calls during graph capture.
        nccl_calls: NCCL collectives, sends and receives.
        contexts: A bit for each device that this process has used.
    """
    return ctypes.c_long.in_dll(load_library(), f"emulated_{name}")


def block_launches() -> None:
    """Make the next kernel launch block forever with the GIL held, as a compiled kernel does if the queue is full."""
    get_variable("blocks_launches").value = 1


def block_aborts() -> None:
    """Make `ncclCommAbort` block forever, without releasing anything that waits for the communicator."""
    get_variable("blocks_aborts").value = 1


def stall_nccl() -> None:
    """Make all further NCCL operations hang until an abort, as on a broken network.

    As on a GPU, the calls and the stream's waits for them return at once, and the host blocks at its next
    synchronization. Kernels launched meanwhile see the undelivered outputs, as they would after the abort.
    """
    get_variable("stalls_nccl").value = 1
