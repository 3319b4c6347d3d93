"""Hub streaming: the calls to `datasets`, and that failures neither lose nor duplicate rows."""

import errno
import io
import itertools
import json
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from functools import cache
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import datasets
import huggingface_hub
import pytest
from huggingface_hub.errors import RevisionNotFoundError

from llama_c4.config.errors import DataError
from llama_c4.config.pretrained.hub import collapse_retry_messages
from llama_c4.data.sources import c4, hub_streaming
from llama_c4.data.sources.documents import ReadProgress
from llama_c4.data.sources.hub_streaming import OPEN_DELAYS_SECONDS, READ_DELAYS_SECONDS, download_tokenizer
from llama_c4.run.compose import compose_config
from tests.checkout import ROOT

REVISION = "1588ec454efa1a09f29cd18ddd04fe05fc8653a2"
ROWS = 1000
EXPECTED = [f"document {number}" for number in range(ROWS)]


def rows_that_break(breaks: dict[int, list[Exception]]) -> Callable[[], Iterator[dict[str, Any]]]:
    """Build a row stream that raises the exceptions in `breaks[n]` before row n, one per attempt."""

    def rows() -> Iterator[dict[str, Any]]:
        for number in range(ROWS):
            if breaks.get(number):
                raise breaks[number].pop(0)
            yield {"text": f"document {number}", "url": "u", "timestamp": "t"}

    return rows


class FakeHub:
    """Replaces `load_dataset` and records its calls."""

    def __init__(self, rows: Callable[[], Iterator[dict[str, Any]]], *, plain: bool = False) -> None:
        self.rows = rows
        self.plain = plain
        self.calls: list[tuple[Any, ...]] = []

    def __call__(self, *args: Any, **options: Any) -> Any:
        self.calls.append((*args, options))
        return self.rows() if self.plain else datasets.IterableDataset.from_generator(self.rows)


@cache
def build_c4() -> c4.C4Source:
    return c4.C4Source(compose_config(["data=c4", f"data.revision={REVISION}"]).data)


def read(fake: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, waits: list[float] | None = None) -> list[str]:
    monkeypatch.setattr(datasets, "load_dataset", fake)
    monkeypatch.setattr(hub_streaming, "BOOKMARK_ROWS", 100)
    monkeypatch.setattr(c4, "time", SimpleNamespace(sleep=(waits if waits is not None else []).append))
    return [document.text.decode() for document in build_c4().documents("train", ReadProgress())]


@pytest.mark.slow
def test_the_pinned_revision_is_streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeHub(rows_that_break({}))
    assert read(fake, monkeypatch) == EXPECTED
    assert fake.calls == [("allenai/c4", "en", {"split": "train", "streaming": True, "revision": REVISION})]


@pytest.mark.parametrize("plain", [False, True])
def test_repeated_failures_yield_every_row_once(monkeypatch: pytest.MonkeyPatch, plain: bool) -> None:
    breaks: dict[int, list[Exception]] = {
        150: [FileNotFoundError("403"), TimeoutError()],
        333: [ConnectionError("reset")],
        620: [OSError("stale")],
        621: [EOFError()],
        999: [ConnectionResetError()],
    }
    waits: list[float] = []
    assert read(FakeHub(rows_that_break(breaks), plain=plain), monkeypatch, waits) == EXPECTED
    assert waits == [1.0, 2.0, 1.0, 1.0, 1.0, 1.0]


def test_resumed_stream_starts_at_its_bookmark(monkeypatch: pytest.MonkeyPatch) -> None:
    read_rows: list[int] = []
    breaks = [ConnectionError("reset")]
    files = [list(range(start, start + 50)) for start in range(0, ROWS, 50)]

    def rows(numbers: list[list[int]]) -> Iterator[dict[str, Any]]:
        for number in itertools.chain.from_iterable(numbers):
            read_rows.append(number)
            if number == 750 and breaks:
                raise breaks.pop()
            yield {"text": f"document {number}"}

    def in_files(*_: Any, **__: Any) -> datasets.IterableDataset:
        return datasets.IterableDataset.from_generator(rows, gen_kwargs={"numbers": files})

    assert read(in_files, monkeypatch) == EXPECTED
    assert len(read_rows) <= ROWS + 100 + 50  # a bookmark's distance and a file


def test_resume_at_the_wrong_row_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeHub(rows_that_break({555: [ConnectionError("reset")]}))
    monkeypatch.setattr(datasets.IterableDataset, "load_state_dict", lambda self, state: None)  # as if from the top
    assert read(fake, monkeypatch) == EXPECTED


