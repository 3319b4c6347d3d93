"""Contexts in which to import torch, which make the import faster and protect it from Ctrl-C."""

import atexit
import gc
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from llama_c4.runtime.process_state import is_library_call

OPENMP_SPIN_COUNT = 3000
"""Number of busy-wait iterations before an idle OpenMP thread sleeps."""


@contextmanager
def fast_torch_import() -> Iterator[None]:
    """Disable garbage collection while torch is imported, which makes the import and process exit about 25% faster.

    The import creates a million long-lived objects, which the collector would scan repeatedly and once more at exit.
    After the import, `gc.freeze` excludes these objects from all later collections.

    GNU OpenMP threads spin for milliseconds between operations, which causes stalls when another program competes for
    the cores. The spin count is therefore lowered, unless the environment sets a wait policy.

    This context does nothing if torch is already imported, or in a call of the Python API.
    """
    if "torch" in sys.modules or not gc.isenabled() or is_library_call():
        yield
        return
    if "OMP_WAIT_POLICY" not in os.environ:
        os.environ.setdefault("GOMP_SPINCOUNT", str(OPENMP_SPIN_COUNT))
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
        atexit.register(_unfreeze_for_triton)


def _unfreeze_for_triton() -> None:
    """Let the exit collect the frozen objects if Triton is loaded. From 3.9 on, it would print them as leaks."""
    if "triton" in sys.modules:
        gc.unfreeze()


def preload_dynamo() -> None:
    """Import torch with its compiler, which torch's optimizers would import later, outside `fast_torch_import`."""
    with suppress(ModuleNotFoundError):  # the module is private, and importing it early only saves time
        import torch._dynamo  # noqa: F401


@contextmanager
def defer_interrupts() -> Iterator[None]:
    """Defer Ctrl-C until the block exits, to protect imports in a long-lived process.

    After an interrupted import, torch cannot be imported again, and a notebook would have to restart its kernel.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    caught: list[int] = []
    previous = signal.signal(signal.SIGINT, lambda number, frame: caught.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous or signal.SIG_DFL)
    if caught:
        raise KeyboardInterrupt
