"""Base classes of all architectures, and the checks for when a loss may bypass a model's modules.

A model maps tokens to logits. Losses are sums over all targets except -100. A model of packed workers has a leading
axis N on every parameter.

Fused operations, compiled code and CUDA graphs do not call a model's modules. They may run only while nobody could
notice the difference, so hooks, replaced modules and patched methods are looked for before every forward pass. If torch
lacks a private name that a check reads, the check gives the answer that selects the modules.

Notation: N workers, B micro-batch size, T sequence length, C hidden size, V vocabulary size.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Protocol, Self, TypeGuard

import torch
from torch import Tensor, nn
from torch.nn.modules import module as torch_module

from llama_c4.config.schema import ModelConfig
from llama_c4.model.activation_checkpointing import call_with_checkpointing
from llama_c4.model.ops.cross_entropy import (
    EAGER_KERNELS,
    IGNORE_INDEX,
    AnyLossImpl,
    ChunkKernels,
    Softcap,
    compute_token_losses,
    cross_entropy_from_logits,
    cross_entropy_sum,
)
from llama_c4.model.ops.linear import WorkerLinear, is_transformed, linear
from llama_c4.runtime.hardware.cpu_tuning import initialize_vector_math
from llama_c4.runtime.torch_internals import SkipIfMissing


class LanguageModel(nn.Module, ABC):
    """A model that maps tokens [B, T] to logits [B, T, V]. Subclasses implement `config` and `forward`.

    Attributes:
        num_workers: Size N of the worker axis, or None for a model without that axis.
        is_in_arena: True if the parameters are views of an arena. The model must then not be moved or cast.
        recompute: Enables activation checkpointing: only layer inputs are saved, and the rest is recomputed in
            backward.
        banks: Maps the name of each bank (a parameter that stacks matrices, [..., rows, columns]) to one learning-rate
            multiplier per matrix, in row-major order. Muon-style optimizers apply these multipliers.
        is_black_box: True if the model may draw random numbers, change its buffers or leave parameters unused.
        seed: The run's seed, from which the engines derive a black box's random numbers for each micro-batch.
    """

    num_workers: int | None = None
    is_in_arena: bool = False
    recompute: bool = False
    banks: Mapping[str, tuple[float, ...]] = {}
    is_black_box: bool = False
    seed: int

    def __init__(self) -> None:
        super().__init__()
        initialize_vector_math()

    @property
    @abstractmethod
    def config(self) -> ModelConfig:
        """The model's configuration."""

    @property
    def device(self) -> torch.device:
        """The device of the parameters."""
        return next(self.parameters()).device

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the first floating-point parameter."""
        return next(p.dtype for p in self.parameters() if p.is_floating_point())

    @abstractmethod
    def forward(self, tokens: Tensor) -> Tensor:
        """Compute logits: [B, T] → [B, T, V]."""

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        """Sum the cross-entropy over all targets except -100, in float32 (float64 for float64 models).

        Args:
            tokens: Input ids, [B, T] or [N, B, T].
            targets: Next-token labels of the same shape.

        Returns:
            A scalar, or one sum per worker, [N]. If all targets are ignored, the loss and its gradients are 0.
        """
        losses = cross_entropy_from_logits(self(tokens), targets)  # [B, T] or [N, B, T]
        batch_dim = 0 if self.num_workers is None else 1
        return losses.flatten(batch_dim).sum(-1)

    @torch.no_grad()
    def token_losses(self, tokens: Tensor, targets: Tensor) -> Tensor:
        """Compute the per-token cross-entropy without gradients. The model must not have a worker axis.

        Args:
            tokens: Input ids, [B, T].
            targets: Next-token labels, [B, T].

        Returns:
            Losses [B, T], with NaN where the target is -100. The other entries add up to `loss_sum`.
        """
        losses = cross_entropy_from_logits(self(tokens), targets)
        return losses.masked_fill(targets == IGNORE_INDEX, torch.nan)

    def find_fused_head_model(self) -> LinearHeadModel | None:
        """Return the model whose hidden states and output head currently give `loss_sum`, if there is one."""
        return None

    def can_use_fast_path(self) -> bool:
        """Check whether losses and generation currently use a fast path instead of the model's modules."""
        return False

    def forward_to_head(self, tokens: Tensor, *, fast: bool) -> tuple[Tensor, Callable[[Tensor], Tensor]]:
        """Return states [B, T, …] and the map from states to logits, so that callers can skip positions in the head.

        Args:
            fast: The result of `can_use_fast_path`, or False to call the model's modules.
        """
        return self(tokens), lambda logits: logits

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        # Module.to, .half, .cuda etc. all call _apply, which would detach the parameters from the arena.
        if self.is_in_arena:
            raise RuntimeError(
                "cannot move or cast a model whose parameters are in a flat buffer (arena). Build the model with the "
                "desired device and dtype instead."
            )
        return super()._apply(fn, recurse)


