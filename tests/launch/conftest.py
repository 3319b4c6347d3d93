"""Fixtures for the tests on a real SLURM."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from llama_c4.launch.slurm.cluster import SlurmCluster
from tests.launch.slurm.cluster import TestCluster


@pytest.fixture
def cluster(slurm: TestCluster) -> Iterator[SlurmCluster]:
    """A SLURM launcher that gives up quickly on jobs that leave the queue without a result."""
    yield SlurmCluster(accounting_timeout_seconds=5)
