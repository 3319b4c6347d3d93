"""Download single files of a model from the Hugging Face Hub, through the standard client and its cache."""

import contextlib
import importlib
import logging
import re
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any, final

lazy import huggingface_hub
lazy from huggingface_hub import errors

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import escape_control_characters

TOKEN_HINT = "Set HF_TOKEN: without a token, all users of a network address share one limit."
_HUB_NAME = re.compile(r"(\w[\w.-]*/\w[\w.-]*)(?:@(\S+))?", re.ASCII)


class HubError(Exception):
    """A download failed. The message gives the reason and the fix, without the repository's name."""


_outcomes: dict[tuple[str, str, str | None], Path | HubError | None] = {}  # the latest result of each download
_may_download = ContextVar("may_download", default=True)


@final
class _RetryLogFilter(logging.Filter):
    """Replaces the Hugging Face libraries' multi-line retry messages with one line for each cause."""

    _RETRY_MESSAGE = re.compile(r"thrown while requesting|retry", re.IGNORECASE)
    _RATE_LIMIT_MESSAGE = re.compile(r"HTTP Error 429|429 Too Many Requests")
    _has_logged = False
    _has_logged_rate_limit = False

    def filter(self, record: logging.LogRecord) -> bool:
        message = record.getMessage()
        if message.startswith("Rate limited. Waiting"):  # each of these waits can take minutes
            return True
        if self._RATE_LIMIT_MESSAGE.search(message):
            is_new = not self._has_logged_rate_limit
            self._has_logged_rate_limit = True
            record.msg = f"the Hugging Face Hub's rate limit is reached (HTTP 429); retrying. {TOKEN_HINT}"
        elif self._RETRY_MESSAGE.search(message):
            is_new = not self._has_logged
            record.msg = "the Hugging Face Hub is not responding; retrying"
        else:
            return True
        record.args = ()
        self._has_logged = True
        return is_new


@contextlib.contextmanager
def collapse_retry_messages() -> Iterator[None]:
    """Log one line instead of the retry messages of `huggingface_hub` and `datasets`, inside the context."""
    importlib.import_module("huggingface_hub.utils.logging")  # installs its log handler
    retry_filter = _RetryLogFilter()
    with contextlib.ExitStack() as restore:
        for handler in logging.getLogger("huggingface_hub").handlers + logging.getLogger("datasets").handlers:
            handler.addFilter(retry_filter)
            restore.callback(handler.removeFilter, retry_filter)
        yield


def parse_hub_name(name: str) -> tuple[str, str | None] | None:
    """Split `ORG/NAME` or `ORG/NAME@REVISION` into the repository and the revision. Return None for other text."""
    match = _HUB_NAME.fullmatch(name)
    return None if match is None else (match[1], match[2])


@contextlib.contextmanager
def forbid_downloads() -> Iterator[None]:
    """Make no request inside the context, for trying out configs that the user has not asked for.

    `download_file` repeats the outcomes of this process's earlier downloads, and raises ConfigError for other files.
    """
    with _may_download.set(False):
        yield


def download_file(repository: str, filename: str, revision: str | None) -> Path | None:
    """Download a file, or find it in the Hub cache. Its folder in the cache is named for the commit.

    Returns:
        The local path, or None if the Hub has no such file, revision or repository.
    Raises:
        HubError: The Hub denies access or cannot be reached, or the cache cannot be written.
    """
    key = (repository, filename, revision)
    if _may_download.get():
        try:
            _outcomes[key] = _request_file(*key)
        except HubError as error:
            _outcomes[key] = error
    elif key not in _outcomes:
        raise ConfigError(f"{repository}: {filename} has not been downloaded.")
    outcome = _outcomes[key]
    if isinstance(outcome, HubError):
        raise outcome
    return outcome


def _request_file(repository: str, filename: str, revision: str | None) -> Path | None:
    try:
        with collapse_retry_messages():
            return Path(huggingface_hub.hf_hub_download(repository, filename, revision=revision))
    except Exception as error:  # the errors of the client and of its HTTP library share no base class
        causes: list[BaseException] = [error]
        while (cause := causes[-1].__cause__) is not None:
            causes.append(cause)
        responses = [getattr(cause, "response", None) for cause in causes]
        statuses = {getattr(response, "status_code", None) for response in responses}

        # LocalEntryNotFoundError is an EntryNotFoundError too, but means that the request failed and nothing is cached.
        remote_causes = [cause for cause in causes if not isinstance(cause, errors.LocalEntryNotFoundError)]
        not_found = (errors.EntryNotFoundError, errors.RevisionNotFoundError, errors.HFValidationError)
        if 404 in statuses or any(isinstance(cause, not_found) for cause in remote_causes):
            return None
        if denials := [response for response in responses if getattr(response, "status_code", None) in (401, 403)]:
            raise HubError(describe_denial(denials[0])) from error
        if any(isinstance(cause, errors.OfflineModeIsEnabled) for cause in causes):
            raise HubError(
                f"{filename} is not in the Hugging Face cache, and HF_HUB_OFFLINE is set. Unset it to download."
            ) from error
        reason = " ".join(str(causes[-1]).split())[:200] or type(causes[-1]).__name__
        raise HubError(
            f"{filename} cannot be downloaded from the Hugging Face Hub ({reason}). Check the connection and the "
            "free space in HF_HOME, or pass a local folder."
        ) from error


def describe_denial(response: Any) -> str:
    """Explain HTTP 401 or 403. The Hub rejects an expired token even for a public repository."""
    status = f"HTTP {response.status_code}"
    if reason := response.headers.get("X-Error-Message"):
        status += f": {escape_control_characters(reason[:200])}"
    return (
        f"the Hugging Face Hub denied access ({status}). If your token is expired or lacks access, run `hf auth "
        "login`, and renew or unset HF_TOKEN, which overrides that login. Otherwise the repository does not exist or "
        "is private or gated: check the name, or request access."
    )
