"""The user's project in which the tests of extensions run."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from llama_c4.launch import local
from tests.end_to_end.extensions.lab import Lab, Queue, open_lab


@pytest.fixture
def lab(tmp_path: Path, micro_cache: Path, request: pytest.FixtureRequest) -> Iterator[Lab]:
    with open_lab(tmp_path, micro_cache, request) as opened:
        yield opened


@pytest.fixture
def queue(warm_jobs, monkeypatch):
    queue = Queue()
    monkeypatch.setattr(local.LocalCluster, "detach", queue.hold)
    yield queue
    for lock in queue.locks.values():
        lock.release()
