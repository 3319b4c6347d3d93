"""What is set before torch is imported."""

import os
import subprocess
import sys

import pytest

from llama_c4.runtime.torch_import import SPINS

TOLD = """
import os
from llama_c4.runtime.torch_import import importing_torch
with importing_torch():
    print(os.environ.get("GOMP_SPINCOUNT"))
"""


@pytest.mark.parametrize(
    ("own", "spins"), [({}, str(SPINS)), ({"GOMP_SPINCOUNT": "7"}, "7"), ({"OMP_WAIT_POLICY": "active"}, "None")]
)
def test_threads_sleep_soon_unless_the_environment_says_how_they_wait(own, spins):
    clean = {key: value for key, value in os.environ.items() if key not in ("GOMP_SPINCOUNT", "OMP_WAIT_POLICY")}
    done = subprocess.run([sys.executable, "-c", TOLD], env=clean | own, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == spins
