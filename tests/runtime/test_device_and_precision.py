"""The settings that `build_runtime` resolves, applies and rejects."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import llama_c4
from llama_c4.config.errors import ConfigError
from llama_c4.log import log_once
from llama_c4.runtime import device_and_precision
from llama_c4.runtime.code_version import compute_source_sha256
from llama_c4.runtime.device_and_precision import build_runtime, count_usable_threads
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.runtime.environment_record import _read_versions, describe_environment
from llama_c4.runtime.process_state import restore_process_state
from tests.runtime.configs import config
from tests.tiny_training import tiny_runtime


@pytest.fixture(autouse=True)
def _environment_as_before() -> Iterator[None]:
    before = dict(os.environ)
    yield
    for name in os.environ.keys() - before.keys():
        del os.environ[name]


def test_auto_on_cpu_is_eager_float32_without_autocast() -> None:
    runtime = build_runtime(config())
    assert (runtime.device.type, runtime.precision, runtime.compile_mode) == ("cpu", "float32", None)
    assert (runtime.ranks.rank, runtime.ranks.size) == (0, 1)
    with runtime.autocast():
        assert not torch.is_autocast_enabled("cpu")


@pytest.mark.parametrize(
    ("precision", "param_dtype", "product_dtype"),
    [
        ("float32", torch.float32, torch.float32),
        ("bfloat16", torch.float32, torch.bfloat16),
        ("float64", torch.float64, torch.float64),
    ],
)
def test_precision_sets_matmul_dtype_and_keeps_full_precision_parameters(
    precision: str, param_dtype: torch.dtype, product_dtype: torch.dtype
) -> None:
    runtime = build_runtime(config(precision=precision))
    assert runtime.param_dtype == param_dtype
    x = torch.ones(2, 2, dtype=runtime.param_dtype)
    with runtime.autocast():
        assert (x @ x).dtype == product_dtype


@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a machine without CUDA")
def test_missing_cuda_is_rejected_with_hint() -> None:
    with pytest.raises(ConfigError, match=r"runtime.device=cuda, but torch .* set runtime.device=cpu"):
        build_runtime(config(device="cuda"))
    with pytest.raises(ConfigError, match=r"no CUDA device.*runtime.cuda_graph=false"):
        build_runtime(config(device="auto", cuda_graph=True))
    assert build_runtime(config(device="auto")).device.type == "cpu"


def test_only_an_optimizer_with_parameters_off_the_cpu_opens_a_visible_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    def open_stream() -> None:
        raise RuntimeError("busy or unavailable")

    def step(device: str) -> torch.Tensor:
        weight = torch.zeros(1, device=device, requires_grad=True)
        weight.grad = torch.ones_like(weight)
        torch.optim.AdamW([weight], lr=0.5).step()
        return weight

    step("cpu")  # imports the compiler before the GPU appears
    methods = dict(vars(torch.optim.Optimizer))
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "current_stream", open_stream)
    with restore_process_state():
        build_runtime(config(device="cpu"))
        assert step("cpu").item() == pytest.approx(-0.5)
        with pytest.raises(RuntimeError, match="busy"):
            step("meta")
    assert vars(torch.optim.Optimizer) == methods


def test_a_cpu_run_warns_if_torch_has_renamed_its_capture_check(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    name = "_accelerator_graph_capture_health_check"
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: torch.device("cuda"))
    monkeypatch.delattr(torch.optim.Optimizer, name)
    log_once.cache_clear()
    assert build_runtime(config(device="cpu")).device.type == "cpu"
    assert name in caplog.text


def test_threads_are_set_and_null_takes_the_usable_cores() -> None:
    assert build_runtime(config(threads=3)).threads == 3 == torch.get_num_threads()
    assert build_runtime(config(threads=None)).threads == count_usable_threads() == torch.get_num_threads()


def test_threads_follow_omp_num_threads_up_to_the_core_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llama_c4.runtime.device_and_precision.count_usable_cores", lambda: 8)
    for text, expected in (("2", 2), ("4,2", 4), ("99", 8), ("", 8), ("0", 1)):
        monkeypatch.setenv("OMP_NUM_THREADS", text)
        assert count_usable_threads() == expected


def test_deterministic_mode_is_enabled_and_disabled() -> None:
    runtime = build_runtime(config(deterministic=True))
    assert torch.are_deterministic_algorithms_enabled() and not torch.is_deterministic_algorithms_warn_only_enabled()
    assert not torch.backends.cudnn.benchmark
    assert runtime.optimizer_kernel == "plain"
    build_runtime(config())
    assert not torch.are_deterministic_algorithms_enabled()


@pytest.mark.parametrize(
    ("num_visible", "uuids", "expected"), [(2, "ab", "cuda:1"), (1, "ab", "cuda:0"), (1, "aa", None)]
)
def test_rank_takes_a_gpu_of_its_own(
    num_visible: int, uuids: str, expected: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With `srun --gpus-per-task=1`, each rank sees one GPU, but not the same GPU."""
    monkeypatch.setattr(device_and_precision, "resolve_device_type", torch.device)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: num_visible)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: SimpleNamespace(uuid=uuids[1]))
    ranks = Ranks()
    ranks.rank, ranks.local_rank, ranks.size, ranks.hosts = 1, 1, 2, ["node", "node"]
    monkeypatch.setattr(ranks, "all_equal", lambda number: True)
    monkeypatch.setattr(ranks, "gather", lambda uuid: [uuids[0], uuid])
    if expected is None:
        with pytest.raises(ConfigError, match="2 processes on node need one GPU each, but the GPU count is 1"):
            device_and_precision._resolve_device("cuda", ranks)
    else:
        assert str(device_and_precision._resolve_device("cuda", ranks)) == expected


