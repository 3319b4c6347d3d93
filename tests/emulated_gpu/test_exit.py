"""A command ends quietly with the CUDA build of torch, which imports Triton even for a CPU run."""

import os
import subprocess
import sys

import pytest

from tests.emulated_gpu.machine import EmulatedGpus

pytestmark = [pytest.mark.emulated_gpu, pytest.mark.slow]

SCRIPT = """
import gc
from llama_c4.runtime.torch_import import fast_torch_import
with fast_torch_import():
    import triton
assert gc.get_freeze_count() > 0
"""


def test_triton_reports_no_leaks_after_a_fast_import(emulated: EmulatedGpus) -> None:
    environment = emulated.build_environment(os.environ)
    process = subprocess.run([sys.executable, "-c", SCRIPT], env=environment, capture_output=True, text=True)
    assert (process.returncode, process.stderr) == (0, "")
