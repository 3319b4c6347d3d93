"""Lend a model its twice-differentiable forms.

Fused attention, the chunked cross-entropy and the hand-written gradients of norm and gate have a first derivative only.
The reference attention, the plain loss and the plain norm and gate compute the same function of the same weights (see
docs/numerics.md) in operations that can be differentiated again.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import FlatLayout, dot, norm
from llama_c4.model.backends import Forms, build_forms
from llama_c4.model.double_backward.attention import double_backward_attention
from llama_c4.model.double_backward.swiglu import double_backward_gate
from llama_c4.model.language_model import LanguageModel
from llama_c4.runtime.seeding import generator
from llama_c4.runtime.torch_modes import full_precision

CHECKED_TOKENS = 4
"""Positions of the sequence on which the forms are checked."""

TOLERANCE = {torch.float32: 1e-3, torch.float64: 1e-9}
"""Of the check, relative: far above the rounding of both forms, far below a term that is missing."""


@contextmanager
def twice_differentiable(model: LanguageModel) -> Iterator[LanguageModel]:
    """Switch a model to forms with second derivatives, in place; at the end it has its own forms again.

    Weights, gradients and generators stay as they are. Autocast is off inside, and so is TF32: the curvature of a
    rounded loss is not a rounded curvature. The check at entry compares the loss of both forms on a few tokens, and
    u'Hv with v'Hu for two directions, which a term left out of a second derivative breaks.

    Raises:
        ValueError: a model with a worker axis.
        RuntimeError: a check failed; the model has its own forms.
    """
    if model.num_workers is not None:
        raise ValueError("curvature is that of one model: take a worker or the mean of the workers out of the arena")
    device, dtype = model.output_head.device, model.output_head.dtype
    forms = build_forms("reference", device=device, dtype=dtype, head_size=0)  # asked of forced kernels alone
    forms = forms._replace(
        attend=double_backward_attention, gate=lambda joint: double_backward_gate(*joint.chunk(2, dim=-1))
    )
    before = [(module, _own_form(module)) for module in model.modules() if _own_form(module)]
    loss_form = model.loss_form
    with full_precision(device):
        own_loss = _loss(model)
        try:
            model.loss_form = "double_backward"
            for module, own in before:
                for name in own:
                    setattr(module, name, getattr(forms, name))
            _check(model, own_loss)
            yield model
        finally:
            model.loss_form = loss_form
            for module, own in before:
                for name, form in own.items():
                    setattr(module, name, form)


def _own_form(module: torch.nn.Module) -> dict[str, object]:
    """The attributes of a module that hold a form; they have the names of fields of `Forms`."""
    return {name: getattr(module, name) for name in Forms._fields if hasattr(module, name)}


def _tokens(model: LanguageModel) -> tuple[Tensor, Tensor]:
    length = min(CHECKED_TOKENS, model.config.context_length)
    random = generator(0, "check of second derivatives")
    ids = torch.randint(0, model.config.vocab_size, (1, length + 1), generator=random)
    ids = ids.to(model.output_head.device)
    return ids[:, :-1], ids[:, 1:]


@torch.no_grad()
def _loss(model: LanguageModel) -> float:
    return float(model.loss_sum(*_tokens(model)))


def _check(model: LanguageModel, own_loss: float) -> None:
    parameters, layout = list(model.parameters()), FlatLayout.of_model(model)
    tolerance = TOLERANCE[parameters[0].dtype]
    with torch.enable_grad():
        loss = model.loss_sum(*_tokens(model))
        if not abs(loss.item() - own_loss) <= tolerance * abs(own_loss):
            raise RuntimeError(
                f"the twice-differentiable forms give the loss {loss.item()} where the model's own give {own_loss}"
            )
        gradients = torch.autograd.grad(loss, parameters, create_graph=True)
        random = generator(0, "directions that check second derivatives")
        u, v = (torch.randn(layout.size, generator=random).to(parameters[0]) for _ in range(2))
        products = [
            layout.flatten(torch.autograd.grad(gradients, parameters, layout.views(w), retain_graph=True))
            for w in (u, v)
        ]
    difference = abs(dot(v, products[0]) - dot(u, products[1]))
    if not difference <= tolerance * norm(u) * norm(products[1]):
        raise RuntimeError(
            f"the Hessian is not symmetric: v'Hu and u'Hv differ by {difference}; an operation of the model leaves a "
            "term out of its second derivative"
        )
