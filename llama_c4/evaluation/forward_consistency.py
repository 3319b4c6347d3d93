"""Whether the forward pass that trains and those that evaluate still compute the same loss.

Reduced precision and compiled kernels belong to the pass that is trained: weights can drift to where it is good and
every other pass is not, and then no validation loss means anything. So the same tokens go through three passes:

    training         as in a micro-step: training mode, with gradients, compiled where the run compiles
    evaluation       as in a validation, eagerly
    full_precision   as in a validation, eagerly, without the run's bfloat16 and without TF32
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor, nn

from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenSplit
from llama_c4.data.loading.indexed_blocks import read_blocks
from llama_c4.model.compiled import compile_loss
from llama_c4.runtime.compilation import LossFunction
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.torch_modes import full_precision, preserve_state


class ForwardPasses:
    """The three passes over one micro-batch of a split.

    Args:
        indices: Blocks to take; they are repeated where they do not fill the micro-batch, whose shape is compiled.
        micro_batch_shape: [B, T] of a full micro-step.
    """

    def __init__(
        self, split: TokenSplit, indices: np.ndarray, *, micro_batch_shape: tuple[int, int], runtime: Runtime
    ) -> None:
        self._split, self._shape, self._runtime = split, micro_batch_shape, runtime
        self._indices = np.resize(indices, micro_batch_shape[0])
        self._batch: Batch | None = None
        self._trained: tuple[nn.Module, LossFunction] | None = None

    def losses(self, model: nn.Module) -> dict[str, float]:
        """Pass → mean loss in nats per target; the model and the generators stay as they are."""
        if self._batch is None:
            self._batch = read_blocks(
                self._split, self._indices, context_length=self._shape[1], device=self._runtime.device
            )
        with preserve_state(model):
            with self._runtime.autocast():
                evaluation = self._mean(model.loss_sum)  # type: ignore[arg-type]
                model.train()
                with torch.enable_grad():
                    training = self._mean(self._trained_loss(model))
                model.eval()
            with full_precision(self._runtime.device):
                exact = self._mean(model.loss_sum)  # type: ignore[arg-type]
            return {"training": training, "evaluation": evaluation, "full_precision": exact}

    def _mean(self, loss_of: LossFunction) -> float:
        assert self._batch is not None
        total: Tensor = loss_of(self._batch.tokens, self._batch.targets).detach()
        return float(total) / self._batch.num_targets

    def _trained_loss(self, model: nn.Module) -> LossFunction:
        """The loss as a micro-step has it; compiled once, as long as it is the same model."""
        if self._trained is None or self._trained[0] is not model:
            self._trained = model, compile_loss(model, shape=self._shape, mode=self._runtime.compile_mode)
        return self._trained[1]
