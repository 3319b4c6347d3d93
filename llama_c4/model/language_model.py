"""What every architecture offers to those who train and measure it.

A model turns tokens into final hidden states, [..., T] → [..., T, C]. Their product with the output head, [V, C], is
the logits, which a cap may bound. All losses are sums over the targets that are not -100.

Letters: N workers, T tokens, C hidden size, V vocabulary.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, Self, TypeVar

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from llama_c4.config.schema import ModelConfig
from llama_c4.model.double_backward.linear import contexts_of_recomputation
from llama_c4.model.ops.cross_entropy import EAGER, AnyLossForm, SliceKernels, Softcap, cross_entropy_sum, target_losses
from llama_c4.model.ops.linear import linear

Result = TypeVar("Result")


class LanguageModel(nn.Module, ABC):
    """The common part of `Llama` and `Speedrun`.

    Attributes:
        loss_form: Form of the cross-entropy of `loss_sum`.
        num_workers: N of a model with a worker axis, or None.
        is_bound: Whether the parameters lie in an arena (see `model.arena`), and so must stay where they are.
        recompute: Keep what flows between layers alone, and compute what lies inside a layer again in backward.
        cap: Bounds the logits; None leaves them.
        banks: Name of each parameter that is a stack of matrices, [..., rows, columns] → what the published optimizer
            multiplies the updates of each matrix with, over the leading axes in their order.
    """

    loss_form: AnyLossForm
    num_workers: int | None = None
    is_bound: bool = False
    recompute: bool = False
    cap: Softcap | None = None
    banks: Mapping[str, tuple[float, ...]] = {}

    @property
    @abstractmethod
    def config(self) -> ModelConfig:
        """Sizes and settings."""

    @property
    @abstractmethod
    def output_head(self) -> Tensor:
        """[V, C], or [N, V, C]."""

    @abstractmethod
    def hidden(self, tokens: Tensor) -> Tensor:
        """Normalized final hidden states: [..., T] → [..., T, C]."""

    def piece_length(self, length: int) -> int:
        """Return the row length that `hidden_in_pieces` passes to `hidden` for rows of this length."""
        return length

    def hidden_in_pieces(self, tokens: Tensor, hidden: Callable[[Tensor], Tensor]) -> Tensor:
        """Apply `hidden`, possibly compiled. Models with a bounded receptive field split long rows to save memory."""
        return hidden(tokens)

    def run_part(self, part: Callable[..., Result], *arguments: object) -> Result:
        """A part of `hidden`, computed again in backward where that is wanted."""
        if not (self.recompute and torch.is_grad_enabled()):
            return part(*arguments)
        # A compiler takes contexts for a choice of what to keep, and makes no second derivatives anyway.
        contexts: dict[str, Any] = {} if torch.compiler.is_compiling() else {"context_fn": contexts_of_recomputation}
        result: Result = checkpoint(part, *arguments, use_reentrant=False, preserve_rng_state=False, **contexts)
        return result

    def logits(self, hidden: Tensor) -> Tensor:
        """Logits of final hidden states: [..., T, C] → [..., T, V]."""
        logits = linear(hidden, self.output_head)
        return logits if self.cap is None else self.cap(logits.to(torch.promote_types(logits.dtype, torch.float32)))

    def forward(self, tokens: Tensor) -> Tensor:
        """Logits: [..., T] → [..., T, V]."""
        return self.logits(self.hidden(tokens))

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        """Sum of the cross-entropy over the targets that are not -100, in float32 (float64 in float64 models).

        Args:
            tokens: [..., T], or [N, ..., T].
            targets: [..., T], or [N, ..., T].
        Returns:
            Scalar, or the sum of every worker, [N]; 0 with zero gradients where no target counts.
        """
        return self.loss_of(self.hidden_in_pieces(tokens, self.hidden), targets)

    def loss_of(self, hidden: Tensor, targets: Tensor, *, kernels: SliceKernels = EAGER) -> Tensor:
        """`loss_sum` from the final hidden states, [..., T, C]."""
        return cross_entropy_sum(hidden, self.output_head, targets, form=self.loss_form, kernels=kernels, cap=self.cap)

    def token_losses(self, tokens: Tensor, targets: Tensor) -> Tensor:
        """The cross-entropy of every target by itself, without gradients; of an ordinary model.

        Args:
            tokens: [..., T].
            targets: [..., T].
        Returns:
            [..., T]; NaN where the target is -100. The others add up to `loss_sum`.
        """
        with torch.no_grad():
            return target_losses(self.hidden_in_pieces(tokens, self.hidden), self.output_head, targets, cap=self.cap)

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        # Module.to, .half, .cuda, … all come here; parameters that moved would no longer be those of the arena.
        if self.is_bound:
            raise RuntimeError(
                "the parameters of this model lie in an arena and cannot be moved or cast; build the model on its "
                "device and in its dtype"
            )
        return super()._apply(fn, recurse)
