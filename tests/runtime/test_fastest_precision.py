"""`runtime=fast` selects bfloat16 exactly on machines that multiply it faster."""

from types import SimpleNamespace

import pytest
import torch

from llama_c4.optim.build import RULES
from llama_c4.results.runs import pooling
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.runtime.hardware import matmul
from llama_c4.runtime.process_state import restore_process_state


@pytest.mark.slow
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
    rule = RULES[config.optim.name](config.optim)
    result = rule.orthogonalize(matrices, rule.read_options())
    assert torch.equal(result.float(), result.bfloat16().float()) == (expected == "bfloat16")


@pytest.mark.parametrize("choice", ["auto", "fastest"])
@pytest.mark.parametrize(("second", "num_warnings"), [("float32", 0), ("bfloat16", 1)])
def test_runs_that_resolved_the_precision_differently_get_a_warning(monkeypatch, choice, second, num_warnings):
    for other_check in ("list_code_warnings", "_list_branch_warnings"):
        monkeypatch.setattr(pooling, other_check, lambda runs: [])
    common = {"settings": {"runtime.precision": choice}, "is_stopped_early": False, "parameters_with_edit": None}
    runs = [
        SimpleNamespace(name=name, environment={"precision": precision}, **common)
        for name, precision in (("a", "float32"), ("b", second))
    ]
    expected = f"runtime.precision={choice} resolved to float32 (a) and bfloat16 (b)"
    assert [warning.partition(";")[0] for warning in pooling.list_pooling_warnings(runs)] == [expected] * num_warnings
