"""What tests on a real SLURM share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from llama_c4.launch.slurm.cluster import SlurmCluster
from tests.launch.slurm.cluster import TestCluster


@pytest.fixture
def cluster(slurm: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[SlurmCluster]:
    """Looks often, and gives up soon what leaves the queue without a word."""
    monkeypatch.setattr("llama_c4.launch.slurm.cluster.LAST_POLL_SECONDS", 0.5)
    yield SlurmCluster(patience_seconds=5)
