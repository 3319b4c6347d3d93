"""The two ways to Hessian products, by `dynamics.hessian`: exact ones, or differences of gradients.

Exact products are as good as the precision of the weights, and hold the graph of a gradient. Differences take the model
with the fused and recomputed parts with which it trains, in the memory of a gradient; `finite_differences` tells their
error.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from llama_c4.config.schema import HessianForm
from llama_c4.dynamics.finite_differences import FiniteDifferences
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.twice_differentiable import twice_differentiable
from llama_c4.model.language_model import LanguageModel
from llama_c4.runtime.torch_modes import full_precision

Hessian = DoubleBackward | FiniteDifferences
HESSIANS: Mapping[HessianForm, type[Hessian]] = {"exact": DoubleBackward, "finite_differences": FiniteDifferences}


@contextmanager
def measured_by(form: HessianForm, model: LanguageModel) -> Iterator[None]:
    """Lend a model what such products take; either way it computes without autocast and TF32."""
    with twice_differentiable(model) if form == "exact" else full_precision(next(model.parameters()).device):
        yield
