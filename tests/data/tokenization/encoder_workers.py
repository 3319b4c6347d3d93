"""Build batches for the encoder pool, and watch its worker processes."""

import os
import time

from llama_c4.data.sources.documents import Document, ReadSnapshot
from tests import processes


def batch(*texts: str) -> list[Document]:
    return [Document(text.encode(), ReadSnapshot()) for text in texts]


def children() -> list[int]:
    """List the pids of this process's encoder workers, ignoring compiler processes from earlier tests."""
    return [pid for pid in processes.children(os.getpid()) if b"encode_worker" in processes.command(pid)]


def wait_for_the_end_of(pids: list[int]) -> None:
    """Wait until all the processes have exited."""
    while not all(map(processes.has_ended, pids)):
        time.sleep(0.02)
