"""Tokenize documents in order with a pool of worker processes.

Each worker is a fresh interpreter with its own pipes. A forked worker would hang if `tokenizers` had already used its
threads, and workers that share pipes would keep running after the parent is killed.
"""

import contextlib
import pickle
import queue
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np
from numpy.typing import NDArray

from llama_c4.config.errors import DataError
from llama_c4.data.cache import Tokens
from llama_c4.data.preparation.shards import EncodedBatch
from llama_c4.data.sources.documents import Document, ReadProgress
from llama_c4.data.tokenization.text_pieces import MAX_PIECE_LENGTH
from llama_c4.data.tokenization.tokenizer import Tokenizer
from llama_c4.runtime.process_state import override_environment

BATCH_BYTES = 1 << 19
BATCH_DOCUMENTS = 1024
_THREAD_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "RAYON_NUM_THREADS")
"""Without these limits, NumPy starts an idle thread per core in every worker."""
BATCHES_PER_PROCESS = 2
"""Maximum batches in flight per process, which bounds memory while keeping the workers busy."""
MAX_WORKER_BYTES = 1 << 26
"""Larger batches are encoded in the main process, because a worker would hold a second copy of text and tokens."""

Encoding = tuple[Tokens, NDArray[np.int64]]


class SerialEncoder(contextlib.AbstractContextManager["SerialEncoder"]):
    """Encodes in this process."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self.tokenizer = tokenizer

    def encode_in_order(self, batches: Iterator[list[Document]]) -> Generator[EncodedBatch]:
        """Yield the encoded batches in input order. Close the generator to stop early."""
        for batch in batches:
            tokens, ends = self.tokenizer.encoder.encode([document.text for document in batch])
            yield EncodedBatch(tokens, batch, ends)

    def __exit__(self, *exception: object) -> None:
        return None


class EncoderPool(contextlib.AbstractContextManager["EncoderPool"]):
    """Encodes in `processes` processes; use as a context manager.

    The workers shut down on a clean exit and are killed on an exception, so none is left running.
    """

    def __init__(self, tokenizer: Tokenizer, *, processes: int) -> None:
        self.tokenizer = tokenizer
        self._processes = processes
        self._idle: queue.SimpleQueue[_Worker] = queue.SimpleQueue()
        self._workers: list[_Worker] = []
        try:
            for _ in range(processes):
                self._workers.append(_Worker(tokenizer))
        except BaseException:
            for worker in self._workers:
                worker.kill()
                worker.close()
            raise
        for worker in self._workers:
            self._idle.put(worker)
        self._threads = ThreadPoolExecutor(processes, thread_name_prefix="encode")

    def encode_in_order(self, batches: Iterator[list[Document]]) -> Generator[EncodedBatch]:
        """Yield the encoded batches in input order. A slow batch delays later batches that are already encoded.

        Raises:
            DataError: A document cannot be encoded, or a process was killed.
        """
        pending: deque[Future[EncodedBatch]] = deque()
        try:
            for batch in batches:
                if sum(len(document.text) for document in batch) > MAX_WORKER_BYTES:
                    while pending:
                        yield pending.popleft().result()
                    yield from SerialEncoder(self.tokenizer).encode_in_order(iter([batch]))
                    continue
                with _explain_task_limit():
                    pending.append(self._threads.submit(self._encode, batch))
                if len(pending) == BATCHES_PER_PROCESS * self._processes:
                    yield pending.popleft().result()
            while pending:
                yield pending.popleft().result()
        finally:
            for future in pending:
                future.cancel()

    def _encode(self, batch: list[Document]) -> EncodedBatch:
        worker = self._idle.get()
        try:
            tokens, ends = worker.encode([document.text for document in batch])
            return EncodedBatch(tokens, batch, ends)
        finally:
            self._idle.put(worker)

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        if kind is not None:
            # The threads are blocked on responses; killing the workers unblocks them.
            self._threads.shutdown(wait=False, cancel_futures=True)
            for worker in self._workers:
                worker.kill()
        self._threads.shutdown(wait=True, cancel_futures=True)
        for worker in self._workers:
            worker.close()


@contextlib.contextmanager
def _explain_task_limit() -> Iterator[None]:
    try:
        yield
    except (OSError, RuntimeError) as error:  # RuntimeError: "can't start new thread"
        raise DataError(
            f"data.prepare_processes: the system refuses another tokenizer process or thread ({error}). A login node "
            "may limit them; see `ulimit -u`. Run the same command with fewer, such as data.prepare_processes=4."
        ) from error


class _Worker:
    """A worker process and its pipes."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        # A separate process group, so that Ctrl-C reaches only the parent, which then shuts the pool down.
        bootstrap_script = (
            f"import sys; sys.path[:] = {sys.path!r}; from llama_c4.data.tokenization.encode_worker import main; main()"
        )
        command = [sys.executable, "-c", bootstrap_script]
        with _explain_task_limit(), override_environment(dict.fromkeys(_THREAD_VARIABLES, "1")):
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0)
        self._send(tokenizer.encoder_settings)

    def encode(self, texts: Sequence[bytes]) -> Encoding:
        """Send one batch and wait for its tokens."""
        assert self._process.stdout is not None
        self._send(texts)
        try:
            kind, value = pickle.load(self._process.stdout)
        except EOFError:
            raise DataError(self._describe_exit()) from None
        if kind == "error":
            raise DataError(value)
        return value

    def _send(self, value: object) -> None:
        assert self._process.stdin is not None
        try:
            pickle.dump(value, self._process.stdin, protocol=5)
            self._process.stdin.flush()
        except BrokenPipeError:
            raise DataError(self._describe_exit()) from None

    def _describe_exit(self) -> str:
        return (
            f"a tokenizer process exited with status {self._process.wait()} (-9 often means out of memory). "
            "Run the same command again, perhaps with fewer data.prepare_processes."
        )

    def kill(self) -> None:
        self._process.kill()

    def close(self) -> None:
        """Close the worker's stdin, which makes it exit, and wait for it."""
        assert self._process.stdin is not None and self._process.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.close()
        self._process.wait()
        self._process.stdout.close()


