"""The Hugging Face hub: the adapter of `datasets` (streaming) and of the download of a tokenizer.

Both libraries are imported where they are used: a run on local files must not wait seconds for them.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import logging
import re
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, final

from llama_c4.config.errors import DataError
from llama_c4.data.sources.documents import Document, Reading, SourceFile, documents_of_rows
from llama_c4.runtime.atomic_io import UNWRITABLE, disk_fault

OPEN_DELAYS_SECONDS = (1.0,)
"""Waits before opening a stream again that has not given a row yet; the hub's own client has retried by then."""
READ_DELAYS_SECONDS = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 60.0, 60.0)
"""Waits after a break in the middle; a new row starts the count anew."""
BOOKMARK_ROWS = 1000
"""Rows between two places from which a broken stream can be opened again."""

_WITHOUT_THE_HUB = (
    "without the network use local files (data=c4_files data.files=/path/to/en data.tokenizer=/path/to/tokenizer.json) "
    "or the embedded corpus (data=sample)"
)


@final
class _Retries(logging.Filter):
    """The clients log every retry in several lines; one of ours stands for them all."""

    _LOGGED = re.compile(r"thrown while requesting|retry", re.IGNORECASE)
    _is_told = False

    def filter(self, record: logging.LogRecord) -> bool:
        if not self._LOGGED.search(record.getMessage()):
            return True
        if self._is_told:
            return False
        record.msg, record.args, self._is_told = "the Hugging Face hub does not answer; trying again", (), True
        return True


@contextlib.contextmanager
def _client(name: str) -> Iterator[Any]:
    """Import `datasets` or `huggingface_hub`, and limit its retries and retry messages inside the context."""
    library = importlib.import_module(name)
    importlib.import_module("huggingface_hub.utils.logging")  # makes its handler
    with contextlib.ExitStack() as restore:
        if name == "datasets":  # otherwise it multiplies each of our attempts by twenty
            for key in ("STREAMING_OPEN_MAX_RETRIES", "STREAMING_READ_MAX_RETRIES"):
                restore.callback(setattr, library.config, key, getattr(library.config, key))
                setattr(library.config, key, 1)
        retries = _Retries()
        for handler in logging.getLogger("huggingface_hub").handlers + logging.getLogger("datasets").handlers:
            handler.addFilter(retries)
            restore.callback(handler.removeFilter, retries)
        yield library


class HubDataset:
    """The document source over a streamed data set of the hub.

    Args:
        dataset, config: Name and configuration, such as `allenai/c4` and `en`.
        revision: Commit, 40 hexadecimal digits: a branch would change under our feet.
        sleep: Waits so many seconds between two tries.
    """

    def __init__(
        self, dataset: str, config: str, *, revision: str, sleep: Callable[[float], None] = time.sleep
    ) -> None:
        self._dataset = dataset
        self._config = config
        self._revision = revision
        self._sleep = sleep

    def settings(self) -> dict[str, object]:
        return {
            "kind": "c4",
            "dataset": self._dataset,
            "dataset_config": self._config,
            "revision": self._revision,
        }

    def files(self, split: str) -> list[SourceFile] | None:
        return None

    def documents(self, split: str, reading: Reading) -> Generator[Document, None, None]:
        """Documents of a split in the order of the hub's files, each once, over any number of breaks.

        Raises:
            DataError: The hub cannot be reached, or breaks off and stays away for minutes.
        """
        with contextlib.closing(stream_rows(lambda: self._open(split), self._name(split), self._sleep)) as rows:
            yield from documents_of_rows(rows, split, reading)

    def _name(self, split: str) -> str:
        return f"{self._dataset} ({self._config}, {split}, revision {self._revision})"

    def _open(self, split: str) -> Any:
        import datasets

        return datasets.load_dataset(self._dataset, self._config, split=split, streaming=True, revision=self._revision)


DatasetRow = Mapping[str, Any]


def stream_rows(
    open_stream: Callable[[], Any], name: str, sleep: Callable[[float], None]
) -> Generator[DatasetRow, None, None]:
    """Every row of a stream once: after a break it is opened again and continued.

    Raises:
        DataError: It cannot be opened, or breaks off and stays away for minutes.
    """
    place = _Place()
    failures = 0
    with _client("datasets"):
        while True:
            given = place.given
            try:
                yield from place.rows(open_stream())
                return
            except _Misplaced:
                continue
            except DataError:
                raise
            except Exception as error:  # HTTP, fsspec and Arrow errors share no base class; retried or re-raised
                failures = 1 if place.given > given else failures + 1
                delays = READ_DELAYS_SECONDS if place.given else OPEN_DELAYS_SECONDS
                if not _is_transient(error) or failures > len(delays):
                    raise DataError(_fault(name, place.given, error)) from error
                sleep(delays[failures - 1])


class _Misplaced(Exception):
    """A stream that was told where to resume began somewhere else."""


@dataclass(frozen=True)
class _Bookmark:
    """A place in a stream: its row number, what `datasets` must hear to get there, and the row that stands there."""

    row: int
    state: dict[str, Any]
    digest: str