def test_persistent_outage_raises_after_exponential_backoff(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    waits: list[float] = []
    with pytest.raises(DataError, match=r"row 400 \(ConnectionError: gone\).*same command"):
        read(FakeHub(rows_that_break({400: [ConnectionError("gone")] * 50})), monkeypatch, waits)
    assert waits == list(READ_DELAYS_SECONDS)


def test_refused_connection_is_retried_for_any_client(monkeypatch: pytest.MonkeyPatch) -> None:
    refused = type("ConnectError", (Exception,), {"__module__": "a_client_to_come"})("[Errno 111] Connection refused")
    waits: list[float] = []
    assert read(FakeHub(rows_that_break({0: [refused]})), monkeypatch, waits) == EXPECTED
    assert waits == list(OPEN_DELAYS_SECONDS)
    with pytest.raises(DataError, match=r"reached.*\[Errno 111\] Connection refused"):
        read(FakeHub(rows_that_break({0: [refused] * 2})), monkeypatch)


def test_library_retries_are_limited_to_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """The library's default retries would stretch each of our delays to half an hour."""
    read(FakeHub(rows_that_break({})), monkeypatch)
    monkeypatch.setattr(datasets.config, "STREAMING_READ_RETRY_INTERVAL", 0)
    tries: list[int] = []

    def gone(*_: object) -> bytes:
        tries.append(1)
        raise ConnectionError("gone")

    file = datasets.utils.file_utils._add_retries_to_file_obj_read_method(SimpleNamespace(read=gone))
    with pytest.raises(ConnectionError):
        file.read()
    assert tries == [1]


def test_exceeded_disk_quota_is_not_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    full = OSError(errno.EDQUOT, os.strerror(errno.EDQUOT), "/home/me/.cache/huggingface/a")
    with pytest.raises(DataError, match=r"huggingface/a .*Disk quota exceeded.*HF_HOME"):
        read(FakeHub(rows_that_break({0: [full]})), monkeypatch)


def test_permanent_error_is_not_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    for error in (ValueError("no such config"), datasets.exceptions.DatasetNotFoundError("no such data set")):
        waits: list[float] = []
        with pytest.raises(DataError, match="no such"):
            read(FakeHub(rows_that_break({0: [error]}), plain=True), monkeypatch, waits)
        assert waits == []


def test_rows_without_a_text_are_skipped_and_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [{"text": "a"}, {"text": None}, {"url": "u"}, {"text": ""}, {"text": "b"}]
    monkeypatch.setattr(datasets, "load_dataset", FakeHub(lambda: iter(rows), plain=True))
    reading = ReadProgress()
    documents = build_c4().documents("validation", reading)
    assert [document.text for document in documents] == [b"a", b"", b"b"]
    assert reading.snapshot.skipped == {"validation": {"null_text": 1, "missing_text": 1}}


def test_stopping_early_closes_the_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    closed: list[bool] = []

    def rows() -> Iterator[dict[str, Any]]:
        try:
            yield from ({"text": str(number)} for number in range(ROWS))
        finally:
            closed.append(True)

    monkeypatch.setattr(datasets, "load_dataset", FakeHub(rows, plain=True))
    documents = build_c4().documents("train", ReadProgress())
    next(documents)
    documents.close()
    assert closed == [True]


@pytest.mark.slow
def test_offline_mode_fails_immediately_with_a_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(c4, "time", SimpleNamespace(sleep=pytest.fail))
    with pytest.raises(DataError, match=r"allenai/c4.*\(HF_HUB_OFFLINE is set\).*data=c4_files"):
        list(build_c4().documents("train", ReadProgress()))
    with pytest.raises(DataError, match=r"data.tokenizer=owner/none.*data=sample"):
        download_tokenizer("owner/none", REVISION)


def test_tokenizer_download_returns_the_resolved_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "snapshots" / REVISION / "tokenizer.json"
    file.parent.mkdir(parents=True)
    file.write_bytes(b"{}")
    calls: list[Any] = []

    def fake(*args: Any, **options: Any) -> str:
        calls.append((args, options))
        return str(file)

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", fake)
    assert download_tokenizer("owner/name", "main") == (b"{}", REVISION)
    assert calls == [(("owner/name", "tokenizer.json"), {"revision": "main"})]


def test_client_retry_messages_collapse_to_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replays the messages that the client logs without a network."""
    logger, shown = logging.getLogger("huggingface_hub"), io.StringIO()
    monkeypatch.setattr(logger.handlers[0], "stream", shown)

    def fake(*_: Any, **__: Any) -> str:
        for number in range(1, 6):
            logger.warning("'[Errno 111] Connection refused' thrown while requesting HEAD https://hub/tokenizer.json")
            logger.warning(f"Retrying in {number}s [Retry {number}/5].")
        logger.warning("something else")
        raise ConnectionError("refused")

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", fake)
    with pytest.raises(DataError, match=r"cannot be downloaded .*\(refused\).*data=c4_files"):
        download_tokenizer("owner/name", "main")
    summary, other = shown.getvalue().splitlines()
    assert "Hugging Face" in summary and other == "something else"


@pytest.mark.parametrize("headers", [{"RateLimit": '"resolvers";r=0;t=24'}, {}])
def test_rate_limit_that_the_client_waits_out_is_named(
    monkeypatch: pytest.MonkeyPatch, headers: dict[str, str]
) -> None:
    if headers and not hasattr(huggingface_hub.utils, "parse_ratelimit_headers"):
        pytest.skip("this release of huggingface_hub does not read the RateLimit header")
    statuses = [200, 429, 429]
    shown = io.StringIO()
    monkeypatch.setattr(logging.getLogger("huggingface_hub").handlers[0], "stream", shown)
    monkeypatch.setattr("huggingface_hub.utils._http.time", SimpleNamespace(sleep=lambda seconds: None))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setenv("no_proxy", "127.0.0.1")

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(statuses.pop())
            for header in headers.items():
                self.send_header(*header)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server, collapse_retry_messages():
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        response = huggingface_hub.utils.http_backoff("GET", url, retry_on_status_codes=429)  # as a download does
        server.shutdown()
    assert response.status_code == 200
    advice, *waits = shown.getvalue().splitlines()
    assert "HTTP 429" in advice and "HF_TOKEN" in advice
    assert len(waits) == (2 if headers else 0) and all("Waiting 25" in line for line in waits)


def test_unknown_tokenizer_revision_names_the_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    def fake(*_: Any, **__: Any) -> str:
        raise RevisionNotFoundError("no such revision", response=SimpleNamespace(headers={}, request=None))

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", fake)
    with pytest.raises(DataError, match=r"owner/name: .* data\.tokenizer_revision"):
        download_tokenizer("owner/name", REVISION)


def test_retry_settings_and_log_filters_are_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    def state() -> tuple[int, int, int]:
        filters = logging.getLogger("huggingface_hub").handlers[0].filters
        return datasets.config.STREAMING_OPEN_MAX_RETRIES, datasets.config.STREAMING_READ_MAX_RETRIES, len(filters)

    monkeypatch.setattr(datasets.config, "STREAMING_OPEN_MAX_RETRIES", 7, raising=False)
    monkeypatch.setattr(datasets.config, "STREAMING_READ_MAX_RETRIES", 8)
    rows = hub_streaming.stream_rows(rows_that_break({}), "name", pytest.fail)
    next(rows)
    assert state() == (1, 1, 1)
    rows.close()
    assert state() == (7, 8, 0)
    with pytest.raises(DataError):
        list(hub_streaming.stream_rows(rows_that_break({1: [ValueError()]}), "name", pytest.fail))
    assert state() == (7, 8, 0)


@pytest.mark.parametrize(
    ("headers", "seconds"),
    [({"RateLimit": '"api";r=0;t=24'}, 25), ({"Retry-After": "7"}, 8), ({"Retry-After": "86400"}, 300), ({}, 75)],
)
def test_rate_limit_is_waited_out_a_bounded_number_of_times(
    monkeypatch: pytest.MonkeyPatch, headers: dict[str, str], seconds: int
) -> None:
    statuses, waits = [200, 429, 429], list[float]()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(statuses.pop() if statuses else 429)
            for header in headers.items():
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(json.dumps({"id": "org/corpus", "sha": REVISION}).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        endpoint = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(huggingface_hub.constants, "ENDPOINT", endpoint)
        monkeypatch.setattr(hub_streaming, "time", SimpleNamespace(sleep=waits.append))
        assert hub_streaming.fetch_latest_commit("org/corpus") == REVISION and waits == [seconds] * 2
        with pytest.raises(DataError, match="HF_TOKEN"):
            hub_streaming.fetch_latest_commit("org/corpus")
        server.shutdown()
    assert waits == [seconds] * (2 + hub_streaming.MAX_RATE_LIMIT_WAITS)


def test_streaming_does_not_change_how_the_hub_client_lists_folders() -> None:
    def open_stream() -> list[dict[str, Any]]:
        return [{"walk": huggingface_hub.HfFileSystem.walk}]

    (row,) = hub_streaming.stream_rows(open_stream, "corpus", lambda seconds: None)
    assert row["walk"] is huggingface_hub.HfFileSystem.walk


@pytest.mark.slow
def test_retry_messages_are_filtered_from_the_first_use_of_datasets() -> None:
    code = """
import logging
from llama_c4.data.sources.hub_streaming import limit_retries
with limit_retries():
    print([len(handler.filters) for handler in logging.getLogger("datasets").handlers])
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True, cwd=ROOT).strip() == "[1]"
