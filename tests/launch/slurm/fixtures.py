"""Session-scoped SLURM clusters for the tests marked `slurm`, and a mock SLURM for the others."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from llama_c4.launch.slurm import scheduler
from tests.checkout import ROOT
from tests.launch.slurm.cluster import CannotStart, TestCluster, free_ports
from tests.launch.slurm.fake_slurm import FakeSlurm


@contextmanager
def _started(folder: str, *, accounts: bool) -> Iterator[TestCluster]:
    """Start a cluster. If that is impossible, skip the test, or fail it if REQUIRE_SLURM is set."""
    with free_ports() as port:
        cluster = TestCluster(Path(f"/tmp/llama_c4-{folder}-{os.getpid()}"), port=port, accounts=accounts)
        try:
            cluster.start()
            yield cluster
        except CannotStart as error:
            (pytest.fail if os.environ.get("REQUIRE_SLURM") else pytest.skip)(str(error))
        finally:
            cluster.stop()


@pytest.fixture(scope="session")
def slurm_daemons() -> Iterator[TestCluster]:
    """A real SLURM."""
    with _started("slurm", accounts=True) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def slurm_daemons_without_accounts() -> Iterator[TestCluster]:
    """A real SLURM without accounting."""
    with _started("slurm-plain", accounts=False) as cluster:
        yield cluster


@contextmanager
def _for_clients(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestCluster]:
    """Point one test's clients at a cluster, and cancel the jobs that the test leaves in the queue."""
    for name, value in cluster.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr("llama_c4.launch.slurm.cluster.LAST_POLL_SECONDS", 0.5)
    monkeypatch.chdir(ROOT)
    yield cluster
    cluster.run("scancel", "--quiet", "--user=root")


@pytest.fixture
def slurm(slurm_daemons: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestCluster]:
    """The SLURM for one test."""
    with _for_clients(slurm_daemons, monkeypatch) as cluster:
        yield cluster


@pytest.fixture
def slurm_without_accounts(
    slurm_daemons_without_accounts: TestCluster, monkeypatch: pytest.MonkeyPatch
) -> Iterator[TestCluster]:
    """The SLURM without accounting, for one test."""
    with _for_clients(slurm_daemons_without_accounts, monkeypatch) as cluster:
        yield cluster


@pytest.fixture
def fake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSlurm:
    """Mock SLURM commands, first on the PATH."""
    (tmp_path / "bin").mkdir()
    slurm = FakeSlurm(tmp_path / "bin")
    slurm.install()
    slurm.set_output("scontrol", "MaxArraySize            = 4\n")
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(scheduler, "PAUSE_SECONDS", 0)
    monkeypatch.setattr("llama_c4.launch.slurm.requeue.PAUSE_SECONDS", 0)
    return slurm
