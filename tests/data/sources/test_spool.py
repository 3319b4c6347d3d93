"""Temporary copies of files that cannot be divided: when they are made, where, and that they never stay."""

import errno
import gzip
import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow
import pytest
from pyarrow import parquet

from llama_c4.config.errors import DataError
from llama_c4.data.cache import FIRST_MIXED_LAYOUT, MIXED_LAYOUT
from llama_c4.data.preparation import progress
from llama_c4.data.preparation.prepare import prepare
from llama_c4.data.sources import file_blocks, spool, text_files
from llama_c4.data.sources.documents import ReadProgress, mark_held_out
from llama_c4.data.sources.mixing import Mixer
from llama_c4.data.sources.source import build_source
from llama_c4.data.sources.spool import Spool
from tests.data.mixed_cache import configure, prepare_cache, read_source, use_folder
from tests.data.sorted_corpus import LETTERS, draw_texts, read_texts, write_file
from tests.data.sources.hub_server import connect
from tests.linux import needs_linux

GIB = 1 << 30
TEXTS = [text for seed, letters in enumerate(LETTERS) for text in draw_texts(seed, letters, count=150, words=20)]
TEXT_BYTES = sum(map(len, TEXTS))


class Disk:
    """The temporary files that have reached the disk, which accepts `capacity` bytes in each."""

    def __init__(self) -> None:
        self.files: list[Any] = []
        self.folders: list[Path] = []
        self.capacity: int | None = None


@pytest.fixture(autouse=True)
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    """Scale the part of a copy that stays in memory to these corpora, and observe the rest."""
    use_folder(tmp_path, monkeypatch)
    monkeypatch.setattr(spool, "_MAX_HELD_BYTES", 4096)
    disk = Disk()

    class ObservedFile(tempfile.SpooledTemporaryFile[bytes]):
        def __init__(self, max_size: int, dir: Path) -> None:
            super().__init__(max_size, dir=dir)
            self.folder = Path(dir)

        def rollover(self) -> None:
            super().rollover()
            if self not in disk.files:
                disk.files.append(self)
                disk.folders.append(self.folder)

        def write(self, data: Any) -> int:
            if disk.capacity is not None and self.tell() + len(data) > disk.capacity:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return super().write(data)

    monkeypatch.setattr(spool, "SpooledTemporaryFile", ObservedFile)
    yield disk
    assert all(file.closed for file in disk.files)


def set_free_space(monkeypatch: pytest.MonkeyPatch, free: int, total: int = GIB) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=total, used=total - free, free=free))


def list_files(folder: str) -> set[str]:
    return {path.name for path in Path(folder).rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("file_bytes", "corpus_bytes", "is_local", "is_copied"),
    [
        (101, 1600, True, True),
        (100, 1600, True, False),
        (101, 1600, False, False),
        (101, 300, False, True),
        (100, 300, False, False),
        (GIB, 4 * GIB - 1, True, True),
        (GIB, 4 * GIB, True, False),
        (2 * GIB + 1, 6 * GIB, True, True),
        (2 * GIB, 6 * GIB, True, False),
        (15 * 10**9, 8 * 15 * 10**9, True, False),
    ],
)
def test_copy_rule(file_bytes: int, corpus_bytes: int, is_local: bool, is_copied: bool) -> None:
    mixer = Mixer(Spool(Path("cache")), "text", MIXED_LAYOUT, keeps_order=False)
    assert mixer.must_copy(file_bytes, corpus_bytes, is_local=is_local) == is_copied
    for never_copies in (replace(mixer, keeps_order=True), replace(mixer, layout=FIRST_MIXED_LAYOUT)):
        assert not never_copies.must_copy(file_bytes, corpus_bytes, is_local=is_local)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "suffix", "num_files", "num_copies"),
    [
        ("files", "jsonl.gz", 1, 1),
        ("files", "jsonl.gz", 4, 4),
        ("files", "json", 1, 1),
        ("files", "jsonl", 1, 0),
        ("files", "parquet", 1, 0),
        ("hub", "csv", 1, 1),
        ("remote", "csv", 1, 1),
        ("remote", "csv", 4, 0),
        ("remote", "jsonl.gz", 2, 2),
        ("remote", "jsonl.gz", 4, 0),
    ],
)
def test_one_copy_serves_the_tokenizer_and_both_splits(
    source: str, suffix: str, num_files: int, num_copies: int, disk: Disk, tmp_path: Path
) -> None:
    for index in range(num_files):
        write_file(Path(f"in/train-{index}.{suffix}"), TEXTS[index::num_files])
    with connect(tmp_path / "in"):
        cache = prepare_cache(configure(source, "data.validation_tokens=100000"))
    train, validation = read_texts(cache)
    assert sorted(train + validation) == sorted(TEXTS)
    assert len(disk.files) == num_copies


