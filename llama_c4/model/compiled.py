"""The training loss under torch.compile."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from llama_c4.model.accounting import SOFTMAX_ROWS
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.ops.cross_entropy import EAGER, IGNORED, SliceKernels
from llama_c4.runtime.compilation import LossFunction, compile_for_shape


def compile_loss(model: nn.Module, *, shape: tuple[int, ...], mode: str | None) -> LossFunction:
    """The sum of a model's target losses, compiled for one shape of tokens.

    Of the chunked loss the compiler would unroll every slice. So it gets the model up to the hidden states, and on a
    GPU what is done to the logits of one full slice, which becomes one kernel. On a CPU that stays as it is written: a
    few rows at a time, which keep to the cache.

    Args:
        model: Has `loss_sum(tokens, targets)`.
        shape, mode: As for `compile_for_shape`; without a mode nothing is compiled.
    """
    whole: LossFunction = model.loss_sum  # type: ignore[assignment]
    if mode is None:
        return whole
    if not isinstance(model, LanguageModel):
        return compile_for_shape(whole, shape=shape, mode=mode)
    piece_shape = (*shape[:-1], model.piece_length(shape[-1]))
    if model.loss_form != "chunked" and piece_shape == shape:
        return compile_for_shape(whole, shape=shape, mode=mode)
    hidden = compile_for_shape(model.hidden, shape=piece_shape, mode=mode)
    device = model.output_head.device.type
    kernels = EAGER if device == "cpu" else compiled_kernels(SOFTMAX_ROWS[device], model.config.vocab_size)

    def loss_sum(tokens: Tensor, targets: Tensor) -> Tensor:
        return model.loss_of(model.hidden_in_pieces(tokens, hidden), targets, kernels=kernels)

    return loss_sum


def compiled_kernels(rows: int, vocab_size: int) -> SliceKernels:
    """The kernels for slices of so many rows; others take the eager ones."""
    return SliceKernels(
        *(
            compile_for_shape(fused, shape=(rows, vocab_size), mode="default", otherwise=eager)
            for fused, eager in zip((_row_losses, _softmax_gradient_), EAGER, strict=True)
        )
    )


# As in `loss`, but each number follows from the logits alone: what is kept in between would be written to memory.


def _row_losses(logits: Tensor, labels: Tensor) -> Tensor:
    return _losses_and_probabilities(logits, labels)[0]


def _softmax_gradient_(logits: Tensor, labels: Tensor) -> Tensor:
    losses, probabilities, is_label = _losses_and_probabilities(logits, labels)
    gradient = (probabilities - is_label.to(probabilities.dtype)).masked_fill((labels == IGNORED).unsqueeze(1), 0)
    logits.copy_(gradient)
    return losses


def _losses_and_probabilities(logits: Tensor, labels: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Of every row, [rows] and [rows, V], and whether a column is the label's, [rows, V]."""
    wide = logits.to(torch.promote_types(logits.dtype, torch.float32))
    is_label = torch.arange(logits.shape[1], device=logits.device) == labels.unsqueeze(1)
    largest = wide.amax(dim=1, keepdim=True)
    sums = (wide - largest).exp().sum(dim=1, keepdim=True)
    of_label = wide.masked_fill(~is_label, 0).sum(dim=1, keepdim=True)  # a gather would be a kernel of its own
    losses = (sums.log() - (of_label - largest)).squeeze(1).masked_fill(labels == IGNORED, 0)
    return losses, (wide - largest).exp() / sums, is_label
