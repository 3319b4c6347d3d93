"""A bfloat16 run on a GPU warns once about the time that orthogonalizing in float32 costs."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from llama_c4.log import log_once
from llama_c4.model.family import get_family
from llama_c4.optim.build import build_optimizer
from llama_c4.run.checks.orthogonalization_cost import count_orthogonalization_flops, warn_of_float32_orthogonalization
from llama_c4.run.compose import compose_config

pytestmark = pytest.mark.slow


def start(overrides: str, folder: Path, *, device: str = "cuda", precision: str = "bfloat16") -> None:
    runtime: Any = SimpleNamespace(device=torch.device(device), precision=precision)
    warn_of_float32_orthogonalization(compose_config(overrides.split()), runtime, folder)


def test_flops_are_those_of_a_real_step() -> None:
    config = compose_config(["model=tiny", "optim=anvil"])
    model = get_family(config.model).build(seed=0)
    optimizer = build_optimizer(config.optim, model, kernel="auto")
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    with FlopCounterMode(display=False) as counter:
        optimizer.step()
    assert count_orthogonalization_flops(config) == counter.get_total_flops()


def test_only_a_costly_default_warns_and_only_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    log_once.cache_clear()
    muon = "model=90m recipe=modern"
    start("model=tiny recipe=modern", tmp_path)
    start(muon, tmp_path, device="cpu")
    start(muon, tmp_path, precision="float32")
    for override in ("runtime.precision=fastest", "optim.orthogonalize_in=float32", "training.batch_tokens=1048576"):
        start(f"{muon} {override}", tmp_path)
    assert caplog.messages == []

    start(muon, tmp_path)
    start(f"{muon} optim.lr=0.01", tmp_path)
    (warning,) = caplog.messages
    # 1.17 TFLOP at 67 TFLOP/s take 17.4 ms, and a published update of 32,768 tokens takes 64.4 ms.
    assert "27%" in warning and "runtime.precision=fastest" in warning