Encoder = SerialEncoder | EncoderPool


def build_encoder(tokenizer: Tokenizer, *, processes: int) -> Encoder:
    """Build an in-process encoder for one process, or a pool for several."""
    return SerialEncoder(tokenizer) if processes == 1 else EncoderPool(tokenizer, processes=processes)


def batch_documents(documents: Iterator[Document]) -> Iterator[list[Document]]:
    """Group documents into batches of about `BATCH_BYTES`; documents are never split."""
    batch: list[Document] = []
    batch_bytes = 0
    for document in documents:
        batch.append(document)
        batch_bytes += len(document.text)
        if batch_bytes >= BATCH_BYTES or len(batch) == BATCH_DOCUMENTS:
            yield batch
            batch, batch_bytes = [], 0
    if batch:
        yield batch


def warn_on_unsafe_cuts(
    documents: Iterator[Document],
    tokenizer: Tokenizer,
    split: str,
    read_progress: ReadProgress,
    warn: Callable[[str], None],
) -> Iterator[Document]:
    """Pass documents through, and warn if a document is so long that it must be cut where this may change its ids."""
    for document in documents:
        if len(document.text) > MAX_PIECE_LENGTH and tokenizer.encoder.needs_forced_cuts(document.text):
            opened_files = read_progress.snapshot.files
            file = opened_files[-1].name if opened_files else f"the {split} split"
            warn(
                f"{file}: document {read_progress.documents} of {split} has over {MAX_PIECE_LENGTH:,} characters "
                "without a known token boundary. It is encoded in pieces, so the ids next to a cut may differ from "
                "those of the uncut text."
            )
        yield document
