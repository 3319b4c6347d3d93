"""Fixtures shared by all tests.

Do not import a fixture that starts processes into a test module: pytest would treat it as a second fixture and start
the processes again.
"""

import gc
import logging
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import HealthCheck, settings

from llama_c4.runtime.stop_signals import STOP_SIGNALS
from tests.built_wheel import wheel
from tests.checkout import ROOT
from tests.emulated_gpu.machine import EmulatedGpus
from tests.fake_runs import outputs
from tests.hub_guard import forbid_remote_requests
from tests.launch.slurm.fixtures import (
    fake,
    slurm,
    slurm_daemons,
    slurm_daemons_without_accounts,
    slurm_without_accounts,
)
from tests.micro_run import BUDGET, DATA, SHAPE
from tests.package_state import forget_served_runs, hide_edits
from tests.shared_merges import share_merges
from tests.shortcuts import take_shortcuts
from tests.storage.metrics.wandb.server import WandbServer
from tests.warm_start import GC_THRESHOLD, WarmStart

# Fixtures that other modules define.
__all__ = [
    "fake",
    "outputs",
    "slurm",
    "slurm_daemons",
    "slurm_daemons_without_accounts",
    "slurm_without_accounts",
    "wheel",
]


# pytest shows the values of a failed assertion only in test modules, conftest files and the modules listed here.
pytest.register_assert_rewrite(
    "tests.end_to_end.packed.on_ranks",
    "tests.end_to_end.resume.fork_server",
    "tests.end_to_end.sources.runs",
    "tests.end_to_end.training.dynamics_comparison",
    "tests.end_to_end.training.micro_speedrun",
    "tests.end_to_end.training.two_ranks",
    "tests.results.compare_command",
)

# Hypothesis uses the same examples on every machine, without time limits.
settings.register_profile("everywhere", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("everywhere")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--update-golden", action="store_true", help="regenerate the golden values; explain why in the commit"
    )
    parser.addoption(
        "--all-pairs",
        type=int,
        metavar="SEED",
        help="test all pairs of features in tests/combinations, not a selection",
    )


def pytest_configure() -> None:
    """Restore SIGINT, which shells ignore in background jobs, set the environment, and collect garbage rarely."""
    gc.set_threshold(GC_THRESHOLD)
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for name in [name for name in os.environ if name.startswith("WANDB_")]:
        del os.environ[name]  # a developer's WANDB_MODE would upload every test run
    # Otherwise huggingface_hub precedes a process's first request with another, which a mock Hub does not expect.
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
    # huggingface_hub reads this on import. A huge inherited value would overflow in httpcore2, and fail every request.
    os.environ["HF_HUB_ETAG_TIMEOUT"] = "300"
    # Otherwise each process that compiles starts further interpreters: a pool of workers, and a check per vector ISA.
    os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", "1")
    os.environ.setdefault("TORCHINDUCTOR_VEC_ISA_OK", "1")


def pytest_itemcollected(item: pytest.Function) -> None:
    """Mark the tests that use the `shared` fixture, directly or through another fixture, and the release tier."""
    if item.get_closest_marker("release"):
        item.add_marker(pytest.mark.slow)
    if "shared" in item.fixturenames:
        item.add_marker(pytest.mark.external_data)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Under xdist, schedule short files last, so that the workers finish at about the same time."""
    if hasattr(config, "workerinput"):
        slow = {item.path for item in items if item.get_closest_marker("slow")}
        items.sort(key=lambda item: (item.path not in slow, item.nodeid.startswith("tests/results")))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    """Extend `--dist loadfile` to give related files to one worker.

    The SLURM tests mostly wait, so the cores would idle if several workers ran them at once, and they share a cluster.
    The emulated GPU's tests share a fork server, reference runs and compiled kernels.
    """
    from xdist.scheduler import LoadFileScheduling

    class Scheduling(LoadFileScheduling):
        def _split_scope(self, nodeid: str) -> str:
            shared_scopes = (scope for scope in ("slurm", "tests/emulated_gpu") if scope in nodeid)
            return next(shared_scopes, super()._split_scope(nodeid))

    return Scheduling(config, log) if config.getvalue("dist") == "loadfile" else None


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Omit the durations after a failure, so that the output ends with the failure."""
    if session.testsfailed:
        session.config.option.durations = None


def pytest_collection_finish() -> None:
    """Exclude the imported modules and the collected tests from garbage collection, which would scan them often."""
    gc.freeze()