class FastPath(Protocol):
    """A faster implementation of a model's `hidden` that does not call the model's modules."""

    def supports(self, model: Any) -> bool:
        """Check whether the fast path is currently equivalent to the model's modules."""

    def hidden(self, model: Any, tokens: Tensor) -> Tensor:
        """Compute `model.hidden(tokens)`."""


class LinearHeadModel(LanguageModel):
    """A model whose logits are a linear function of final hidden states, optionally soft-capped.

    `forward` always calls the model's modules. Losses take two shortcuts, each only in calls where it is equivalent:
    they fuse the output head with the cross-entropy (`can_fuse_head`), and they compute the hidden states on the fast
    path (`can_use_fast_path`). Tokens may have any leading dimensions.

    Attributes:
        loss_impl: Cross-entropy implementation used by `loss_sum`.
        softcap: Optional soft cap on the logits.
        fast_path: Optional faster implementation of `hidden`.
        allows_fused_head: False makes losses call `forward`, which also turns off the fast path.
    """

    loss_impl: AnyLossImpl
    fast_path: FastPath | None = None
    softcap: Softcap | None = None
    allows_fused_head: bool = True

    @property
    @abstractmethod
    def output_head(self) -> Tensor:
        """Weight of the output projection, [V, C] or [N, V, C]."""

    @property
    def head_module(self) -> nn.Module | None:
        """The module that `logits` calls, whose weight is `output_head`. If None, `logits` multiplies by the weight."""
        return None

    @abstractmethod
    def hidden(self, tokens: Tensor) -> Tensor:
        """Compute the final hidden states after the last norm: [..., T] → [..., T, C]."""

    def can_fuse_head(self) -> bool:
        """Check whether a loss may bypass `forward`, so that it never materializes all logits."""
        if torch.compiler.is_compiling():  # compiled code would not repeat the other checks
            return False
        if not self.allows_fused_head or has_hooks(self, recurse=False) or is_transformed():
            return False
        if not calls_original_forward(self, LinearHeadModel) or not is_original_method(self, "logits", LinearHeadModel):
            return False
        if self.dtype.itemsize < 4:  # the model was cast to half precision
            return False

        head = self.head_module
        if head is None:
            return True
        return _is_plain_linear(head) and head.weight is self.output_head

    def find_fused_head_model(self) -> LinearHeadModel | None:
        if self.can_fuse_head() and is_original_method(self, "loss_sum", LinearHeadModel):
            return self
        return None

    def can_use_fast_path(self) -> bool:
        return self.fast_path is not None and self.can_fuse_head() and self.fast_path.supports(self)

    def select_hidden(self, *, fast: bool) -> Callable[[Tensor], Tensor]:
        """Return `hidden`, or its equivalent on the fast path."""
        if fast and self.fast_path is not None:
            return partial(self.fast_path.hidden, self)
        return self.hidden

    def subsequence_length(self, length: int) -> int:
        """Return the length of the subsequences that `hidden_by_subsequence` splits a sequence of this length into."""
        return length

    def hidden_by_subsequence(self, tokens: Tensor, hidden: Callable[[Tensor], Tensor]) -> Tensor:
        """Compute the final hidden states with `hidden`, which is `self.hidden` or an equivalent function.

        A model with a bounded receptive field may split long sequences into overlapping subsequences to save memory.
        """
        return hidden(tokens)

    def maybe_checkpoint[Result](self, function: Callable[..., Result], *args: object, is_pure: bool = False) -> Result:
        """Call `function`, with activation checkpointing if `recompute` is set and gradients are enabled.

        The recomputation gets the same random numbers and, if `function` is a module, the same buffers.

        Args:
            is_pure: The function draws no random numbers and changes no state, so nothing has to be restored.
        """
        if not (self.recompute and torch.is_grad_enabled()):
            return function(*args)
        return call_with_checkpointing(function, *args, is_pure=is_pure)

    def logits(self, hidden: Tensor) -> Tensor:
        """Project final hidden states to logits: [..., T, C] → [..., T, V]."""
        head = self.head_module
        logits: Tensor = linear(hidden, self.output_head) if head is None else head(hidden)
        if self.softcap is None:
            return logits
        upcast = logits.to(torch.promote_types(logits.dtype, torch.float32))
        return self.softcap(upcast)

    def forward(self, tokens: Tensor) -> Tensor:
        """Compute logits: [..., T] → [..., T, V]."""
        return self.logits(self.hidden(tokens))

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        if not self.can_fuse_head():
            return super().loss_sum(tokens, targets)
        compute_hidden = self.select_hidden(fast=self.can_use_fast_path())
        hidden = self.hidden_by_subsequence(tokens, compute_hidden)  # [..., T, C]
        return self.loss_from_hidden(hidden, targets)

    def forward_to_head(self, tokens: Tensor, *, fast: bool) -> tuple[Tensor, Callable[[Tensor], Tensor]]:
        if not self.can_fuse_head():
            return super().forward_to_head(tokens, fast=fast)
        hidden = self.hidden_by_subsequence(tokens, self.select_hidden(fast=fast))  # [..., T, C]
        return hidden, self.logits

    def loss_from_hidden(self, hidden: Tensor, targets: Tensor, *, kernels: ChunkKernels = EAGER_KERNELS) -> Tensor:
        """Compute `loss_sum` from the final hidden states, [..., T, C]."""
        return cross_entropy_sum(
            hidden, self.output_head, targets, impl=self.loss_impl, kernels=kernels, cap=self.softcap
        )

    @torch.no_grad()
    def token_losses(self, tokens: Tensor, targets: Tensor) -> Tensor:
        if not self.can_fuse_head():
            return super().token_losses(tokens, targets)
        compute_hidden = self.select_hidden(fast=self.can_use_fast_path())
        hidden = self.hidden_by_subsequence(tokens, compute_hidden)  # [B, T, C]
        return compute_token_losses(hidden, self.output_head, targets, cap=self.softcap)


