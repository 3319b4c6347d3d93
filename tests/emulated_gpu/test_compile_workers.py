"""A stop signal to the process group, as from scancel, also reaches Inductor's compile workers."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.launch.job_arrays import wait_until
from tests.micro_run import micro_overrides
from tests.processes import has_ended

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.release]

SCRIPT = """
import os, signal, sys
from torch._inductor.async_compile import AsyncCompile
from llama_c4.trainer.sync import SyncEngine
from tests.emulated_gpu.counting import train_without_values

accumulate = SyncEngine.accumulate

def signal_and_accumulate(*args):
    AsyncCompile.wait_pool_ready(timeout=300)
    assert AsyncCompile.use_process_pool()
    os.killpg(0, signal.SIGTERM)
    return accumulate(*args)

SyncEngine.accumulate = signal_and_accumulate
sys.exit(train_without_values(sys.argv[1:]))
"""


def list_group(group):
    members = []
    for path in Path("/proc").glob("[0-9]*"):
        pid = int(path.name)
        with suppress(ProcessLookupError):
            if os.getpgid(pid) == group and not has_ended(pid):
                members.append(pid)
    return members


def test_a_compiling_run_saves_a_checkpoint_and_leaves_no_process(emulated, micro_cache, tmp_path):
    overrides = [*micro_overrides(micro_cache, tmp_path), "runtime.device=cuda", "runtime.compile=true"]
    variables = {"TORCHINDUCTOR_COMPILE_THREADS": "2", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "compiled")}
    environment = emulated.build_environment(os.environ) | variables
    process = subprocess.Popen([sys.executable, "-c", SCRIPT, *overrides], env=environment, start_new_session=True)
    try:
        assert process.wait(600) == 75
        wait_until(lambda: not list_group(process.pid))
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    assert list((tmp_path / "micro/rescue").glob("*.pt"))
