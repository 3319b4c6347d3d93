"""The encoder pool: order, memory bound and shutdown. The tests use real processes, so each starts only a few."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from llama_c4.config.errors import DataError
from llama_c4.data.sources.documents import Document, ReadSnapshot
from llama_c4.data.tokenization.encode_pool import (
    BATCH_BYTES,
    BATCHES_PER_PROCESS,
    EncoderPool,
    SerialEncoder,
    batch_documents,
    build_encoder,
)
from tests.data.small_corpus import text, tokenizer
from tests.data.tokenization.encoder_workers import batch, children, wait_for_the_end_of
from tests.linux import needs_linux


@pytest.mark.slow
def test_batches_keep_their_order_when_a_later_batch_finishes_first() -> None:
    batches = [batch(text(0, words=60_000)), *(batch(text(seed)) for seed in range(1, 12))]
    serial = list(SerialEncoder(tokenizer()).encode_in_order(iter(batches)))
    with EncoderPool(tokenizer(), processes=2) as pool:
        parallel = list(pool.encode_in_order(iter(batches)))
    assert [b.tokens.tolist() for b in parallel] == [b.tokens.tolist() for b in serial]
    assert [b.ends.tolist() for b in parallel] == [b.ends.tolist() for b in serial]
    assert children() == []


@pytest.mark.slow
@needs_linux
def test_in_flight_batches_are_bounded_and_early_stop_leaves_no_worker() -> None:
    drawn = 0

    def endless() -> Iterator[list[Document]]:
        nonlocal drawn
        while True:
            drawn += 1
            yield batch(text(drawn))

    with EncoderPool(tokenizer(), processes=2) as pool:
        assert len(children()) == 2
        with closing(pool.encode_in_order(endless())) as encoded:
            for num_yielded in range(1, 30):
                next(encoded)
                assert drawn - num_yielded < 2 * BATCHES_PER_PROCESS
        assert len(list(pool.encode_in_order(iter([batch("again")])))) == 1
    assert children() == []


@pytest.mark.slow
def test_worker_crash_reaches_the_caller_and_stops_the_pool() -> None:
    invalid = Document(b"\xff", ReadSnapshot())  # not UTF-8: no source gives such a text
    with (
        pytest.raises(DataError, match="status 1"),
        EncoderPool(tokenizer(), processes=1) as pool,
    ):
        list(pool.encode_in_order(iter([batch("a"), [invalid], batch("b")])))
    assert children() == []


@pytest.mark.slow
@needs_linux
def test_a_killed_process_is_a_clear_error() -> None:
    with (
        pytest.raises(DataError, match=r"status -9 .*fewer data.prepare_processes"),
        EncoderPool(tokenizer(), processes=1) as pool,
    ):
        next(pool.encode_in_order(iter([batch("a")])))
        os.kill(children()[0], signal.SIGKILL)
        list(pool.encode_in_order(iter([batch("a")] * 5)))
    assert children() == []


@pytest.mark.slow
@needs_linux
def test_parent_exception_kills_stuck_workers() -> None:
    with pytest.raises(KeyboardInterrupt), EncoderPool(tokenizer(), processes=2) as pool:
        next(pool.encode_in_order(iter([batch("a"), batch("b")] * 2)))
        for pid in children():
            os.kill(pid, signal.SIGSTOP)
        raise KeyboardInterrupt
    assert children() == []


@pytest.mark.slow
@needs_linux
def test_no_process_outlives_a_killed_parent() -> None:
    code = (
        "import sys, time; from tests.data.small_corpus import tokenizer;"
        "from llama_c4.data.tokenization.encode_pool import EncoderPool\n"
        "with EncoderPool(tokenizer(), processes=2) as pool:\n"
        "    print(*[w._process.pid for w in pool._workers], flush=True); time.sleep(60)"
    )
    parent = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    assert parent.stdout is not None
    pids = [int(pid) for pid in parent.stdout.readline().split()]
    assert len(pids) == 2
    parent.kill()
    parent.wait()
    parent.stdout.close()
    wait_for_the_end_of(pids)


@pytest.mark.slow
def test_pool_works_after_tokenizers_has_used_its_threads(warm_python: Path) -> None:
    code = (
        "import tokenizers; from tests.data.small_corpus import *\n"
        "from tests.data.tokenization.encoder_workers import batch\n"
        "tokenizers.Tokenizer.from_str(byte_level_json().decode()).encode_batch(['a b'] * 100)\n"
        "from llama_c4.data.tokenization.encode_pool import EncoderPool\n"
        "with EncoderPool(tokenizer(), processes=2) as pool:\n"
        "    print(len(list(pool.encode_in_order(iter([batch('a')] * 8)))))"
    )
    result = subprocess.run([warm_python, "-c", code], capture_output=True, text=True)
    assert result.stdout.strip() == "8", result.stderr


def test_documents_are_batched_by_size() -> None:
    sizes = [10, BATCH_BYTES - 10, 3 * BATCH_BYTES, 1, 2]
    groups = list(batch_documents(Document(b"x" * size, ReadSnapshot()) for size in sizes))
    assert [[len(document.text) for document in group] for group in groups] == [sizes[:2], sizes[2:3], sizes[3:]]


def test_one_process_uses_the_serial_encoder() -> None:
    assert isinstance(build_encoder(tokenizer(), processes=1), SerialEncoder)


@pytest.mark.slow
@needs_linux
def test_a_worker_has_one_thread(monkeypatch) -> None:
    for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
        monkeypatch.setenv(name, "2")
    with EncoderPool(tokenizer(), processes=1) as pool:
        list(pool.encode_in_order(iter([batch(text(0))])))
        (worker,) = children()
        assert len(list(Path(f"/proc/{worker}/task").iterdir())) == 1


@pytest.mark.slow
@needs_linux
@pytest.mark.parametrize(
    ("target", "error"),
    [
        ("subprocess.Popen", BlockingIOError(11, "Resource temporarily unavailable")),
        ("threading.Thread.start", RuntimeError("can't start new thread")),
    ],
)
def test_a_limit_of_tasks_is_an_error_with_the_fix(monkeypatch, target, error) -> None:
    encoder = tokenizer()
    with monkeypatch.context() as patch, pytest.raises(DataError, match=r"data\.prepare_processes=4"):
        patch.setattr(target, Mock(side_effect=error))
        with EncoderPool(encoder, processes=1) as pool:
            list(pool.encode_in_order(iter([batch(text(0))])))
    assert children() == []
