"""Temporarily switch a model to implementations that support second derivatives.

Fused attention, the chunked cross-entropy and the hand-written backward passes of RMSNorm and SwiGLU support only first
derivatives. The reference implementations compute the same function of the same weights (see docs/numerics.md) with
operations that support double backward.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import FlatLayout, dot, norm
from llama_c4.model.backends import Backend, build_backend
from llama_c4.model.double_backward.attention import double_backward_attention
from llama_c4.model.double_backward.swiglu import double_backward_swiglu
from llama_c4.model.language_model import LanguageModel
from llama_c4.runtime.seeding import make_generator
from llama_c4.runtime.torch_modes import full_precision

CHECK_SEQUENCE_LENGTH = 4
"""Sequence length of the self-check that `twice_differentiable` runs on entry."""

TOLERANCE = {torch.float32: 1e-3, torch.float64: 1e-9}
"""Relative tolerance of the self-check: well above rounding error, well below the effect of a missing term."""


@contextmanager
def twice_differentiable(model: LanguageModel) -> Iterator[LanguageModel]:
    """Switch a model in place to twice-differentiable implementations, and restore the originals on exit.

    Weights, gradients and random number generators are unchanged. Autocast and TF32 are disabled, because the curvature
    of a rounded loss does not approximate the true curvature. On entry, a self-check compares the loss of both
    implementations on a few tokens. It also checks u'Hv = v'Hu for two random directions, which fails if a second
    derivative is missing a term.

    Raises:
        ValueError: The model holds several replicas (simulated decentralized training).
        RuntimeError: The self-check failed. The original implementations are restored.
    """
    if model.num_workers is not None:
        raise ValueError(
            "curvature needs a single model, but this model holds several packed workers. Load the run with "
            "llama_c4.load(path) for the workers' mean, or with worker=K for one worker."
        )
    device, dtype = model.output_head.device, model.output_head.dtype
    # head_size matters only if an attention kernel is explicitly selected.
    backends = build_backend("reference", device=device, dtype=dtype, head_size=0)
    backends = backends._replace(
        attend=double_backward_attention, gate=lambda gate_up: double_backward_swiglu(*gate_up.chunk(2, dim=-1))
    )
    originals = [(module, _get_backends(module)) for module in model.modules() if _get_backends(module)]
    original_loss_backend = model.loss_impl
    with full_precision(device):
        original_loss = _compute_check_loss(model)
        try:
            model.loss_impl = "double_backward"
            for module, module_backends in originals:
                for name in module_backends:
                    setattr(module, name, getattr(backends, name))
            _check_second_derivatives(model, original_loss)
            yield model
        finally:
            model.loss_impl = original_loss_backend
            for module, module_backends in originals:
                for name, backend in module_backends.items():
                    setattr(module, name, backend)


def _get_backends(module: torch.nn.Module) -> dict[str, object]:
    """Return a module's backend attributes, which are named after the fields of `Backend`."""
    return {name: getattr(module, name) for name in Backend._fields if hasattr(module, name)}


def _sample_check_batch(model: LanguageModel) -> tuple[Tensor, Tensor]:
    length = min(CHECK_SEQUENCE_LENGTH, model.config.context_length)
    rng = make_generator(0, "check of second derivatives")
    token_ids = torch.randint(0, model.config.vocab_size, (1, length + 1), generator=rng)
    token_ids = token_ids.to(model.output_head.device)
    return token_ids[:, :-1], token_ids[:, 1:]


@torch.no_grad()
def _compute_check_loss(model: LanguageModel) -> float:
    return float(model.loss_sum(*_sample_check_batch(model)))


def _check_second_derivatives(model: LanguageModel, original_loss: float) -> None:
    parameters, layout = list(model.parameters()), FlatLayout.from_model(model)
    tolerance = TOLERANCE[parameters[0].dtype]
    with torch.enable_grad():
        loss = model.loss_sum(*_sample_check_batch(model))
        if not abs(loss.item() - original_loss) <= tolerance * abs(original_loss):
            raise RuntimeError(
                f"the twice-differentiable implementation gives the loss {loss.item()}, "
                f"but the original gives {original_loss}"
            )
        gradients = torch.autograd.grad(loss, parameters, create_graph=True)
        rng = make_generator(0, "directions that check second derivatives")
        u, v = (torch.randn(layout.size, generator=rng).to(parameters[0]) for _ in range(2))
        hvps = [
            layout.flatten(torch.autograd.grad(gradients, parameters, layout.views(w), retain_graph=True))
            for w in (u, v)
        ]
    difference = abs(dot(v, hvps[0]) - dot(u, hvps[1]))
    if not difference <= tolerance * norm(u) * norm(hvps[1]):
        raise RuntimeError(
            f"the Hessian is not symmetric: v'Hu and u'Hv differ by {difference}. The second derivative of an "
            "operation in the model is missing a term."
        )
