"""A small Llama with the training kernels, its batches, and a reference loss from its logits."""

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from llama_c4.model.llama import Llama, build_model
from tests.tiny_llama import llama_config

T, V = 8, 17
MASKS: dict[str, dict[str, Any]] = {
    "causal": {},
    "documents and windows": {"document_end": 0, "segment_cap": 5, "window_blocks": (2, 1)},
}


def build(*, dtype: torch.dtype = torch.float64, workers: int | None = None, **changes: Any) -> Llama:
    """Build a model with the training kernels, whose norm scales differ from 1."""
    config = llama_config(context_length=T, num_layers=2, **changes)
    seed = 1 if workers is None else list(range(workers))
    model = build_model(config, seed=seed, dtype=dtype, num_workers=workers)
    rng = torch.Generator().manual_seed(0)
    for name, p in model.named_parameters():
        if "norm" in name:
            p.data += 0.3 * torch.randn(p.shape, generator=rng)
    return model


def draw_batch(*leading: int) -> tuple[Tensor, Tensor]:
    tokens, targets = torch.randint(0, V, (2, *leading, T), generator=torch.Generator().manual_seed(1))
    tokens[..., 2], targets[..., 5] = 0, -100
    return tokens, targets


def loss_of_logits(model: Llama, tokens: Tensor, targets: Tensor) -> Tensor:
    logits = model(tokens)
    return F.cross_entropy(logits.flatten(0, -2).double(), targets.flatten(), reduction="sum")


def gradient(model: Llama, loss: Tensor) -> Tensor:
    gradients = torch.autograd.grad(loss, list(model.parameters()), materialize_grads=True)
    return torch.cat([g.flatten() for g in gradients])


class LossModule(nn.Module):
    def __init__(self, model: Llama) -> None:
        super().__init__()
        self.model = model

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        return self.model.loss_sum(tokens, targets)
