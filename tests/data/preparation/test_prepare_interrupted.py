"""An interrupted preparation never looks complete, leaves no process, and resumes to identical bytes."""

import errno
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import datasets
import pytest

from llama_c4.config.errors import DataError
from llama_c4.config.schema import C4Config, C4FilesConfig
from llama_c4.data.cache import TokenCache, get_partial_path
from llama_c4.data.preparation import shards
from llama_c4.data.preparation.prepare import prepare
from llama_c4.data.preparation.shards import SplitWriter
from llama_c4.data.sources import hub_streaming
from llama_c4.data.tokenization import encode_pool
from tests import processes
from tests.checkout import ROOT
from tests.data.preparation.setups import SCRIPT
from tests.data.small_corpus import VOCAB_SIZE, run, shard_bytes, text, write_corpus, write_rows
from tests.data.tokenization.encoder_workers import children, wait_for_the_end_of
from tests.disk_faults import fail_once
from tests.linux import needs_linux


@pytest.fixture
def data(tmp_path: Path) -> C4FilesConfig:
    return write_corpus(tmp_path)


class Stopped(Exception):
    """Interrupts a preparation from within."""


def stop_before_shard(number: int, monkeypatch: pytest.MonkeyPatch, error: BaseException) -> None:
    """Make the preparation fail after it has closed `number` more shards."""
    true_close, left = shards._OpenShard.close, [number]

    def close(self: Any, name: str) -> dict[str, Any]:
        if left[0] == 0:
            raise error
        left[0] -= 1
        return true_close(self, name)

    monkeypatch.setattr(shards._OpenShard, "close", close)


def expected_bytes(data: C4FilesConfig) -> dict[str, bytes]:
    return shard_bytes(run(data, cache_dir=f"{data.cache_dir}-uninterrupted"))


@pytest.mark.slow
def test_preparation_resumes_from_any_shard(data: C4FilesConfig) -> None:
    expected = expected_bytes(data)
    for number in range(len(expected)):
        with pytest.MonkeyPatch.context() as patch:
            stop_before_shard(number, patch, Stopped())
            with pytest.raises(Stopped):
                run(data)
        with pytest.raises(DataError, match="incomplete"):
            TokenCache.open(data.cache_dir)
        kept = {p.name: p.stat().st_mtime_ns for p in get_partial_path(Path(data.cache_dir)).glob("*.bin")}
        assert len(kept) == number
        cache = run(data)
        assert shard_bytes(cache) == expected
        assert all((cache.path / name).stat().st_mtime_ns == written for name, written in kept.items())
        cache.path.rename(f"{data.cache_dir}-{number}")


@pytest.mark.slow
def test_interrupted_extension_keeps_the_old_cache_and_resumes(data: C4FilesConfig) -> None:
    expected = expected_bytes(data)
    old = run(data, train_tokens=1100)
    for number in range(3):
        with pytest.MonkeyPatch.context() as patch:
            stop_before_shard(number, patch, Stopped())
            with pytest.raises(Stopped):
                run(data)
        assert TokenCache.open(data.cache_dir, verify=True).identity == old.identity
    assert shard_bytes(run(data)) == expected
    assert not get_partial_path(Path(data.cache_dir)).exists()