def cast_module(module: nn.Module, dtype: torch.dtype) -> nn.Module:
    """Cast to float32 or float64 in place. Unlike `to(dtype)`, this leaves complex buffers, as of RoPE, complex."""
    return module.double() if dtype == torch.float64 else module.float()


def is_black_box(model: nn.Module) -> TypeGuard[LanguageModel]:
    """Read `LanguageModel.is_black_box`. It is False for a plain module with `loss_sum`, which engines accept too."""
    return isinstance(model, LanguageModel) and model.is_black_box


def compute_loss_sum(model: Any, tokens: Tensor, targets: Tensor) -> Tensor:
    """Call the `loss_sum` that a module has now. A stored bound method would miss a later patch."""
    return model.loss_sum(tokens, targets)


def has_hooks(model: nn.Module, *, recurse: bool = True, parameters: bool = False) -> bool:
    """Check for forward and backward hooks on a model, including the global hooks that apply to all modules.

    Args:
        recurse: Also check all submodules.
        parameters: Also check for gradient hooks on parameters, which only the replay of a CUDA graph would skip.
    """
    with SkipIfMissing():
        if (
            torch_module._global_forward_hooks
            or torch_module._global_forward_pre_hooks
            or torch_module._global_backward_hooks
            or torch_module._global_backward_pre_hooks
        ):
            return True
        if parameters and any(p._backward_hooks or p._post_accumulate_grad_hooks for p in model.parameters(recurse)):
            return True
        modules = model.modules() if recurse else (model,)
        return any(
            module._forward_hooks or module._forward_pre_hooks or module._backward_hooks or module._backward_pre_hooks
            for module in modules
        )
    return True  # this version of torch lacks one of the private names


def module_fingerprint(model: nn.Module) -> tuple[object, ...]:
    """Return a value that compares unequal once a submodule is replaced or a `forward` method is patched."""
    return tuple((module, type(module), module.forward) for module in model.modules())


def calls_original_forward(module: nn.Module, owner: type) -> bool:
    """Check that calling a module runs its hooks and the `forward` written in the class `owner`, and nothing else."""
    with SkipIfMissing():
        return type(module).__call__ is nn.Module._wrapped_call_impl and is_original_method(module, "forward", owner)
    return False


def is_original_method(module: nn.Module, name: str, owner: type) -> bool:
    """Check that a method is the one written in the class `owner`: not overridden, and not patched at any time."""
    method = getattr(module, name)
    if getattr(method, "__self__", None) is not module:  # a plain function, or a method of another object
        return False
    return is_original_function(method.__func__, owner.__module__, f"{owner.__qualname__}.{name}")


def is_original_function(function: object, module_name: str, qualified_name: str) -> bool:
    """Check where a function was defined. Unlike its `__name__`, this cannot be copied by `functools.wraps`."""
    code = getattr(function, "__code__", None)
    namespace = getattr(function, "__globals__", {})
    return code is not None and code.co_qualname == qualified_name and namespace.get("__name__") == module_name


def _is_plain_linear(module: nn.Module) -> bool:
    """Check that calling a module computes `linear(x, module.weight)` with an ordinary weight, and nothing else."""
    return (
        type(module) in (nn.Linear, WorkerLinear)
        and calls_original_forward(module, type(module))
        and not has_hooks(module)
        and module.bias is None
        and is_plain_weight(module.weight)
    )


def is_plain_weight(weight: object) -> bool:
    """Check for an ordinary float32 or float64 tensor.

    Tensor subclasses, such as quantized weights, may implement F.linear but not the operations that fuse weights.
    """
    return isinstance(weight, Tensor) and type(weight) in (nn.Parameter, Tensor) and weight.dtype.itemsize >= 4
