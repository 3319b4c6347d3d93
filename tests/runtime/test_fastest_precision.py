"""`runtime=fast` selects bfloat16 exactly on machines that multiply it faster."""

import pytest
import torch

from llama_c4.optim.build import RULES
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.runtime.hardware import matmul
from llama_c4.runtime.process_state import restore_process_state


@pytest.mark.parametrize(
    ("overrides", "capability", "has_bfloat16", "expected"),
    [
        ("runtime=fast", "AVX512", True, "bfloat16"),
        ("runtime=fast optim=anvil", "AVX512", True, "bfloat16"),
        ("runtime=cpu runtime.precision=fastest", "AVX512", True, "bfloat16"),
        ("runtime=fast", "AVX512", False, "float32"),
        ("runtime=fast", "AVX2", True, "float32"),  # only converts
        ("runtime=fast runtime.precision=float32", "AVX512", True, "float32"),
        ("runtime=auto", "AVX512", True, "float32"),
        ("runtime=cpu", "AVX512", True, "float32"),
    ],
)
def test_model_and_newton_schulz_get_the_same_precision(monkeypatch, overrides, capability, has_bfloat16, expected):
    monkeypatch.setattr(matmul, "_CPU_MULTIPLIES_BFLOAT16", has_bfloat16)
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: capability)
    optim = [] if "optim=" in overrides else ["optim=muon"]
    config = compose_config(["model=tiny", "data=markov", "runtime.device=cpu", *optim, *overrides.split()])
    with restore_process_state():
        assert build_runtime(config.runtime).precision == expected
    matrices = torch.randn(1, 8, 8, generator=torch.Generator().manual_seed(0)) / 16
    result = RULES[config.optim.name](config.optim).orthogonalize(matrices)
    assert torch.equal(result.float(), result.bfloat16().float()) == (expected == "bfloat16")
