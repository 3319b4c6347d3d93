"""Compilation of the training loss with torch.compile."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from llama_c4.model.accounting import SOFTMAX_ROWS
from llama_c4.model.language_model import LinearHeadModel
from llama_c4.model.ops.cross_entropy import EAGER_KERNELS, IGNORE_INDEX, ChunkKernels
from llama_c4.runtime.compilation import LossFunction, compile_for_shape


def compile_loss(model: nn.Module, *, shape: tuple[int, ...], mode: str | None) -> LossFunction:
    """Return the model's summed loss function, compiled for one input shape.

    The chunked loss is a Python loop over chunks of tokens, and some models loop over pieces of long sequences.
    torch.compile would unroll these loops, so in either case the model is compiled only up to the final hidden states.
    On GPU, the softmax of a full chunk is then compiled separately into a single kernel. On CPU, the softmax stays
    eager and processes only as many rows at a time as fit in cache.

    Args:
        model: Must have a method `loss_sum(tokens, targets)`.
        shape: Shape of the `tokens` tensor to compile for; other shapes run eagerly.
        mode: torch.compile mode; None disables compilation.
    """
    full_loss: LossFunction = model.loss_sum  # type: ignore[assignment]
    if mode is None:
        return full_loss
    if not isinstance(model, LinearHeadModel):
        return compile_for_shape(full_loss, shape=shape, mode=mode)
    subsequence_shape = (*shape[:-1], model.subsequence_length(shape[-1]))
    if model.loss_impl != "chunked" and subsequence_shape == shape:
        return compile_for_shape(full_loss, shape=shape, mode=mode)
    compiled_hidden = compile_for_shape(model.hidden, shape=subsequence_shape, mode=mode)
    device_type = model.output_head.device.type
    kernels = (
        EAGER_KERNELS
        if device_type == "cpu"
        else compile_chunk_kernels(SOFTMAX_ROWS[device_type], model.config.vocab_size)
    )

    def loss_sum(tokens: Tensor, targets: Tensor) -> Tensor:
        return model.loss_from_hidden(model.hidden_by_subsequence(tokens, compiled_hidden), targets, kernels=kernels)

    return loss_sum


def compile_chunk_kernels(rows: int, vocab_size: int) -> ChunkKernels:
    """Compile the loss kernels for logits of shape [rows, vocab_size]. Other sizes use the eager kernels."""
    return ChunkKernels(
        *(
            compile_for_shape(fused, shape=(rows, vocab_size), mode="default", fallback=eager)
            for fused, eager in zip((_row_losses, _softmax_gradient_), EAGER_KERNELS, strict=True)
        )
    )


# Compilable equivalents of the kernels in `ops.cross_entropy`. They recompute every value from the logits instead of
# reusing intermediate results, which the compiler would have to write to memory.


def _row_losses(logits: Tensor, labels: Tensor) -> Tensor:
    return _compute_losses_and_probabilities(logits, labels)[0]


def _softmax_gradient_(logits: Tensor, labels: Tensor) -> Tensor:
    losses, probabilities, is_label = _compute_losses_and_probabilities(logits, labels)
    gradient = (probabilities - is_label.to(probabilities.dtype)).masked_fill((labels == IGNORE_INDEX).unsqueeze(1), 0)
    logits.copy_(gradient)
    return losses


def _compute_losses_and_probabilities(logits: Tensor, labels: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the losses [rows], the probabilities [rows, V] and the one-hot label mask [rows, V]."""
    upcast = logits.to(torch.promote_types(logits.dtype, torch.float32))
    is_label = torch.arange(logits.shape[1], device=logits.device) == labels.unsqueeze(1)
    max_logit = upcast.amax(dim=1, keepdim=True)
    sums = (upcast - max_logit).exp().sum(dim=1, keepdim=True)
    label_logit = upcast.masked_fill(~is_label, 0).sum(dim=1, keepdim=True)  # gather would be a separate kernel
    losses = (sums.log() - (label_logit - max_logit)).squeeze(1).masked_fill(labels == IGNORE_INDEX, 0)
    return losses, (upcast - max_logit).exp() / sums, is_label