@pytest.mark.slow
def test_different_settings_discard_interrupted_work(data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        stop_before_shard(3, patch, Stopped())
        with pytest.raises(Stopped):
            run(data)
    cache = run(data, shuffle_seed=7)
    assert shard_bytes(cache) == shard_bytes(run(data, shuffle_seed=7, cache_dir=f"{data.cache_dir}-fresh"))


@pytest.mark.slow
def test_missing_corpus_keeps_the_interrupted_work(data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        stop_before_shard(3, patch, Stopped())
        with pytest.raises(Stopped):
            run(data)
    with pytest.raises(DataError, match="no training files"):
        run(data, files=f"{data.files}-unmounted")
    assert len(list(get_partial_path(Path(data.cache_dir)).glob("*.bin"))) == 3
    assert shard_bytes(run(data)) == expected_bytes(data)


@pytest.mark.slow
def test_corrupt_shard_in_the_working_folder_is_detected(data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        stop_before_shard(3, patch, Stopped())
        with pytest.raises(Stopped):
            run(data)
    shard = min(get_partial_path(Path(data.cache_dir)).glob("*.bin"))
    shard.write_bytes(b"\0" * shard.stat().st_size)
    assert shard_bytes(run(data)) == expected_bytes(data)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["truncated", "flipped"])
def test_preparation_resumes_after_a_corrupt_archive_is_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    monkeypatch.setattr(encode_pool, "BATCH_DOCUMENTS", 4)
    data = replace(write_corpus(tmp_path), shuffle_documents=5)
    expected = expected_bytes(data)
    archive = tmp_path / "en" / "c4-train.00001-of-01024.json.gz"
    good = archive.read_bytes()
    bad = bytearray(good)
    if damage == "truncated":
        del bad[len(bad) * 9 // 10 :]
    else:
        bad[-6] ^= 1  # the checksum: every row before it looks good
    archive.write_bytes(bad)
    with pytest.raises(DataError, match=rf"{archive.name}: .*truncated"):
        run(data)
    assert not Path(data.cache_dir).exists()
    assert list(get_partial_path(Path(data.cache_dir)).glob("train-*.bin"))
    with pytest.raises(DataError, match=archive.name):
        run(data)
    archive.write_bytes(good)
    assert shard_bytes(run(data)) == expected


@pytest.mark.slow
def test_preparation_resumes_after_a_hub_outage(data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    shared = {key: value for key, value in vars(data).items() if key not in ("name", "files", "validation_files")}
    pinned = C4Config(name="c4", dataset="allenai/c4", dataset_config="en", revision="0" * 40, **shared)
    pending_errors: list[Exception] = []

    def rows(*_: Any, split: str, **__: Any) -> Iterator[dict[str, str]]:
        for seed in range(60):
            if split == "train" and seed == 50 and pending_errors:
                raise pending_errors[0]
            yield {"text": text(seed)}

    def prepared(folder: str) -> TokenCache:
        config = replace(pinned, cache_dir=folder)
        return prepare(config, vocab_size=VOCAB_SIZE, context_length=8, train_tokens_needed=2000, progress=False)

    monkeypatch.setattr(encode_pool, "BATCH_DOCUMENTS", 4)
    monkeypatch.setattr(datasets, "load_dataset", rows)
    monkeypatch.setattr(hub_streaming, "READ_DELAYS_SECONDS", (0.0,))
    expected = shard_bytes(prepared(f"{data.cache_dir}-uninterrupted"))
    for error in (FileNotFoundError("403"), TimeoutError("timed out")):
        pending_errors[:] = [error]
        with pytest.raises(DataError, match=r"row 50 .* same command"):
            prepared(data.cache_dir)
        assert not Path(data.cache_dir).exists()
    kept = {p.name: p.stat().st_mtime_ns for p in get_partial_path(Path(data.cache_dir)).glob("train-*.bin")}
    pending_errors.clear()
    cache = prepared(data.cache_dir)
    assert shard_bytes(cache) == expected
    assert kept and all((cache.path / name).stat().st_mtime_ns == written for name, written in kept.items())


@pytest.mark.slow
def test_shards_from_a_replaced_archive_are_discarded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = write_corpus(tmp_path, files=1)
    with monkeypatch.context() as patch:
        stop_before_shard(3, patch, Stopped())
        with pytest.raises(Stopped):
            run(data)
    write_rows(tmp_path / "en" / "c4-train.00000-of-01024.json.gz", [text(seed) for seed in range(7, 67)])
    assert shard_bytes(run(data)) == expected_bytes(data)


@pytest.mark.slow
def test_a_full_disk_is_a_clear_error_and_the_file_is_closed(
    data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = expected_bytes(data)
    opened: list[Any] = []
    true_fsync, true_init = os.fsync, shards._OpenShard.__init__

    def remember(self: Any, path: Path) -> None:
        true_init(self, path)
        opened.append(self.file)

    def full(descriptor: int) -> None:
        if len(opened) > 2:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        true_fsync(descriptor)

    with monkeypatch.context() as patch:
        patch.setattr(shards._OpenShard, "__init__", remember)
        patch.setattr(os, "fsync", full)
        with pytest.raises(DataError, match=r"no space left.*data\.cache_dir.*same command"):
            run(data)
    assert all(file.closed for file in opened)
    assert not Path(data.cache_dir).exists()
    assert shard_bytes(run(data)) == expected


@needs_linux
def test_a_really_full_device_is_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / "train-00000.writing").symlink_to("/dev/full")
    writer = SplitWriter(
        tmp_path, "train", shard_tokens=100_000, start=shards.FullShards(), on_full_shard=lambda _: None
    )
    with pytest.raises(DataError, match=r"train-00000\.writing: no space left"):
        for seed in range(100):
            writer.add(next(batches(text(seed, words=2000))))
    writer.abort()


def batches(document: str) -> Any:
    from llama_c4.data.tokenization.encode_pool import SerialEncoder
    from tests.data.small_corpus import tokenizer
    from tests.data.tokenization.encoder_workers import batch

    return SerialEncoder(tokenizer()).encode_in_order(iter([batch(document)]))


@pytest.mark.slow
def test_one_cache_is_prepared_by_one_process_at_a_time(data: C4FilesConfig) -> None:
    partial = get_partial_path(Path(data.cache_dir))
    partial.mkdir()
    with (partial / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        lock.write('{"pid": 4711, "host": "elsewhere"}')
        lock.flush()
        with pytest.raises(DataError, match=r"process 4711 .*elsewhere .*data\.cache_dir"):
            run(data)
    assert run(data).train.num_documents == 60


def test_renamed_working_folder_does_not_hold_the_lock(data: C4FilesConfig) -> None:
    from llama_c4.data.preparation.partial_cache import claim_working_folder

    path = Path(data.cache_dir)
    with claim_working_folder(path) as working_folder:
        working_folder.path.rename(path)
        with claim_working_folder(path) as other:  # a new folder with a new lock
            assert other.path.exists()


# A shell starts its background jobs with SIGINT ignored, and subprocesses inherit that from the test runner.
UNTIL_A_SIGNAL = """
import signal, sys, time
from llama_c4.data.preparation import shards
signal.signal(signal.SIGINT, signal.default_int_handler)
true_close, left = shards._OpenShard.close, int(sys.argv[2])
def close(shard, name):
    global left
    if name.startswith("train"):
        if left == 0:
            print("waits", flush=True)
            while True:  # a signal that arrives just before a sleep does not end it
                time.sleep(0.01)
        left -= 1
    return true_close(shard, name)
shards._OpenShard.close = close
"""


def start(data: C4FilesConfig, *, after_shards: int) -> subprocess.Popen[str]:
    """Start a preparation subprocess with two workers, which waits for a signal after `after_shards` shards."""
    settings = json.dumps({**asdict(data), "prepare_processes": 2})
    command = [sys.executable, "-c", UNTIL_A_SIGNAL + SCRIPT, settings, str(after_shards)]
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert [process.stdout.readline() for _ in range(2)] == ["started\n", "waits\n"]
    return process


@pytest.fixture(scope="module")
def large(tmp_path_factory: pytest.TempPathFactory) -> tuple[C4FilesConfig, dict[str, bytes]]:
    """A corpus of several batches, and the bytes of its cache."""
    data = replace(write_corpus(tmp_path_factory.mktemp("large"), documents=2000, words=200), shard_tokens=50_000)
    return data, expected_bytes(data)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "after_shards", "status"),
    [
        (signal.SIGTERM, 3, 75),
        (signal.SIGINT, 3, -signal.SIGINT),
        (signal.SIGKILL, 3, -signal.SIGKILL),
        (signal.SIGKILL, 0, -signal.SIGKILL),
    ],
)
@needs_linux
def test_signal_stops_all_workers_and_preparation_resumes_identically(
    large: tuple[C4FilesConfig, dict[str, bytes]], tmp_path: Path, number: int, after_shards: int, status: int
) -> None:
    data = replace(large[0], cache_dir=str(tmp_path / "cache"))
    partial = get_partial_path(Path(data.cache_dir))
    process = start(data, after_shards=after_shards)
    assert (partial / "progress.json").exists() and len(list(partial.glob("train-*.bin"))) == after_shards
    pids = processes.children(process.pid)
    assert len(pids) == 2
    process.send_signal(number)
    _, errors = process.communicate()
    assert process.returncode == status, errors
    wait_for_the_end_of(pids)
    assert partial.exists()
    assert not Path(data.cache_dir).exists()
    assert shard_bytes(run(data)) == large[1]


@pytest.mark.slow
def test_a_second_sigterm_does_no_harm(large: tuple[C4FilesConfig, dict[str, bytes]], tmp_path: Path) -> None:
    data = replace(large[0], cache_dir=str(tmp_path / "cache"))
    process = start(data, after_shards=0)
    for _ in range(3):
        process.send_signal(signal.SIGTERM)
        time.sleep(0.02)
    process.communicate()
    assert process.returncode == 75


@pytest.mark.slow
def test_sigterm_handler_is_restored(data: C4FilesConfig) -> None:
    before = signal.getsignal(signal.SIGTERM)
    run(data)
    assert signal.getsignal(signal.SIGTERM) is before


@pytest.mark.slow
@needs_linux
def test_an_error_in_the_middle_leaves_no_process(data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    stop_before_shard(2, monkeypatch, KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        run(data, prepare_processes=2)
    assert children() == []


def test_sigterm_handler_is_restored_after_a_sigterm(data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    before = signal.getsignal(signal.SIGTERM)
    monkeypatch.setattr(
        "llama_c4.data.preparation.shards.SplitWriter.add", lambda *_: signal.raise_signal(signal.SIGTERM)
    )
    with pytest.raises(SystemExit, match="75"):
        run(data)
    assert signal.getsignal(signal.SIGTERM) is before


@pytest.mark.slow
def test_the_environment_is_restored(data: C4FilesConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "0")
    run(data)
    assert subprocess.check_output(["printenv", "TOKENIZERS_PARALLELISM"]) == b"0\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("operation", "pattern"), [("open", "progress.json"), ("open", "train-00000.bin"), ("stat", "train-00000.bin")]
)
def test_read_error_keeps_the_prepared_shards(data, monkeypatch, operation, pattern):
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Stopped):
        stop_before_shard(5, patch, Stopped())
        run(data)
    folder = get_partial_path(Path(data.cache_dir))
    before = {path.name: path.stat().st_mtime_ns for path in folder.glob("*.bin")}

    fail_once(monkeypatch, operation, pattern)
    with pytest.raises(OSError, match=pattern):
        run(data)
    cache = run(data)
    assert len(before) == 5
    assert {name: (cache.path / name).stat().st_mtime_ns for name in before} == before
