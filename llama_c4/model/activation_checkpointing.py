"""Activation checkpointing whose recomputation repeats the forward pass exactly.

torch restores only its own random number generators. A user's layer may also draw from Python's or NumPy's, or update a
buffer, which would otherwise happen a second time in backward.
"""

import random
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.func import functional_call
from torch.utils.checkpoint import checkpoint

from llama_c4.model.double_backward.linear import build_checkpoint_contexts
from llama_c4.model.ops.linear import is_transformed
from llama_c4.runtime.torch_modes import BufferSnapshot


def call_with_checkpointing[Result](function: Callable[..., Result], *args: object, is_pure: bool) -> Result:
    """Call a module or function, and recompute its activations in backward instead of saving them.

    Args:
        is_pure: The function draws no random numbers and changes no state, so nothing has to be restored.
    """
    # context_fn is needed only for double backward, which torch.compile does not support. Omit it when compiling,
    # because it would be interpreted as a selective checkpointing policy.
    options: dict[str, Any] = {}
    module = function if isinstance(function, nn.Module) else None
    if not torch.compiler.is_compiling():
        if is_transformed():  # torch.func does not support checkpointing
            return function(*args)
        options["context_fn"] = build_checkpoint_contexts
        if module is not None:
            # Bind the weights: a caller's `functional_call` will have swapped them back by the time of backward.
            function = partial(functional_call, module, dict(module.named_parameters()))
            args = (args,)
    if not is_pure:
        function = _make_repeatable(function, module)
    result: Result = checkpoint(function, *args, use_reentrant=False, preserve_rng_state=not is_pure, **options)
    return result


def _make_repeatable[Result](function: Callable[..., Result], module: nn.Module | None) -> Callable[..., Result]:
    """Wrap a function so that later calls start from the state that the first call had, and leave no trace."""
    initial_state: _StateSnapshot | None = None

    def call(*args: object) -> Result:
        nonlocal initial_state
        # A compiled graph has its own recomputation. After a graph break, torch calls this function eagerly.
        if torch.compiler.is_compiling():
            return function(*args)
        if initial_state is None:
            initial_state = _StateSnapshot(module)
            return function(*args)
        current_state = _StateSnapshot(module)
        initial_state.restore()
        try:
            return function(*args)
        finally:
            current_state.restore()

    return call


class _StateSnapshot:
    """The state of Python's and NumPy's global generators, and the buffers of a module."""

    def __init__(self, module: nn.Module | None) -> None:
        self._python_state = random.getstate()
        self._numpy_state = np.random.get_state()  # noqa: NPY002 (user code may use the global generator)
        self._buffers = None if module is None else BufferSnapshot(module)

    def restore(self) -> None:
        random.setstate(self._python_state)
        np.random.set_state(self._numpy_state)  # noqa: NPY002
        if self._buffers is not None:
            self._buffers.restore()
