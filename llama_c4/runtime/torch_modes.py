"""Contexts that change a model's or torch's modes and restore them afterwards."""

import copy
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import nn

from llama_c4.runtime.seeding import get_rng_state, restore_rng_state
from llama_c4.runtime.torch_internals import SkipIfMissing


@contextmanager
def preserve_state(model: nn.Module) -> Iterator[None]:
    """Run the block in eval mode without gradients, then restore modes, buffers and the global RNG state."""
    modes = [(module, module.training) for module in (model, *model.modules())]
    state = get_rng_state()
    try:
        model.eval()
        # Not inference_mode: tensors that the model caches in that mode could not be used in training afterwards.
        with preserve_buffers(model), torch.no_grad():
            yield
    finally:
        for module, training in modes:
            module.training = training
        restore_rng_state(state)


@contextmanager
def preserve_buffers(model: nn.Module) -> Iterator[None]:
    """Restore the model's persistent buffers and extra state after the block."""
    snapshot = BufferSnapshot(model)
    try:
        yield
    finally:
        snapshot.restore()


class BufferSnapshot:
    """A copy of a model's persistent buffers and extra state.

    Non-persistent buffers are left alone: they are usually caches, which must stay consistent with other attributes.
    """

    def __init__(self, model: nn.Module) -> None:
        self._buffers = []
        self._extra_states = []
        for module in model.modules():
            for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
                if _is_persistent(module, name):
                    self._buffers.append((module, name, buffer, buffer.detach().clone()))
            if type(module).get_extra_state is not nn.Module.get_extra_state:
                self._extra_states.append((module, copy.deepcopy(module.get_extra_state())))

    def restore(self) -> None:
        """Give the model the copied values. This can be repeated."""
        for module, name, buffer, value in self._buffers:
            buffer.data.copy_(value)  # through `data`, so that autograd graphs that saved the buffer stay valid
            setattr(module, name, buffer)
        for module, extra_state in self._extra_states:
            module.set_extra_state(copy.deepcopy(extra_state))


def _is_persistent(module: nn.Module, buffer_name: str) -> bool:
    with SkipIfMissing():
        return buffer_name not in module._non_persistent_buffers_set
    return buffer_name in module.state_dict()


@contextmanager
def full_precision(device: torch.device) -> Iterator[None]:
    """Disable autocast and TF32, so that matmuls run in the precision of their operands."""
    with torch.autocast(device.type, enabled=False), disable_tf32():
        yield


@contextmanager
def disable_tf32() -> Iterator[None]:
    """Disable TF32 in matmuls, even with TORCH_ALLOW_TF32_CUBLAS_OVERRIDE=1, which only sets torch's initial flags.

    torch has two interfaces for TF32: `fp32_precision` per backend, and the older `set_float32_matmul_precision`. Both
    are set and restored, because reading the older one raises an error while they disagree.
    """
    backends: list[Any] = [torch.backends.cuda.matmul, torch.backends.mkldnn.matmul]  # type: ignore[attr-defined]
    backend_precisions = [backend.fp32_precision for backend in backends]
    for backend in backends:
        backend.fp32_precision = "ieee"
    precision = torch.get_float32_matmul_precision()
    try:
        torch.set_float32_matmul_precision("highest")
        yield
    finally:
        torch.set_float32_matmul_precision(precision)
        for backend, backend_precision in zip(backends, backend_precisions, strict=True):
            restore_fp32_precision(backend, backend_precision)


def restore_fp32_precision(backend: Any, precision: str) -> None:
    """Restore a backend's flag. It inherits from `torch.backends.fp32_precision` again, unless that value differs."""
    backend.fp32_precision = "none"
    if backend.fp32_precision != precision:
        backend.fp32_precision = precision


@contextmanager
def default_torch_modes() -> Iterator[None]:
    """Run the block with gradients on, autocast off, and float32 and the CPU as defaults, whatever is set outside."""
    dtype = torch.get_default_dtype()
    with (
        torch.inference_mode(False),
        torch.enable_grad(),
        torch.autocast("cpu", enabled=False),
        torch.autocast("cuda", enabled=False) if torch.is_autocast_enabled("cuda") else nullcontext(),
        torch.device("cpu") if torch.get_default_device().type != "cpu" else nullcontext(),  # it slows every operator
    ):
        # autocast caches cast weights until its outermost context ends, even a disabled one. Hide the enclosing
        # contexts, or every forward pass would use the weights of the first.
        depth = 1
        while torch.autocast_decrement_nesting() > 0:
            depth += 1
        try:
            torch.set_default_dtype(torch.float32)
            yield
        finally:
            torch.set_default_dtype(dtype)
            for _ in range(depth):
                torch.autocast_increment_nesting()
