"""Fixtures shared by all tests.

Do not import a fixture that starts processes into a test module: pytest would treat it as a second fixture and start
the processes again.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.emulated_gpu.machine import LIBRARY, EmulatedGpus
from tests.fake_runs import outputs
from tests.hub_guard import forbid_remote_requests
from tests.launch.slurm.fixtures import (
    slurm,
    slurm_daemons,
    slurm_daemons_without_accounts,
    slurm_without_accounts,
)
from tests.metrics.wandb.server import WandbServer
from tests.warm_start import WarmStart

__all__ = ["outputs", "slurm", "slurm_daemons", "slurm_daemons_without_accounts", "slurm_without_accounts"]  # fixtures

ROOT = Path(__file__).resolve().parents[1]

# Hypothesis uses the same examples on every machine, without time limits.
settings.register_profile("everywhere", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("everywhere")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--update-golden", action="store_true", help="regenerate the golden values; explain why in the commit"
    )


def pytest_configure() -> None:
    """Restore SIGINT, which shells ignore in background jobs, and clear the W&B environment variables."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for name in [name for name in os.environ if name.startswith("WANDB_")]:
        del os.environ[name]  # a developer's WANDB_MODE would upload every test run


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Under xdist, schedule files with slow tests first, so that the workers finish at about the same time."""
    if hasattr(config, "workerinput"):
        slow = {item.path for item in items if item.get_closest_marker("slow")}
        items.sort(key=lambda item: item.path not in slow)


@pytest.fixture(scope="session")
def shared() -> Path:
    """The folder of real data and tools next to the checkout. Skips the test if it is missing."""
    path = Path(os.environ.get("LLAMA_C4_SHARED", ROOT.parent / "shared"))
    if not path.is_dir():
        pytest.skip(f"needs the shared data folder; none at {path} (set LLAMA_C4_SHARED)")
    return path


@pytest.fixture(scope="session")
def warm() -> Iterator[WarmStart]:
    """A fork server that starts commands without the import time."""
    with WarmStart() as warm:
        yield warm


@pytest.fixture(scope="session")
def emulated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmulatedGpus]:
    """A fork server like `warm`, whose commands run on emulated GPUs. Skips the test unless they are built."""
    if not LIBRARY.exists():
        pytest.skip("needs the emulated GPU: make null-device")
    with EmulatedGpus(tmp_path_factory.mktemp("emulated")) as emulated:
        yield emulated


@pytest.fixture(scope="session")
def micro_cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The token cache of the micro run, prepared once per session."""
    from llama_c4.api.preparation import run_preparation
    from llama_c4.config.compose import compose_config
    from tests.end_to_end.conftest import BUDGET, DATA, SHAPE

    path = tmp_path_factory.mktemp("caches") / "markov"
    assert run_preparation(compose_config([*SHAPE, *DATA, *BUDGET, f"data.cache_dir={path}"]), verify=False) == 0
    return path


@pytest.fixture
def wandb_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[WandbServer]:
    """A local mock W&B server, used by this process and its children."""
    with WandbServer() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("WANDB_BASE_URL", server.url)
        monkeypatch.setenv("WANDB_API_KEY", "0" * 40)
        monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("HOME", str(tmp_path))
        yield server
        server.shutdown()


@pytest.fixture(autouse=True)
def _fast_tests_stay_offline(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test that is not marked slow if it contacts the Hugging Face Hub from this process."""
    with nullcontext() if request.node.get_closest_marker("slow") else forbid_remote_requests():
        yield


@pytest.fixture(autouse=True)
def _one_thread_and_clean_determinism() -> object:
    """Run each test with one torch thread, and restore torch's deterministic mode afterwards."""
    import torch

    threads, deterministic = torch.get_num_threads(), torch.are_deterministic_algorithms_enabled()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)
    if torch.are_deterministic_algorithms_enabled() != deterministic:
        torch.use_deterministic_algorithms(deterministic)