@pytest.mark.parametrize(
    ("num_visible", "hosts", "warns"), [(1, ["a", "a"], True), (2, ["a", "a"], False), (1, ["a", "b"], False)]
)
def test_ranks_of_one_host_that_see_one_gpu_each_get_a_warning(
    num_visible: int, hosts: list[str], warns: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(device_and_precision, "resolve_device_type", torch.device)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: num_visible)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: SimpleNamespace(uuid="first"))
    ranks = Ranks()
    ranks.size, ranks.local_size, ranks.hosts = 2, hosts.count("a"), hosts
    monkeypatch.setattr(ranks, "all_equal", lambda number: True)
    monkeypatch.setattr(ranks, "gather", lambda uuid: [uuid, "second"])
    log_once.cache_clear()
    device_and_precision._resolve_device("cuda", ranks)
    assert ["--gpus-per-node=2" in text and "--gpu-bind=none" in text for text in caplog.messages] == [True] * warns


def test_nondeterministic_operation_raises_in_deterministic_mode() -> None:
    build_runtime(config(deterministic=True))
    with pytest.raises(RuntimeError, match="deterministic"):
        torch.zeros(4).put_(torch.tensor([0, 0]), torch.ones(2), accumulate=False)


def test_compile_is_enabled_and_keeps_the_user_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", "/somewhere/shared")
    runtime = build_runtime(config(compile=True, compile_mode="max-autotune-no-cudagraphs"))
    assert runtime.compile_mode == "max-autotune-no-cudagraphs"
    assert os.environ["TORCHINDUCTOR_CACHE_DIR"] == "/somewhere/shared"


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/clear_refs").exists(), reason="Linux")
def test_peak_memory_of_a_cpu_process_rises_and_falls_after_a_reset(warm_python: Path) -> None:
    # Use a subprocess: if an earlier test made the heap retain freed pages, the peak would not fall.
    code = (
        "import torch\n"
        "from llama_c4.runtime.hardware.memory import read_peak_memory as peak, reset_peak_memory as reset\n"
        "cpu = torch.device('cpu')\nblock = torch.ones(2**25)\nhigh = peak(cpu)\ndel block\n"
        "print(high, peak(cpu) if reset(cpu) else 0)\n"
        # An earlier run leaves a cycle of tensors in a heap that retains freed pages.
        "from llama_c4.runtime.hardware import cpu_tuning, memory\n"
        "cpu_tuning.configure_allocator('auto', on_cpu=True)\nmemory.release_host_memory()\n"
        "cycle = [torch.ones(2**25)]\ncycle.append(cycle)\ndel cycle\nmemory.release_host_memory()\n"
        "print(peak(cpu) if reset(cpu) else 0)"
    )
    done = subprocess.run([warm_python, "-c", code], capture_output=True, text=True, check=True)
    high, low, after_release = map(int, done.stdout.split())
    assert high >= 2**27 and low < high
    assert after_release < low + 2**26


def test_environment_is_plain_json_with_versions_hardware_source_and_no_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_API_KEY", "se-cr-et")
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    monkeypatch.setenv("SLURM_JWT", "to-k-en")
    described = describe_environment(tiny_runtime(threads=3))
    text = json.dumps(described, allow_nan=False)
    assert "se-cr-et" not in text and "to-k-en" not in text
    assert described["slurm"]["SLURM_JOB_ID"] == "4711" and described["threads"] == 3
    assert described["hardware"]["cores"] >= 1
    # torch adds its build, which not every wheel has in its name: 2.13.0+cu130
    assert described["versions"]["torch"].split("+")[0] == torch.__version__.split("+")[0]
    assert described["hardware"]["memory_bytes"] > 2**28 and described["source_sha256"] == compute_source_sha256()


def test_git_state_is_known_only_in_a_checkout(tmp_path: Path) -> None:
    from llama_c4.runtime.code_version import read_git_state

    assert read_git_state(tmp_path) is None
    settings = ("user.name=n", "user.email=e@example.org", "commit.gpgsign=false")
    git = ["git", "-C", str(tmp_path), *(arg for setting in settings for arg in ("-c", setting))]
    subprocess.run([*git, "init", "-q"], check=True)
    (tmp_path / "datei ü.py").write_text("1")
    subprocess.run([*git, "add", "."], check=True)
    subprocess.run([*git, "commit", "-q", "-m", "one"], check=True)
    clean = read_git_state(tmp_path)
    assert clean is not None and len(clean["commit"]) == 40 and clean["dirty"] is False
    (tmp_path / "datei ü.py").write_text("2")
    assert read_git_state(tmp_path) == {"commit": clean["commit"], "dirty": True}


@pytest.mark.parametrize("variables", [{}, {"CUBLAS_WORKSPACE_CONFIG": ":32768:2"}])
def test_deterministic_mode_is_accepted_after_cuda_has_started(
    variables: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", variables.copy())
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    with restore_process_state():
        device_and_precision.configure_determinism(True)
        assert torch.are_deterministic_algorithms_enabled()
        assert os.environ == variables


def test_recorded_version_is_that_of_the_code_not_of_its_installation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.metadata.version", lambda distribution: "0.1.0")
    versions = _read_versions()
    assert (versions["llama-c4"], versions["numpy"]) == (llama_c4.__version__, "0.1.0")
