"""Change process-wide state, such as the environment, signal handlers and garbage collection, and restore it.

Commands and jobs own their process, so they leave process-wide settings in place. A Python API call runs inside
`restore_process_state`, which restores reversible settings on exit. In such a call, a `runtime.*` setting with the
value `auto` never makes an irreversible change, such as reconfiguring the C heap.
"""

from __future__ import annotations

import gc
import os
import random
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from llama_c4.runtime.stop_signals import STOP_SIGNALS

RESTORED_ENV_VARS = ("CUBLAS_WORKSPACE_CONFIG", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR")
"""Environment variables that a run sets, directly or through torch."""
OPENMP_SPIN_COUNT = 3000
"""Number of busy-wait iterations before an idle OpenMP thread sleeps."""

_cleanup: ContextVar[ExitStack | None] = ContextVar("cleanup", default=None)


@contextmanager
def restore_process_state() -> Iterator[None]:
    """On exit, restore `random`, signal handlers, `RESTORED_ENV_VARS` and `sys.path`; see also `undo_after_call`."""
    with ExitStack() as stack:
        stack.callback(_cleanup.reset, _cleanup.set(stack))
        stack.callback(random.setstate, random.getstate())  # importing rich consumes random numbers
        stack.enter_context(override_environment({name: os.environ.get(name) for name in RESTORED_ENV_VARS}))
        if "" not in sys.path:
            stack.callback(remove_if_present, sys.path, "")  # added to import a user's custom class
        if threading.current_thread() is threading.main_thread():
            for signal_number in STOP_SIGNALS:
                if (handler := signal.getsignal(signal_number)) is not None:  # None: installed by C code
                    stack.callback(signal.signal, signal_number, handler)
        yield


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


def is_library_call() -> bool:
    """Check whether this code runs inside a Python API call, as opposed to a command or job."""
    return _cleanup.get() is not None


def undo_after_call(undo: Callable[..., object], *args: Any, **kwargs: Any) -> None:
    """Call `undo` when the enclosing `restore_process_state` ends; do nothing in a command or job."""
    if (stack := _cleanup.get()) is not None:
        stack.callback(undo, *args, **kwargs)


def remove_if_present(items: Any, item: object) -> None:
    """Remove an item from a list if present. Unlike restoring a saved copy, this keeps what other code has added."""
    if item in items:
        items.remove(item)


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
