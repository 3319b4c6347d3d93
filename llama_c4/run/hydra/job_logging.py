"""Apply Hydra's logging settings for the duration of a job. Log files open only after the run folder is locked."""

import io
import logging
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple, cast

from hydra.core.utils import configure_log
from omegaconf import OmegaConf

from llama_c4.config.errors import ConfigError
from llama_c4.log import PACKAGE_LOGGER, PROGRESS_LOGGER, get_logger, is_console_handler
from llama_c4.run.hydra.output_dir import is_reserved

_MAX_HELD_RECORDS = 10_000
"""Bounds memory on ranks other than 0, which never open the log files."""


def _list_loggers() -> list[logging.Logger]:
    registered = list(logging.root.manager.loggerDict.values())
    return [logging.root, *(logger for logger in registered if isinstance(logger, logging.Logger))]


def _is_package_logger(name: str) -> bool:
    return name.partition(".")[0] == PACKAGE_LOGGER


def _belongs_on_hydra_console(record: logging.LogRecord) -> bool:
    """Exclude progress, which is already displayed, and our warnings and errors, which must stay on stderr.

    Hydra's console handlers write to stdout. The package's default handler prints the excluded warnings and errors.
    """
    is_problem = _is_package_logger(record.name) and record.levelno >= logging.WARNING
    return not is_problem and record.name != PROGRESS_LOGGER


def _list_handlers() -> set[logging.Handler]:
    return {handler for logger in _list_loggers() for handler in logger.handlers}


class _LoggerState(NamedTuple):
    level: int
    handlers: list[logging.Handler]
    filters: list[Any]
    propagate: bool
    disabled: bool


def _read_state(logger: logging.Logger) -> _LoggerState:
    return _LoggerState(logger.level, list(logger.handlers), list(logger.filters), logger.propagate, logger.disabled)


@contextmanager
def configure_logging(
    key: str, settings: dict[str, Any] | None, verbose: bool | str | list[str] = False
) -> Iterator[set[logging.Handler]]:
    """Apply a `dictConfig` and `hydra.verbose` with Hydra's `configure_log`, and undo exactly those changes on exit.

    Args:
        key: The config key of `settings`, for error messages.
    Yields:
        The new handlers.
    Raises:
        ConfigError: `logging` rejects the settings.
    """
    node = OmegaConf.create({"settings": settings or {"root": None}, "verbose": verbose})
    if verbose and settings is None and not logging.root.handlers:
        node.settings = None  # selects Hydra's console handler; without a handler, debug records would be dropped
    get_logger(PACKAGE_LOGGER)  # its default handler must be part of the state that is restored
    saved_states = {logger: _read_state(logger) for logger in _list_loggers()}
    old_handlers = _list_handlers()
    default_state = _read_state(logging.Logger(""))

    failure = None
    try:
        with _hide_existing_handlers():
            configure_log(node.settings, node.verbose)
    except Exception as error:  # handlers and formatters can be user code
        failure = error  # raised below, where the partial changes are undone

    package = get_logger(PACKAGE_LOGGER)  # restores the default handler, which a `loggers.llama_c4` section removes
    if verbose is True:  # Hydra lowers only the root logger's level
        package.setLevel(logging.DEBUG)
    for logger in _list_loggers():
        # `hydra/job_logging=disabled` is chosen to avoid log files, and must not hide our warnings and errors.
        if _is_package_logger(logger.name):
            logger.disabled = saved_states.get(logger, default_state).disabled
    changed_loggers = [
        logger for logger in _list_loggers() if _read_state(logger) != saved_states.get(logger, default_state)
    ]
    handlers = _list_handlers() - old_handlers
    for handler in filter(is_console_handler, handlers):
        handler.addFilter(_belongs_on_hydra_console)

    try:
        if failure is not None:
            reason = f"{failure}: {failure.__cause__}" if failure.__cause__ else str(failure)
            raise ConfigError(
                f"{key}: {' '.join(reason.split())}. Expected a complete logging.config dictionary; to change only "
                f"parts of Hydra's default, also select {key.replace('.', '/')}=default."
            ) from failure
        yield handlers
    finally:
        for logger in changed_loggers:
            state = saved_states.get(logger, default_state)
            logger.handlers = list(state.handlers)
            logger.filters = list(state.filters)
            logger.propagate = state.propagate
            logger.disabled = state.disabled
            logger.setLevel(state.level)
        for handler in handlers:
            handler.close()


@contextmanager
def _hide_existing_handlers() -> Iterator[None]:
    """Keep `dictConfig` from closing every handler of the process; `logging` has no public way to do that."""
    module = cast("Any", logging)
    references = list(module._handlerList)
    names = dict(module._handlers)
    module._handlerList.clear()
    try:
        yield
    finally:
        module._handlerList[:0] = references
        module._handlers.update(names)


def place_log_files(settings: dict[str, Any], folder: Path, *, chdir: bool) -> dict[str, Any]:
    """Make log file names absolute, and delay opening the files.

    A file name without a directory (the colorlog plugin uses one) is placed in the run folder. Other relative paths are
    resolved against the job's working directory.

    Raises:
        ConfigError: A log file would overwrite one of the run's own files.
    """
    handlers = settings.get("handlers")
    if not isinstance(handlers, dict):
        return settings
    for name, handler in handlers.items():
        if not isinstance(handler, dict) or "filename" not in handler:
            continue
        path = Path(str(handler["filename"]))
        is_in_folder = path.absolute().is_relative_to(folder)
        belongs_in_folder = chdir or len(path.parts) <= 1
        path = folder / path if belongs_in_folder and not is_in_folder else path.absolute()

        appends_to_run_log = path == folder / "run.log" and handler.get("mode", "a") == "a"
        if path.is_relative_to(folder) and is_reserved(path.relative_to(folder)) and not appends_to_run_log:
            raise ConfigError(
                f"hydra.job_logging.handlers.{name}.filename={handler['filename']}: this name is reserved for "
                "the run's own files. Choose another, such as train.log."
            )
        handler.update(filename=str(path), delay=True)
    return settings


class JobLog:
    """The handlers of `hydra.job_logging`. File handlers buffer their records until `open_files` is called."""

    def __init__(self, handlers: set[logging.Handler], folder: Path) -> None:
        self._held: dict[logging.FileHandler, deque[logging.LogRecord]] = {}
        for handler in handlers:
            if isinstance(handler, logging.FileHandler):
                self._held[handler] = deque(maxlen=_MAX_HELD_RECORDS)
                handler.addFilter(cast("Any", self._held[handler].append))  # returns None, which drops the record
                if Path(handler.baseFilename) == folder / "run.log":  # the run already writes its progress there
                    handler.addFilter(lambda record: record.name != PROGRESS_LOGGER)

    def open_files(self) -> None:
        """Start writing the log files. Raises ConfigError if a file cannot be written."""
        while self._held:
            handler, records = self._held.popitem()
            path = Path(handler.baseFilename)
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.open("a").close()
            except OSError as error:
                raise ConfigError(
                    f"hydra.job_logging: cannot write {path} ({error.strerror}). Choose another filename."
                ) from error
            handler.removeFilter(cast("Any", records.append))
            for record in records:
                handler.handle(record)


class ProgressStream(io.StringIO):
    """A text stream that logs each line to `PROGRESS_LOGGER`."""

    def write(self, text: str) -> int:
        for line in text.splitlines():
            get_logger(PROGRESS_LOGGER).info(line)
        return len(text)
