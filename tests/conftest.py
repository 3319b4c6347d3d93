"""Fixtures that every test may use.

No module imports what starts processes: a fixture that is imported there is another one, and starts them again.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.fake_runs import outputs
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

# The same examples everywhere, and none of them against the clock.
settings.register_profile("everywhere", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("everywhere")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--update-golden", action="store_true", help="write the golden numbers anew; say why in the commit"
    )


def pytest_configure() -> None:
    """A shell starts what runs in its background deaf to Ctrl-C, and the processes of the tests would inherit that."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for name in [name for name in os.environ if name.startswith("WANDB_")]:
        del os.environ[name]  # a developer's WANDB_MODE would upload every test run


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Where processes take one file after another, those with slow tests come first: all end at about the same time."""
    if hasattr(config, "workerinput"):
        slow = {item.path for item in items if item.get_closest_marker("slow")}
        items.sort(key=lambda item: item.path not in slow)


@pytest.fixture(scope="session")
def shared() -> Path:
    """The folder of real data and tools beside the checkout; where it is missing, the test is skipped."""
    place = Path(os.environ.get("LLAMA_C4_SHARED", ROOT.parent / "shared"))
    if not place.is_dir():
        pytest.skip(f"needs the shared data folder; none at {place} (set LLAMA_C4_SHARED)")
    return place


@pytest.fixture(scope="session")
def warm() -> Iterator[WarmStart]:
    """Starts commands as processes without their seconds of imports."""
    with WarmStart() as warm:
        yield warm


@pytest.fixture(scope="session")
def micro_cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The prepared token cache of the micro run; made once."""
    from llama_c4.api.preparation import run_preparation
    from llama_c4.config.compose import compose_config
    from tests.end_to_end.conftest import BUDGET, DATA, SHAPE

    place = tmp_path_factory.mktemp("caches") / "markov"
    assert run_preparation(compose_config([*SHAPE, *DATA, *BUDGET, f"data.cache_dir={place}"]), verify=False) == 0
    return place


@pytest.fixture
def wandb_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[WandbServer]:
    """A server on this machine that this process and its children take for W&B's."""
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
def _one_thread_and_clean_determinism() -> object:
    """One torch thread in a test, and the framework's deterministic switch as it was before."""
    import torch

    threads, deterministic = torch.get_num_threads(), torch.are_deterministic_algorithms_enabled()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)
    if torch.are_deterministic_algorithms_enabled() != deterministic:
        torch.use_deterministic_algorithms(deterministic)
