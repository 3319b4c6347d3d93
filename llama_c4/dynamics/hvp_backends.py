"""Backends for Hessian-vector products (HVPs), selected by `dynamics.hessian`: exact or finite differences.

Exact HVPs are accurate to the precision of the weights but keep the gradient's autograd graph in memory. Finite
differences use the fused kernels and activation checkpointing of training, and need only the memory of a gradient. See
`hvp` for their error.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from llama_c4.config.schema import HessianForm
from llama_c4.dynamics.hvp import DoubleBackward, FiniteDifferences
from llama_c4.dynamics.twice_differentiable import native_recurrent_layers, twice_differentiable
from llama_c4.model.language_model import LanguageModel
from llama_c4.runtime.torch_modes import full_precision

Hessian = DoubleBackward | FiniteDifferences
HVP_BACKENDS: Mapping[HessianForm, type[Hessian]] = {"exact": DoubleBackward, "finite_differences": FiniteDifferences}


@contextmanager
def use_hvp_backend(backend: HessianForm, model: LanguageModel) -> Iterator[None]:
    """Temporarily configure a model for an HVP backend. Both backends disable autocast and TF32."""
    context = twice_differentiable(model) if backend == "exact" else full_precision(model.device)
    with native_recurrent_layers(model), context:
        yield
