"""Contexts that change a model's or torch's modes and restore them afterwards."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import torch
from torch import nn

from llama_c4.runtime.seeding import get_rng_state, restore_rng_state


@contextmanager
def preserve_state(model: nn.Module) -> Iterator[None]:
    """Run the block in eval mode without gradients, then restore each module's mode and the global RNG state."""
    modes = [(module, module.training) for module in model.modules()]
    state = get_rng_state()
    try:
        model.eval()
        # Not inference_mode: tensors that the model caches in that mode could not be used in training afterwards.
        with torch.no_grad():
            yield
    finally:
        for module, training in modes:
            module.training = training
        restore_rng_state(state)


@contextmanager
def full_precision(device: torch.device) -> Iterator[None]:
    """Disable autocast and TF32, so that matmuls run in the precision of their operands."""
    precision = torch.get_float32_matmul_precision()
    with torch.autocast(device.type, enabled=False):
        try:
            torch.set_float32_matmul_precision("highest")
            yield
        finally:
            torch.set_float32_matmul_precision(precision)


@contextmanager
def default_torch_modes() -> Iterator[None]:
    """Run the block with gradients on, autocast off and float32 as default dtype, whatever the caller has set."""
    dtype = torch.get_default_dtype()
    with (
        torch.inference_mode(False),
        torch.enable_grad(),
        torch.autocast("cpu", enabled=False),
        torch.autocast("cuda", enabled=False) if torch.is_autocast_enabled("cuda") else nullcontext(),
    ):
        try:
            torch.set_default_dtype(torch.float32)
            yield
        finally:
            torch.set_default_dtype(dtype)
