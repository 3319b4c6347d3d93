"""Keep the text of environment variables, which may be a secret, out of everything that a run stores.

An observer's stored argument has the reference `${oc.env:NAME}` in place of the text. Numbers and paths are not hidden.
"""

import os
import re
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from omegaconf.resolvers import oc

from llama_c4.config.errors import ConfigError, DivergedError, UserError

ENVIRONMENT_ERROR = (
    "this text comes from an environment variable, and the run would store and export it. If it is a secret, read "
    "os.environ in your class. If it changes the results, pass the text itself."
)
_REFERENCE = re.compile(r"\$\{oc\.env:(\w+)\}")
_NUMBERS = re.compile(r"[][\s,\d_.e+-]*|-?inf|nan|true|false|null|none", re.IGNORECASE)
_MIN_SECRET_LENGTH = 8
"""A shorter text, such as `mean`, also occurs by chance in what an observer remembers."""


def read_masked(name: str, *default: Any) -> str | None:
    """Act as the resolver `oc.env`, but return a reference instead of a variable's text."""
    value = oc.env(name, *default)
    if value is None or name not in os.environ or value in default or _NUMBERS.fullmatch(value) or _is_path(value):
        return value
    return _format_reference(name)


def _format_reference(name: str) -> str:
    return f"${{oc.env:{name}}}"


def _is_path(text: str) -> bool:
    """Check whether a text begins with an existing file or folder. A token may begin with a slash too."""
    path = Path(os.path.expanduser(text))  # noqa: PTH111 - Path raises for an unknown user
    if " " in text:  # it may be a command, such as `/usr/bin/curl -u TOKEN`
        return os.access(path, os.F_OK)
    num_names = 2 if path.is_absolute() else 1
    return os.access(Path(*path.parts[:num_names]), os.F_OK)


def list_variables(value: Any) -> list[str]:
    """List the variables that the strings of a nested value refer to."""
    return _REFERENCE.findall(repr(value))


def list_unset_variables(value: Any) -> list[str]:
    return [name for name in list_variables(value) if name not in os.environ]


def fill_references(text: str) -> str:
    """Replace each reference by its variable's text, if the variable is set."""
    return _REFERENCE.sub(lambda match: os.environ.get(match[1], match[0]), text)


def fill_path(text: str) -> str:
    """Fill in the references of a path, such as `/scratch/${oc.env:USER}/teacher.pt`. Keep any other text."""
    filled = fill_references(text)
    return filled if filled != text and _is_path(filled) else text


def hide_variables(names: list[str], text: str) -> str:
    """Undo `fill_references` for these variables, in a text that an observer has built from its arguments."""
    for name in names:
        value = os.environ.get(name, "")
        if len(value) >= _MIN_SECRET_LENGTH:
            text = text.replace(value, _format_reference(name))
    return text


def hide_words(names: list[str], message: str) -> str:
    """Hide the text of these variables in an error message, which may quote only a part, such as a URL's path."""
    for name in names:
        for word in re.findall(rf"[\w-]{{{_MIN_SECRET_LENGTH},}}", os.environ.get(name, "")):
            message = message.replace(word, f"<part of ${name}>")
    return message


@contextmanager
def hide_variables_in_errors(arguments: Any, error_type: type[Exception]) -> Iterator[None]:
    """Enclose the code of observers, whose errors may quote a variable that their arguments refer to."""
    try:
        yield
    except Exception as error:
        names = list_variables(arguments)
        messages = "".join(traceback.format_exception(error, limit=0))
        if isinstance(error, DivergedError) or hide_words(names, messages) == messages:
            raise
        if isinstance(error, UserError):  # it keeps its exit code
            raise ConfigError(hide_words(names, str(error))) from None
        message = "".join(traceback.format_exception(error))
        raise error_type(hide_words(names, message)) from None
