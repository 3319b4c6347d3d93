"""An open file of a mixed corpus costs a bounded buffer, and its download survives an outage."""

import math
import os
import time
import tracemalloc
from collections import Counter
from collections.abc import Generator
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow
import pytest
from pyarrow import parquet

from llama_c4.config.errors import DataError
from llama_c4.data.cache import FIRST_MIXED_LAYOUT, MIXED_LAYOUT
from llama_c4.data.sources.documents import Document, ReadProgress
from llama_c4.data.sources.source import build_source
from tests.data.mixed_cache import configure, use_folder
from tests.data.sorted_corpus import write_file
from tests.data.sources.hub_server import Hub, connect
from tests.linux import needs_linux

MIB = 1 << 20
mixed_layouts = pytest.mark.parametrize("layout", [FIRST_MIXED_LAYOUT, MIXED_LAYOUT])


@pytest.fixture(autouse=True)
def _workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_folder(tmp_path, monkeypatch)
    Path("in").mkdir()


def open_training_split(source: str, layout: int) -> closing[Generator[Document]]:
    return closing(build_source(configure(source), layout).documents("train", ReadProgress(0)))


def link_shards(suffix: str, count: int) -> None:
    """Give the first shard further names."""
    for index in range(1, count):
        os.link(f"in/train-0.{suffix}", f"in/train-{index}.{suffix}")


def measure_held_bytes(documents: Generator[Document]) -> int:
    """Measure what Python and Arrow hold once every lane has opened a file."""
    arrow_bytes = pyarrow.total_allocated_bytes()
    tracemalloc.start()
    try:
        next(documents)
        python_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    return python_bytes + pyarrow.total_allocated_bytes() - arrow_bytes


@pytest.mark.slow
@mixed_layouts
@pytest.mark.parametrize("suffix", ["txt", "json"])
def test_open_texts_and_arrays_are_not_held(suffix: str, layout: int) -> None:
    write_file(Path(f"in/train-0.{suffix}"), ["a few words " * 1000] * 500)
    link_shards(suffix, 4)
    write_file(Path("in/val.txt"), ["held out"])
    with open_training_split("files", layout) as documents:
        assert measure_held_bytes(documents) < Path(f"in/train-0.{suffix}").stat().st_size


@needs_linux
@mixed_layouts
def test_arrow_shards_are_not_all_mapped(layout: int, tmp_path: Path) -> None:
    for index in range(16):
        write_file(Path(f"in/train-{index}.arrow"), [f"document {row} of shard {index}" for row in range(300)])
    write_file(Path("in/val.txt"), ["held out"])
    with open_training_split("files", layout) as documents:
        shards = {document.text.split()[-1] for document in islice(documents, 100)}
        mappings = Path("/proc/self/maps").read_text()
    assert len(shards) == 16
    assert mappings.count(str(tmp_path / "in")) <= 1


@pytest.mark.slow
@mixed_layouts
def test_remote_parquet_is_read_in_small_requests_and_without_unused_columns(layout: int, tmp_path: Path) -> None:
    reply_sizes = []

    class CountingHub(Hub):
        def reply(self, status: int, body: bytes, headers: dict[str, str]) -> None:
            if self.command == "GET":
                reply_sizes.append(len(body))
            super().reply(status, body, headers)

    num_rows = 8192
    column = [f"{row:04096}" for row in range(num_rows)]  # 32 MiB, in one row group
    table = pyarrow.table({"html": column, "text": column})
    parquet.write_table(table, "in/train-0.parquet", compression="none", use_dictionary=False, write_batch_size=64)
    link_shards("parquet", 4)
    write_file(Path("in/validation.parquet"), ["held out"])
    text_bytes = 4 * 32 * MIB

    with connect(tmp_path / "in", CountingHub), open_training_split("remote", layout) as documents:
        assert measure_held_bytes(documents) < 0.75 * text_bytes
        assert sum(reply_sizes) < 0.75 * text_bytes
        assert 1 + sum(1 for _ in documents) == 4 * num_rows
    assert text_bytes < sum(reply_sizes) < 1.6 * text_bytes
    assert max(reply_sizes) <= 8 * MIB


@dataclass
class Outage:
    """A simulated clock, and the time until which the Hub answers HTTP 503."""

    now_seconds: float = 0
    end_seconds: float = 0

    def sleep(self, seconds: float) -> None:
        self.now_seconds += seconds


@pytest.fixture
def outage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    outage = Outage()

    class FailingHub(Hub):
        def do_GET(self) -> None:
            if outage.now_seconds < outage.end_seconds:
                self.reply(503, b"", {})
            else:
                super().do_GET()

        do_HEAD = do_GET

    monkeypatch.setattr(time, "sleep", outage.sleep)
    with connect(tmp_path / "in", FailingHub):
        yield outage


def write_more_files_than_lanes(suffix: str) -> list[str]:
    texts = []
    for index in range(20 if suffix == "csv" else 66):
        file_texts = [f"document {row} of file {index:02}" for row in range(3)]
        write_file(Path(f"in/train-{index:02}.{suffix}"), file_texts)
        texts += file_texts
    write_file(Path(f"in/validation.{suffix}"), ["held out"])
    return texts


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suffix", "layout"),
    [("parquet", FIRST_MIXED_LAYOUT), ("parquet", MIXED_LAYOUT), ("jsonl.gz", MIXED_LAYOUT), ("csv", MIXED_LAYOUT)],
)
def test_outage_of_two_minutes_between_files_is_survived(suffix: str, layout: int, outage: Outage) -> None:
    texts = write_more_files_than_lanes(suffix)
    with open_training_split("remote", layout) as documents:
        first = next(documents)
        outage.end_seconds = outage.now_seconds + 120
        read = Counter(document.text.decode() for document in [first, *documents])
    assert read == Counter(texts)
    assert outage.now_seconds >= outage.end_seconds


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["parquet", "csv"])
def test_lasting_outage_advises_repeating_the_command(suffix: str, outage: Outage) -> None:
    write_more_files_than_lanes(suffix)
    with open_training_split("remote", MIXED_LAYOUT) as documents:
        next(documents)
        outage.end_seconds = math.inf
        with pytest.raises(DataError, match=r"train-\d+.*same command") as error:
            list(documents)
    assert "offline" not in str(error.value) and "corrupt" not in str(error.value)
    assert 120 < outage.now_seconds < 1800
