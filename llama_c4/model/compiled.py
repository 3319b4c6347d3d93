"""Compilation of the training loss with torch.compile."""

import math
from functools import cache, partial
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from llama_c4.log import get_logger
from llama_c4.model.language_model import LanguageModel, LinearHeadModel, compute_loss_sum, has_hooks
from llama_c4.model.ops.cross_entropy import EAGER_KERNELS, IGNORE_INDEX, ChunkKernels
from llama_c4.model.ops.tiling import SOFTMAX_ROWS
from llama_c4.runtime.compilation import LossFunction, compile_for_shape

logger = get_logger(__name__)

_compiled_methods = WeakKeyDictionary[type, list[FunctionType]]()
"""The methods that each module class had when it was compiled. Like Dynamo's cache, this is shared by all models."""


def compile_loss(model: nn.Module, *, shape: tuple[int, ...], mode: str | None) -> LossFunction:
    """Return the model's summed loss function, compiled for one input shape.

    Each call runs eagerly unless `can_run_compiled` holds.

    Args:
        model: Must have a method `loss_sum(tokens, targets)`.
        shape: Shape of the `tokens` tensor to compile for; other shapes run eagerly.
        mode: torch.compile mode; None disables compilation.
    """
    any_model: Any = model
    eager_loss = partial(compute_loss_sum, model)
    if mode is None:
        return eager_loss

    def traced_loss(tokens: Tensor, targets: Tensor) -> Tensor:
        return any_model.loss_sum(tokens, targets)

    # Patching the model can change which variant a call needs, so each one is compiled on first use.
    @cache
    def get_whole_loss() -> LossFunction:
        return compile_for_shape(traced_loss, shape=shape, mode=mode, fullgraph=False)

    @cache
    def get_fused_head_loss(fused: LinearHeadModel, fast: bool) -> LossFunction:
        return _compile_fused_head_loss(fused, shape=shape, mode=mode, fast=fast)

    log_once = cache(logger.info)

    def loss_sum(tokens: Tensor, targets: Tensor) -> Tensor:
        if not can_run_compiled(model):
            log_once("runtime.compile: forward passes run in eager mode while the model has hooks")
            return eager_loss(tokens, targets)
        fused = model.find_fused_head_model() if isinstance(model, LanguageModel) else None
        compiled_loss = get_whole_loss() if fused is None else get_fused_head_loss(fused, fused.can_use_fast_path())
        return compiled_loss(tokens, targets)

    return loss_sum


def can_run_compiled(model: nn.Module) -> bool:
    """Check that a model has no hooks, and discard outdated graphs. Call it before each compiled forward pass.

    torch.compile recompiles after changes to module instances, but notices neither hooks that are added or removed
    after compilation nor methods that are patched on a class.
    """
    if has_hooks(model):
        return False

    classes: set[type] = set()
    for module in model.modules():
        classes.update(type(module).__mro__)

    methods: dict[type, list[FunctionType]] = {}
    is_patched = False
    for cls in classes - {nn.Module, object}:
        methods[cls] = [value for value in vars(cls).values() if isinstance(value, FunctionType)]
        compiled_methods = _compiled_methods.setdefault(cls, methods[cls])
        if compiled_methods != methods[cls]:
            is_patched = True

    if is_patched:
        torch.compiler.reset()
        _compiled_methods.update(methods)
    return True


def _compile_fused_head_loss(model: LinearHeadModel, *, shape: tuple[int, ...], mode: str, fast: bool) -> LossFunction:
    """Compile `LinearHeadModel.loss_sum`. Off the fast path, the model may contain user code that breaks the graph.

    The chunked loss is a Python loop over chunks of tokens, and some models loop over pieces of long sequences.
    torch.compile would unroll these loops, so in either case the model is compiled only up to the final hidden states.
    On GPU, the softmax of a full chunk is then compiled separately into a single kernel. On CPU, the softmax stays
    eager and processes only as many rows at a time as fit in cache.
    """

    def hidden(tokens: Tensor) -> Tensor:
        return model.select_hidden(fast=fast)(tokens)

    def full_loss(tokens: Tensor, targets: Tensor) -> Tensor:
        return model.loss_from_hidden(model.hidden_by_subsequence(tokens, hidden), targets)

    subsequence_shape = (*shape[:-1], model.subsequence_length(shape[-1]))
    if model.loss_impl != "chunked" and subsequence_shape == shape:
        return compile_for_shape(full_loss, shape=shape, mode=mode, fullgraph=fast)
    compiled_hidden = compile_for_shape(hidden, shape=subsequence_shape, mode=mode, fullgraph=fast)
    device_type = model.device.type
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
    shape = (rows, vocab_size)
    eager_losses, eager_gradient = EAGER_KERNELS
    return ChunkKernels(
        compile_for_shape(_row_losses, shape=shape, mode="default", fallback=eager_losses),
        compile_for_shape(_softmax_gradient_, shape=shape, mode="default", fallback=eager_gradient),
    )


# Compilable equivalents of the kernels in `ops.cross_entropy`. They change no intermediate result in place, so the
# compiler can recompute each one from the logits instead of writing it to memory.


def _row_losses(logits: Tensor, labels: Tensor) -> Tensor:
    return _compute_losses_and_gradient(logits, labels)[0]


def _softmax_gradient_(logits: Tensor, labels: Tensor) -> Tensor:
    losses, gradient = _compute_losses_and_gradient(logits, labels)
    logits.copy_(gradient)
    return losses


def _compute_losses_and_gradient(logits: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """Return the losses [rows] and softmax(z) - onehot(y) [rows, V], both 0 for ignored labels."""
    upcast = logits.to(torch.promote_types(logits.dtype, torch.float32))
    is_label = torch.arange(logits.shape[1], device=logits.device) == labels.unsqueeze(1)  # onehot(y), [rows, V]
    ignored = (labels == IGNORE_INDEX).unsqueeze(1)  # [rows, 1]

    max_logit = upcast.amax(dim=1, keepdim=True)
    # On a GPU, exp2 is one instruction. With exp, Inductor would generate an online softmax that is bound by its
    # instructions instead of by memory. Subtracting before scaling keeps small losses precise for large logits.
    exponentials = ((upcast - max_logit) * math.log2(math.e)).exp2()
    sums = exponentials.sum(dim=1, keepdim=True)

    label_logit = upcast.masked_fill(~is_label, 0).sum(dim=1, keepdim=True)  # gather would be a separate kernel
    losses = (sums.log() - (label_logit - max_logit)).masked_fill(ignored, 0).squeeze(1)
    probabilities = exponentials * sums.reciprocal().masked_fill(ignored, 0)
    return losses, probabilities - is_label.to(upcast.dtype)
