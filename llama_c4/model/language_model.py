"""Base class of all architectures: the interface used by training, evaluation and analysis.

A model maps tokens [..., T] to final hidden states [..., T, C]. Multiplying by the output head [V, C] gives the logits,
which are optionally soft-capped. Losses are sums over all targets (next-token labels) except -100. For simulated
decentralized training, a model can hold N independent copies ("workers") along a leading axis of every parameter.

Notation: N workers, T sequence length, C hidden size, V vocabulary size.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, Self, TypeVar

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from llama_c4.config.schema import ModelConfig
from llama_c4.model.double_backward.linear import build_checkpoint_contexts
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
from llama_c4.model.ops.linear import linear

Result = TypeVar("Result")


class LanguageModel(nn.Module, ABC):
    """A model that maps tokens [B, T] to logits [B, T, V]. Subclasses implement `config` and `forward`.

    Attributes:
        num_workers: Size N of the worker axis, or None for a model without that axis.
        is_in_arena: True if the parameters are views of the workers' flat buffer (see `model.arena`). The model must
            then not be moved or cast.
        recompute: Enables activation checkpointing: only layer inputs are saved, and the rest is recomputed in
            backward.
        banks: Maps the name of each bank (a parameter that stacks matrices, [..., rows, columns]) to one learning-rate
            multiplier per matrix, in row-major order. Muon-style optimizers apply these multipliers.
    """

    num_workers: int | None = None
    is_in_arena: bool = False
    recompute: bool = False
    banks: Mapping[str, tuple[float, ...]] = {}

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
        return cross_entropy_from_logits(self(tokens), targets).flatten(0 if self.num_workers is None else 1).sum(-1)

    @torch.no_grad()
    def token_losses(self, tokens: Tensor, targets: Tensor) -> Tensor:
        """Compute the per-token cross-entropy without gradients. The model must not have a worker axis.

        Args:
            tokens: Input ids, [B, T].
            targets: Next-token labels, [B, T].

        Returns:
            Losses [B, T], with NaN where the target is -100. The other entries add up to `loss_sum`.
        """
        return cross_entropy_from_logits(self(tokens), targets).masked_fill(targets == IGNORE_INDEX, torch.nan)

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        # Module.to, .half, .cuda etc. all call _apply, which would detach the parameters from the arena.
        if self.is_in_arena:
            raise RuntimeError(
                "cannot move or cast a model whose parameters are in a flat buffer (arena). Build the model with the "
                "desired device and dtype instead."
            )
        return super()._apply(fn, recurse)


class LinearHeadModel(LanguageModel):
    """A model whose logits are a linear function of final hidden states, optionally soft-capped.

    The output head can then be fused with the loss. Tokens may have any leading dimensions.

    Attributes:
        loss_impl: Cross-entropy implementation used by `loss_sum`.
        softcap: Optional soft cap on the logits.
    """

    loss_impl: AnyLossImpl
    softcap: Softcap | None = None

    @property
    @abstractmethod
    def output_head(self) -> Tensor:
        """Weight of the output projection, [V, C] or [N, V, C]."""

    @abstractmethod
    def hidden(self, tokens: Tensor) -> Tensor:
        """Compute the final hidden states after the last norm: [..., T] → [..., T, C]."""

    def subsequence_length(self, length: int) -> int:
        """Return the length of the subsequences that `hidden_by_subsequence` splits a sequence of this length into."""
        return length

    def hidden_by_subsequence(self, tokens: Tensor, hidden: Callable[[Tensor], Tensor]) -> Tensor:
        """Compute the final hidden states with `hidden`, which is `self.hidden` or a compiled version of it.

        A model with a bounded receptive field may split long sequences into overlapping subsequences to save memory.
        """
        return hidden(tokens)

    def maybe_checkpoint(self, function: Callable[..., Result], *args: object) -> Result:
        """Call `function`, with activation checkpointing if `recompute` is set and gradients are enabled."""
        if not (self.recompute and torch.is_grad_enabled()):
            return function(*args)
        # context_fn is needed only for double backward, which torch.compile does not support. Omit it when compiling,
        # because it would be interpreted as a selective checkpointing policy.
        kwargs: dict[str, Any] = {} if torch.compiler.is_compiling() else {"context_fn": build_checkpoint_contexts}
        result: Result = checkpoint(function, *args, use_reentrant=False, preserve_rng_state=False, **kwargs)
        return result

    def logits(self, hidden: Tensor) -> Tensor:
        """Project final hidden states to logits: [..., T, C] → [..., T, V]."""
        logits = linear(hidden, self.output_head)
        return (
            logits
            if self.softcap is None
            else self.softcap(logits.to(torch.promote_types(logits.dtype, torch.float32)))
        )

    def forward(self, tokens: Tensor) -> Tensor:
        """Compute logits: [..., T] → [..., T, V]."""
        return self.logits(self.hidden(tokens))

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        """Sum the cross-entropy over all targets except -100, in float32 (float64 for float64 models).

        Args:
            tokens: Input ids, [..., T] or [N, ..., T].
            targets: Next-token labels of the same shape.

        Returns:
            A scalar, or one sum per worker, [N]. If all targets are ignored, the loss and its gradients are 0.
        """
        return self.loss_from_hidden(self.hidden_by_subsequence(tokens, self.hidden), targets)

    def loss_from_hidden(self, hidden: Tensor, targets: Tensor, *, kernels: ChunkKernels = EAGER_KERNELS) -> Tensor:
        """Compute `loss_sum` from the final hidden states, [..., T, C]."""
        return cross_entropy_sum(
            hidden, self.output_head, targets, impl=self.loss_impl, kernels=kernels, cap=self.softcap
        )

    def token_losses(self, tokens: Tensor, targets: Tensor) -> Tensor:
        """Compute the per-token cross-entropy without gradients. The model must not have a worker axis.

        Args:
            tokens: Input ids, [..., T].
            targets: Next-token labels, [..., T].

        Returns:
            Losses [..., T], with NaN where the target is -100. The other entries add up to `loss_sum`.
        """
        with torch.no_grad():
            return compute_token_losses(
                self.hidden_by_subsequence(tokens, self.hidden), self.output_head, targets, cap=self.softcap
            )
