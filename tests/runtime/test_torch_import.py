"""The environment that is set up before torch is imported."""

import os
import subprocess
import sys

import pytest

from llama_c4.runtime.torch_import import OPENMP_SPIN_COUNT

SCRIPT = """
import os
from llama_c4.runtime.torch_import import fast_torch_import
with fast_torch_import():
    print(os.environ.get("GOMP_SPINCOUNT"))
"""


@pytest.mark.parametrize(
    ("variables", "spins"),
    [({}, str(OPENMP_SPIN_COUNT)), ({"GOMP_SPINCOUNT": "7"}, "7"), ({"OMP_WAIT_POLICY": "active"}, "None")],
)
def test_spin_count_is_lowered_unless_the_environment_sets_a_policy(variables, spins):
    clean = {key: value for key, value in os.environ.items() if key not in ("GOMP_SPINCOUNT", "OMP_WAIT_POLICY")}
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], env=clean | variables, capture_output=True, text=True, check=True
    )
    assert done.stdout.strip() == spins