def pytest_unconfigure() -> None:
    """Let the exit collect the frozen objects. Triton would print them as leaks."""
    gc.unfreeze()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip tests marked `cuda` if torch sees no GPU. `emulated_gpu/test_cuda_marker.py` then runs them."""
    import torch

    if item.get_closest_marker("cuda") and not torch.cuda.is_available():
        pytest.skip("needs a CUDA device")


@pytest.fixture(scope="session")
def shared() -> Path:
    """The folder whose `data/` holds the external data of CONTRIBUTING.md. Skips the test if it is missing."""
    path = Path(os.environ.get("LLAMA_C4_SHARED", ROOT.parent / "shared"))
    if not (path / "data").is_dir():
        pytest.skip(f"needs the external data in {path}/data; see CONTRIBUTING.md, or set LLAMA_C4_SHARED")
    return path


@pytest.fixture(autouse=True, scope="session")
def shared_merges(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Path:
    """The folder in which all workers and fork servers of this session cache Hydra's merged config files."""
    session_folder = tmp_path_factory.getbasetemp()
    if hasattr(pytestconfig, "workerinput"):  # each xdist worker has a subfolder
        session_folder = session_folder.parent
    folder = session_folder / "merges"
    folder.mkdir(exist_ok=True)
    share_merges(folder)
    return folder


@pytest.fixture(scope="session")
def warm(shared_merges: Path) -> Iterator[WarmStart]:
    """A fork server that starts commands without the import time."""
    with WarmStart(merges=shared_merges) as warm:
        yield warm


@pytest.fixture(scope="session")
def warm_python(warm: WarmStart) -> Path:
    """An executable that runs `-u -m MODULE` or `-c CODE` in the fork server."""
    return warm.build_python()


@pytest.fixture
def warm_jobs(warm_python: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run jobs in the fork server: those of this process, and the local jobs of commands that run in the server.

    They cannot be stopped by a signal.
    """
    monkeypatch.setenv("WARM_JOBS_PYTHON", str(warm_python))
    for module in ("local", "slurm.submitit_adapter"):
        monkeypatch.setattr(f"llama_c4.launch.{module}.sys", SimpleNamespace(executable=str(warm_python)))


@pytest.fixture
def warm_ranks(warm_python: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Spawn the ranks of `runtime.processes` in the fork server, for commands that run there. They get no signals."""
    monkeypatch.setenv("WARM_PYTHON", str(warm_python))


@pytest.fixture(scope="session")
def emulated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmulatedGpus]:
    """A fork server like `warm`, whose commands run on emulated GPUs. Skips the test unless they are built."""
    with EmulatedGpus(tmp_path_factory.mktemp("emulated")) as emulated:
        yield emulated


@pytest.fixture(scope="session")
def micro_cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The token cache of the micro run, prepared once per session."""
    from llama_c4.run.compose import compose_config
    from llama_c4.run.preparation import run_preparation

    path = tmp_path_factory.mktemp("caches") / "markov"
    assert run_preparation(compose_config([*SHAPE, *DATA, *BUDGET, f"data.cache_dir={path}"]), verify=False) == 0
    return path


@pytest.fixture
def wandb_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[WandbServer]:
    """A local mock W&B server, used by this process and its children."""
    with WandbServer() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("WANDB_BASE_URL", server.url)
        monkeypatch.setenv("WANDB_X_STATS_COREWEAVE_METADATA_BASE_URL", server.url)
        monkeypatch.setenv("WANDB_API_KEY", "0" * 40)
        monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("HOME", str(tmp_path))
        yield server
        server.shutdown()


@pytest.fixture(autouse=True)
def _restore_root_log_level():
    """Hydra's `--info` leaves the root logger at DEBUG, which would add records to the `caplog` of later tests."""
    level = logging.root.level
    yield
    logging.root.setLevel(level)


@pytest.fixture(autouse=True)
def _fast_tests_stay_offline(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test that is not marked slow if it contacts the Hugging Face Hub from this process."""
    with nullcontext() if request.node.get_closest_marker("slow") else forbid_remote_requests():
        yield


@pytest.fixture(autouse=True, scope="session")
def _shortcuts() -> None:
    take_shortcuts()


@pytest.fixture(autouse=True, scope="session")
def _clean_package(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        hide_edits(patch, tmp_path_factory.mktemp("package"))
        yield


@pytest.fixture(autouse=True, scope="module")
def _freeze_survivors() -> None:
    """Exclude what earlier files have left, mostly libraries, from the collection that a run with user code makes."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _collect_garbage() -> Iterator[None]:
    """Free a test's reference cycles before the next test. Only young objects are scanned, which is fast."""
    yield
    gc.collect(1)


@pytest.fixture(autouse=True)
def _forget_served_runs() -> None:
    """Let a test patch Llama as a new process would, whichever classes earlier tests have used."""
    forget_served_runs()


@pytest.fixture(autouse=True)
def _restore_stop_signals() -> Iterator[None]:
    """Restore the handlers: a stopped command ignores further signals, and later tests' children would inherit that."""
    handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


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
