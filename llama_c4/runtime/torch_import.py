"""To import torch without looking for garbage, with threads that wait politely, and whole."""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from llama_c4.runtime.process_state import is_library_call

SPINS = 3000
"""How often a thread of OpenMP looks for work before it sleeps."""


@contextmanager
def importing_torch() -> Iterator[None]:
    """Import inside what imports torch: it takes a quarter less of the time, and so does the end of the process.

    The import makes a million objects that stay until the end. The interpreter looks for garbage among them again and
    again as they become more, and once more when it ends. Here it does not look, and afterwards they are set aside for
    good (`gc.freeze`). Nothing changes if torch is already imported, or in a call of the Python API.

    Between two operations the threads of GNU's OpenMP keep their cores busy for milliseconds. Where another program
    wants them, all wait for one another. They sleep sooner here, unless the environment says how they wait.
    """
    if "torch" in sys.modules or not gc.isenabled() or is_library_call():
        yield
        return
    if "OMP_WAIT_POLICY" not in os.environ:
        os.environ.setdefault("GOMP_SPINCOUNT", str(SPINS))
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Let Ctrl-C wait until the end, for imports in a process that lives on.

    A torch of which the import was interrupted can be imported no more, and a notebook would have to start anew.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    caught: list[int] = []
    former = signal.signal(signal.SIGINT, lambda number, frame: caught.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, former or signal.SIG_DFL)
    if caught:
        raise KeyboardInterrupt