@pytest.mark.slow
def test_remote_parquet_file_of_one_group_is_copied(disk: Disk, tmp_path: Path) -> None:
    Path("in").mkdir()
    parquet.write_table(pyarrow.table({"text": TEXTS}), "in/train.parquet")
    with connect(tmp_path / "in"):
        train = read_source(configure("remote"), "train")
    assert {TEXTS.index(text) // 150 for text in train[:30]} == {0, 1, 2, 3}
    assert len(disk.files) == 1


@pytest.mark.slow
def test_splits_with_files_of_the_same_name_have_their_own_copies() -> None:
    write_file(Path("in/corpus.jsonl.gz"), TEXTS[:300])
    write_file(Path("other/corpus.jsonl.gz"), TEXTS[300:])
    cache = prepare_cache(configure("files", "data.validation_files=other", "data.validation_tokens=100000"))
    train, validation = read_texts(cache)
    assert (sorted(train), sorted(validation)) == (sorted(TEXTS[:300]), sorted(TEXTS[300:]))


@pytest.mark.slow
@pytest.mark.parametrize("shuffle_documents", [0, 4])
def test_copy_states_its_size_and_its_progress(
    shuffle_documents: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write_file(Path("in/corpus.jsonl.gz"), TEXTS)
    monkeypatch.setattr(progress, "_SECONDS_BETWEEN_LINES", 0)
    monkeypatch.setattr(progress.logger, "isEnabledFor", lambda level: True)
    data = configure("files", f"data.shuffle_documents={shuffle_documents}")
    prepare(data, vocab_size=257, context_length=16, train_tokens_needed=None, progress=True)
    output = capsys.readouterr().err
    assert output.count("corpus.jsonl.gz: copying about") == (1 if shuffle_documents else 0)
    assert ("\ncopying: " in output) == bool(shuffle_documents)


@pytest.mark.slow
def test_too_little_space_is_refused_before_the_copy(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    write_file(Path("in/corpus.jsonl.gz"), TEXTS)
    set_free_space(monkeypatch, TEXT_BYTES * 3 // 4)  # more than the compressed file
    disk.capacity = 8192
    with pytest.raises(DataError, match=r"corpus\.jsonl\.gz.* free.*data\.shuffle_documents=0"):
        prepare_cache(configure("files"))
    assert list_files(".") == {"corpus.jsonl.gz"}

    train, validation = read_texts(prepare_cache(configure("files", "data.shuffle_documents=0")))
    assert sorted(train + validation) == sorted(TEXTS)


@pytest.mark.parametrize(("free", "total"), [(TEXT_BYTES * 3 // 2, GIB), (0, 0)], ids=["enough", "unreported"])
def test_copy_needs_no_space_for_unused_fields(free: int, total: int, monkeypatch: pytest.MonkeyPatch) -> None:
    lines = [json.dumps({"text": text, "html": text * 10}) for text in TEXTS]
    Path("in").mkdir()
    Path("in/corpus.jsonl.gz").write_bytes(gzip.compress("\n".join(lines).encode()))
    set_free_space(monkeypatch, free, total)
    assert len(read_source(configure("files"), "train")) == len(TEXTS) * 19 // 20


@pytest.mark.slow
def test_full_disk_during_a_copy_loses_nothing(disk: Disk) -> None:
    write_file(Path("in/corpus.jsonl.gz"), TEXTS)
    data = configure("files")
    disk.capacity = TEXT_BYTES // 2
    with pytest.raises(DataError, match=r"No space left.*data\.shuffle_documents=0"):
        prepare_cache(data)
    assert disk.files[0].closed and list_files(".") == {"corpus.jsonl.gz"}

    disk.capacity = None
    assert read_texts(prepare_cache(data)) == read_texts(prepare_cache(data, cache_dir="reference"))


@needs_linux
def test_disk_that_refuses_buffered_bytes_gives_the_same_error(monkeypatch: pytest.MonkeyPatch) -> None:
    write_file(Path("in/corpus.jsonl.gz"), TEXTS)
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **options: Path("/dev/full").open("w+b"))  # noqa: SIM115
    with pytest.raises(DataError, match=r"No space left.*data\.shuffle_documents=0"):
        read_source(configure("files"), "train")


KILL_DURING_COPY = """
import os, signal, sys
from llama_c4.commands.main import main
from llama_c4.data.preparation.progress import PreparationDisplay
from llama_c4.data.sources import spool
spool._MAX_HELD_BYTES = 4096
def kill(display, *, num_bytes, fraction):
    if fraction > 0.5:
        os.kill(os.getpid(), signal.SIGKILL)
PreparationDisplay.update_copy = kill
main(["prepare", "model=tiny", "model.vocab_size=257", "data=files", "data.files=in", *sys.argv[1:]])
"""


@pytest.mark.slow
def test_kill_during_a_copy_leaves_no_temporary_file(warm_python: str) -> None:
    write_file(Path("in/corpus.jsonl.gz"), TEXTS)
    settings = ["data.shard_tokens=8192", "data.shuffle_documents=4", "data.prepare_processes=1"]
    command = [warm_python, "-c", KILL_DURING_COPY, *settings, "data.cache_dir=disk/cache"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode in (-signal.SIGKILL, 128 + signal.SIGKILL), result.stderr
    assert all(path.stat().st_size < 4096 for path in Path("disk").rglob("*") if path.is_file())

    repeated = prepare_cache(configure("files"), cache_dir="disk/cache")
    reference = prepare_cache(configure("files"), cache_dir="other/cache")
    assert read_texts(repeated) == read_texts(reference)
    assert list_files("disk") == list_files("other")


@pytest.mark.parametrize("kind", ["new", "existing", "link", "link to a new folder"])
def test_copy_is_on_the_disk_of_the_cache(kind: str, disk: Disk, tmp_path: Path) -> None:
    write_file(Path("in/corpus.jsonl.gz"), TEXTS)
    scratch = tmp_path.resolve() / "scratch"
    scratch.mkdir()
    cache_dirs = {"new": "scratch/new/cache", "existing": "scratch"}
    if kind not in cache_dirs:
        Path("cache").symlink_to(scratch if kind == "link" else scratch / "new")
    read_source(configure("files", f"data.cache_dir={cache_dirs.get(kind, 'cache')}"), "train")
    assert disk.folders == [scratch]
    assert not list(scratch.iterdir())


def test_wrong_text_field_is_refused_before_the_file_is_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    write_file(Path("in/corpus.jsonl.gz"), TEXTS)
    parsed_lines = []
    parse_line = text_files.parse_line
    monkeypatch.setattr(text_files, "parse_line", lambda line: parsed_lines.append(line) or parse_line(line))
    with pytest.raises(DataError, match=r"data\.text_field"):
        read_source(configure("files", "data.text_field=content", "data.validation_tokens=100"), "train")
    assert len(parsed_lines) < len(TEXTS) / 2


def test_parquet_reader_with_large_pages_moves_them_to_the_spool(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("in").mkdir()
    for index in range(20):
        parquet.write_table(pyarrow.table({"text": TEXTS[index::2][:100]}), f"in/{index}.parquet")
    data = configure("files", "data.validation_tokens=100")
    expected = read_source(data, "train")
    assert not disk.files

    monkeypatch.setattr(file_blocks, "_MAX_LOCAL_READER_BYTES", 0)
    assert read_source(data, "train") == expected
    assert len(disk.files) == 20


@pytest.mark.slow
def test_csv_read_in_small_chunks_keeps_texts_that_look_like_numbers() -> None:
    texts = [f"{number:05}" for number in range(2100)] + TEXTS
    Path("in").mkdir()
    Path("in/train.csv").write_text("\n".join(["id,text", "0,", *(f"1,{text}" for text in texts)]))
    data = configure("hub")
    assert sorted(read_source(data, "train") + read_source(data, "validation")) == sorted(texts)


@pytest.mark.parametrize("lane", [0, 7])
def test_held_out_place_is_uniform_and_does_not_follow_the_golden_ratio(lane: int) -> None:
    marks = mark_held_out(20, rotates=True, lane=lane)
    groups = [[next(marks) for _ in range(20)] for _ in range(2000)]
    assert all(sum(group) == 1 for group in groups)

    # Each count is binomial, with a mean of 500 and a standard deviation of 19.
    places = [group.index(True) for group in groups]
    indices = [20 * number + place for number, place in enumerate(places)]
    for quarter in range(4):
        assert 420 < sum(index % 4 == quarter for index in indices) < 580
        assert 420 < sum(int(index * (5**0.5 - 1) / 2 % 1 * 4) == quarter for index in indices) < 580


@pytest.mark.parametrize("num_files", [1, 2])
def test_equally_large_blocks_each_have_their_own_copy(num_files: int) -> None:
    # The blocks of 4,096 bytes end at a blank line, and are too large a part of the corpus to be read in order.
    texts = [f"{index:04}" + "a" * 58 for index in range(64 * 8)]
    per_file = len(texts) // num_files
    for index in range(num_files):
        write_file(Path(f"in/train-{index}.txt"), texts[index * per_file : (index + 1) * per_file])
    write_file(Path("in/val.txt"), ["held out"])
    source = build_source(configure("files", "data.separator=''"))
    with source.spool.keep_copies(progress.PreparationDisplay(enabled=False)):
        documents = list(source.documents("train", ReadProgress(0)))
    assert sorted(document.text.decode() for document in documents) == texts
