"""Fixtures for the tests on a real SLURM."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from llama_c4.launch.slurm.cluster import SlurmCluster
from tests.launch.slurm.cluster import TestCluster


@pytest.fixture
def cluster(slurm: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[SlurmCluster]:
    """A SLURM launcher that polls often and gives up quickly on jobs that leave the queue without a result."""
    monkeypatch.setattr("llama_c4.launch.slurm.cluster.LAST_POLL_SECONDS", 0.5)
    yield SlurmCluster(accounting_timeout_seconds=5)
