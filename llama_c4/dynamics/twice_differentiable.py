"""Temporarily switch a model to implementations that are suited to second derivatives.

The built-in models switch to closed-form second derivatives of attention, SwiGLU and the cross-entropy, which compute
the same function of the same weights (see docs/appendix/methods.md) faster than autograd. In any other model,
scaled_dot_product_attention switches to its math kernel, the only one with a double backward.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from llama_c4.dynamics.flat_params import FlatLayout, dot, norm
from llama_c4.model.double_backward.attention import double_backward_attention
from llama_c4.model.fused_llama import FusedLlama
from llama_c4.model.language_model import LanguageModel, LinearHeadModel
from llama_c4.model.ops.attention import is_builtin_attention
from llama_c4.model.ops.fused import DOUBLE_BACKWARD_BACKEND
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
        ValueError: The model holds several replicas (decentralized training).
        RuntimeError: The self-check failed. The original implementations are restored.
    """
    if model.num_workers is not None:
        raise ValueError(
            "curvature needs a single model, but this model holds several packed workers. Load the run with "
            "llama_c4.load(path) for the workers' mean, or with worker=K for one worker."
        )
    with full_precision(model.device), native_recurrent_layers(model), ExitStack() as stack:

        def switch(module: nn.Module, name: str, value: object) -> None:
            stack.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, value)

        original_loss = _compute_check_loss(model)
        stack.enter_context(sdpa_kernel(SDPBackend.MATH))
        for module in model.modules():
            if is_builtin_attention(getattr(module, "attend", None)):
                switch(module, "attend", double_backward_attention)
            if isinstance(module, LinearHeadModel):
                switch(module, "loss_impl", "double_backward")
                if isinstance(module.fast_path, FusedLlama):
                    switch(module, "fast_path", FusedLlama(DOUBLE_BACKWARD_BACKEND))
        _check_second_derivatives(model, original_loss)
        yield model


@contextmanager
def native_recurrent_layers(model: nn.Module) -> Iterator[None]:
    """Disable cuDNN and oneDNN if the model has recurrent layers.

    Their recurrent kernels have no double backward, and cuDNN's have no backward pass in evaluation mode.
    """
    with ExitStack() as stack:
        if any(isinstance(module, nn.RNNBase) for module in model.modules()):
            for library in (torch.backends.cudnn, torch.backends.mkldnn):
                stack.callback(setattr, library, "enabled", library.enabled)
                library.enabled = False  # type: ignore[attr-defined]
        yield


def _sample_check_batch(model: LanguageModel) -> tuple[Tensor, Tensor]:
    length = min(CHECK_SEQUENCE_LENGTH, model.config.context_length)
    rng = make_generator(0, "check of second derivatives")
    token_ids = torch.randint(0, model.config.vocab_size, (1, length + 1), generator=rng)
    token_ids = token_ids.to(model.device)
    return token_ids[:, :-1], token_ids[:, 1:]


@torch.no_grad()
def _compute_check_loss(model: LanguageModel) -> float:
    return float(model.loss_sum(*_sample_check_batch(model)))


def _check_second_derivatives(model: LanguageModel, original_loss: float) -> None:
    """Raise RuntimeError if the loss has changed or the Hessian is not symmetric. A NaN fails both checks."""
    parameters = [p for p in model.parameters() if p.requires_grad]
    layout = FlatLayout.from_model(model)
    tolerance = TOLERANCE[model.dtype]
    with torch.enable_grad():
        loss = model.loss_sum(*_sample_check_batch(model))
        if not abs(loss.item() - original_loss) <= tolerance * abs(original_loss):
            raise RuntimeError(
                f"the twice-differentiable implementation gives the loss {loss.item()}, "
                f"but the original gives {original_loss}"
            )

        gradients = torch.autograd.grad(loss, parameters, create_graph=True, materialize_grads=True)
        rng = make_generator(0, "directions that check second derivatives")
        u = torch.randn(layout.size, generator=rng).to(parameters[0])
        v = torch.randn(layout.size, generator=rng).to(parameters[0])
        hvps = []
        for direction in (u, v):
            tensor_slopes = [(g * w).sum() for g, w in zip(gradients, layout.views(direction), strict=True)]
            slope = torch.stack(tensor_slopes).sum()
            hvp = torch.autograd.grad(slope, parameters, retain_graph=True, materialize_grads=True)
            hvps.append(layout.flatten(hvp))

    hvp_u, hvp_v = hvps
    difference = abs(dot(v, hvp_u) - dot(u, hvp_v))
    if not difference <= tolerance * norm(u) * norm(hvp_v):
        raise RuntimeError(
            f"the Hessian is not symmetric: v'Hu and u'Hv differ by {difference}. The second derivative of an "
            "operation in the model is missing a term."
        )
