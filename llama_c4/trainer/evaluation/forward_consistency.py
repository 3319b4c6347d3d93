"""Consistency check between the training and evaluation forward passes.

Weights can adapt to the reduced precision and compiled kernels of the training pass, so that other passes give a worse
loss and the validation loss becomes meaningless. To detect this, the same tokens go through three passes:

    training         like a micro-step: train mode, with gradients, and compiled if the run uses torch.compile
    evaluation       like validation, in eager mode
    full_precision   like validation, in eager mode, without bfloat16 and TF32
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor, nn

from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenSplit
from llama_c4.data.loading.indexed_blocks import read_blocks
from llama_c4.model.compiled import compile_loss
from llama_c4.model.custom import CustomModel
from llama_c4.runtime.compilation import LossFunction
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.torch_modes import full_precision, preserve_state


class ForwardPasses:
    """Runs the three forward passes on one micro-batch of a split.

    Args:
        split: The tokenized data to read from.
        indices: Indices of the sequences to use. They are repeated if needed to fill a micro-batch.
        micro_batch_shape: (sequences, sequence length) of a full micro-batch.
    """

    def __init__(
        self, split: TokenSplit, indices: np.ndarray, *, micro_batch_shape: tuple[int, int], runtime: Runtime
    ) -> None:
        self._split, self._shape, self._runtime = split, micro_batch_shape, runtime
        self._indices = np.resize(indices, micro_batch_shape[0])
        self._batch: Batch | None = None
        self._compiled: tuple[nn.Module, LossFunction] | None = None

    def compute_losses(self, model: nn.Module) -> dict[str, float]:
        """Return the mean loss of each pass in nats per token, leaving the model and RNG state unchanged."""
        if self._batch is None:
            self._batch = read_blocks(
                self._split, self._indices, context_length=self._shape[1], device=self._runtime.device
            )
        with preserve_state(model):
            with self._runtime.autocast():
                evaluation_loss = self._mean_loss(model.loss_sum)  # type: ignore[arg-type]
                model.train(not isinstance(model, CustomModel))  # dropout would dominate the difference
                with torch.enable_grad():
                    training_loss = self._mean_loss(self._get_training_loss_fn(model))
                model.eval()
            with full_precision(self._runtime.device):
                full_precision_loss = self._mean_loss(model.loss_sum)  # type: ignore[arg-type]
            return {"training": training_loss, "evaluation": evaluation_loss, "full_precision": full_precision_loss}

    def _mean_loss(self, loss_fn: LossFunction) -> float:
        assert self._batch is not None
        total: Tensor = loss_fn(self._batch.tokens, self._batch.targets).detach()
        return float(total) / self._batch.num_targets

    def _get_training_loss_fn(self, model: nn.Module) -> LossFunction:
        """Return the loss function that training uses. It is compiled once per model instance."""
        if self._compiled is None or self._compiled[0] is not model:
            self._compiled = model, compile_loss(model, shape=self._shape, mode=self._runtime.compile_mode)
        return self._compiled[1]
