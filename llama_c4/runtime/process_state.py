"""Change process-wide state, such as the environment and signal handlers, and restore it.

Commands and jobs own their process, so they leave process-wide settings in place. A Python API call runs inside
`restore_process_state`, which restores reversible settings on exit. In such a call, a `runtime.*` setting with the
value `auto` never makes an irreversible change, such as reconfiguring the C heap.
"""

import os
import random
import signal
import sys
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any

from llama_c4.runtime.stop_signals import STOP_SIGNALS

RESTORED_ENV_VARS = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR")
"""Environment variables that a run sets, directly or through torch."""

_cleanup: ContextVar[ExitStack | None] = ContextVar("cleanup", default=None)


@contextmanager
def restore_process_state() -> Iterator[None]:
    """On exit, restore `random`, signal handlers, `RESTORED_ENV_VARS` and `sys.path`; see also `undo_after_call`."""
    with ExitStack() as stack:
        stack.enter_context(_cleanup.set(stack))
        stack.callback(random.setstate, random.getstate())  # importing rich consumes random numbers
        current_variables = {name: os.environ.get(name) for name in RESTORED_ENV_VARS}
        stack.enter_context(override_environment(current_variables))  # changes nothing, but restores them on exit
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


def ignore_warning(message: str) -> None:
    """Ignore the warnings that start with this regular expression, until the enclosing `restore_process_state` ends."""
    previous = list(warnings.filters)
    warnings.filterwarnings("ignore", message=message)
    if warnings.filters[0] not in previous:
        undo_after_call(remove_if_present, warnings.filters, warnings.filters[0])


def remove_if_present(items: Any, item: object) -> None:
    """Remove an item from a list if present. Unlike restoring a saved copy, this keeps what other code has added."""
    if item in items:
        items.remove(item)
