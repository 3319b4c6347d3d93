"""Loggers for status messages, warnings and errors.

All loggers descend from `logging.getLogger("llama_c4")`, so one `setLevel` call silences the package. Records propagate
to the application's handlers. If none of those writes to the console, the package prints the record itself: INFO to
stdout, and warnings and errors to stderr. The results of a command, such as tables and JSON, are printed, not logged.
"""

import logging
import os
import sys
import traceback
from collections.abc import Callable
from functools import cache
from pathlib import Path

PACKAGE_LOGGER = "llama_c4"
PROGRESS_LOGGER = "llama_c4.progress"
"""Receives a copy of the training progress for log files. The console displays progress separately."""


def get_logger(name: str) -> logging.Logger:
    """Return the logger of a module, after giving the package logger its default level and console handler."""
    package = logging.getLogger(PACKAGE_LOGGER)
    if not any(isinstance(handler, _FallbackHandler) for handler in package.handlers):
        package.addHandler(_FallbackHandler())
        if package.level == logging.NOTSET:
            package.setLevel(logging.INFO)
    # A module that runs with `python -m` is named __main__.
    return logging.getLogger(name) if name.startswith(f"{PACKAGE_LOGGER}.") else package


@cache
def log_once(log: Callable[[str], None], message: str) -> None:
    """Log a message once per process, instead of once per job of a sweep or per checkpoint."""
    log(message)


def log_full_error(error: BaseException) -> None:
    """With HYDRA_FULL_ERROR=1, log the tracebacks of an error and of its causes, unless they have been logged."""
    if os.environ.get("HYDRA_FULL_ERROR") != "1":
        return
    chain = [error]
    while True:
        cause = chain[-1].__cause__ or chain[-1].__context__
        if cause is None or cause in chain:
            break
        chain.append(cause)
    for link in reversed(chain):
        lines = traceback.format_exception(link, chain=False)
        log_once(get_logger(__name__).error, "".join(lines))


def is_standard_library(filename: str) -> bool:
    """Check whether a traceback's file is part of Python. Installed packages may be below the same folder."""
    is_below = Path(filename).is_relative_to(Path(os.__file__).parent)
    return filename.startswith("<frozen") or (is_below and "-packages/" not in filename)


def is_console_handler(handler: logging.Handler) -> bool:
    """Check whether a handler writes to stdout or stderr. rich's handler has a console instead of a stream."""
    stream = getattr(handler, "stream", None)
    is_standard = stream is not None and stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    return is_standard or hasattr(handler, "console")


class _FallbackHandler(logging.Handler):
    """Print the records that no console handler of the application receives."""

    def emit(self, record: logging.LogRecord) -> None:
        package = logging.getLogger(PACKAGE_LOGGER)
        handlers = list(package.handlers)
        if package.propagate:
            handlers += logging.root.handlers
        is_shown = any(is_console_handler(handler) and handler.filter(record) for handler in handlers)
        if is_shown or record.name == PROGRESS_LOGGER:
            return
        prefix = "warning: " if record.levelno == logging.WARNING else ""
        stream = sys.stderr if record.levelno > logging.INFO else sys.stdout
        # Write errors propagate, so that a closed pipe or a full disk ends a command with the right exit code.
        print(prefix + self.format(record), file=stream, flush=True)