class _Place:
    """How far a stream was read, and how to get there again without reading all that lies before.

    Attributes:
        given: Rows handed out.
    """

    def __init__(self) -> None:
        self.given = 0
        self._bookmark: _Bookmark | None = None

    def rows(self, stream: Any) -> Iterator[DatasetRow]:
        """The rows that were not handed out yet.

        `datasets` has releases whose second resume starts from the top without a word, so the first row after a resume
        is compared with the one that stood there; where it is another, the stream is read from the top.
        """
        bookmark, resumable, state = self._bookmark, hasattr(stream, "load_state_dict"), None
        if bookmark is not None:
            stream.load_state_dict(bookmark.state)
        first = bookmark.row if bookmark is not None else 0
        for number, row in enumerate(stream, start=first):
            if bookmark is not None and number == first and _digest(row) != bookmark.digest:
                self._bookmark = None
                raise _Misplaced
            if state is not None:
                self._bookmark, state = _Bookmark(number, state, _digest(row)), None
            if number >= self.given:
                self.given = number + 1
                yield row
            if resumable and (number + 1) % BOOKMARK_ROWS == 0:
                state = stream.state_dict()


def _digest(row: DatasetRow) -> str:
    return hashlib.sha256(repr(row).encode("utf-8", "surrogatepass")).hexdigest()


_PERMANENT = {"DatasetNotFoundError", "RepositoryNotFoundError", "RevisionNotFoundError", "GatedRepoError"}
_UNREACHED = {"ConnectionError", "ConnectError", "LocalEntryNotFoundError", "TimeoutError", "TimeoutException"}


def _is_transient(error: Exception) -> bool:
    """Whether a later try may succeed: a refused or broken connection, a time-out, what a server in trouble answers.

    A busy server's 403 arrives as a missing file, so that one is transient too. Clients of the network, whatever their
    names, have errors that are an OSError or a plain exception; those of data and programs are ValueError and the like.
    """
    kinds = type(error).__mro__
    if any(kind.__name__ in _PERMANENT for kind in kinds) or "OfflineModeIsEnabled" in f"{error!r} {error.__cause__!r}":
        return False
    if isinstance(error, OSError):
        return error.errno not in UNWRITABLE
    return next(kind for kind in kinds if kind.__module__ == "builtins") in (Exception, EOFError)


def _fault(name: str, given: int, error: Exception) -> str:
    cause = f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"
    if isinstance(error, OSError) and error.errno in UNWRITABLE:
        return f"{name}: {disk_fault(error)}; HF_HOME says where the hub's files go"
    if "zstd not supported" in cause:
        return f"{name}: its files are packed with zstd, which needs the package zstandard; pip install zstandard"
    kinds = {kind.__name__ for kind in type(error).__mro__}
    if not given and kinds & _UNREACHED:
        return f"the Hugging Face hub cannot be reached ({_reason(error)}); {_WITHOUT_THE_HUB}; it was asked for {name}"
    if not given:
        return f"{name}: cannot be read from the hub ({cause}); {_WITHOUT_THE_HUB}"
    return (
        f"{name}: broke off after row {given} ({cause}); run the same command again, it continues after the last "
        f"complete shard; {_WITHOUT_THE_HUB}"
    )


def _reason(error: BaseException | None) -> str:
    """Why there is no connection, such as `[Errno 111] Connection refused`, from the errors behind an error."""
    told = ""
    while error is not None:
        told, error = f"{told}{type(error).__name__}: {error}\n", error.__cause__ or error.__context__
    if "OfflineMode" in told:
        return "HF_HUB_OFFLINE is set"
    found = re.search(r"\[(Errno|SSL).{,80}|(Client|Server) [Ee]rror.{,60}", told)
    return found[0] if found else told.partition(":")[0]


def newest_commit(dataset: str) -> str:
    """The newest commit of a data set; DataError where the hub cannot be reached or has none of that name."""
    if dataset.startswith(("/", ".", "~")):  # no name of the hub
        raise DataError(f"data.dataset={dataset}: no such folder")
    try:
        with _client("huggingface_hub") as huggingface_hub:
            return str(huggingface_hub.HfApi().dataset_info(dataset).sha)
    except Exception as error:  # whatever the client of the day raises
        raise DataError(_fault(f"data.dataset={dataset}", 0, error)) from error


def download_tokenizer(repository: str, revision: str | None) -> tuple[bytes, str]:
    """Fetch a repository's tokenizer.json (from the local hub cache where it is there).

    Returns:
        Its bytes, and the commit that they are of.
    Raises:
        DataError: The hub cannot be reached, or has no such file.
    """
    try:
        with _client("huggingface_hub") as huggingface_hub:
            path = Path(huggingface_hub.hf_hub_download(repository, "tokenizer.json", revision=revision))
        return path.read_bytes(), path.parent.name
    except Exception as error:  # whatever the client of the day raises
        name = f"data.tokenizer={repository} (revision {revision})"
        if type(error).__name__ == "RevisionNotFoundError":
            raise DataError(f"{name}: set data.tokenizer_revision to a commit of its own") from error
        raise DataError(_fault(name, 0, error)) from error
