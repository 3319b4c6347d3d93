"""The worker axis: N independent Llamas of the same shape in one model, for decentralized training.

Every parameter gains a leading axis N, tokens are [N, B, T], and index i along that axis belongs to worker i. The state
dict keeps its keys. The modules below also accept weights without the axis, as in `Arena.worker_models`.

Notation: N workers, B micro-batch size, T sequence length.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from llama_c4.model.language_model import LanguageModel
from llama_c4.model.ops.fused import rms_norm
from llama_c4.model.ops.linear import WorkerLinear


class WorkerRMSNorm(nn.Module):
    """Computes `llama.RMSNorm` with worker i's scale for x[i]."""

    weight: nn.Parameter
    eps: float

    def forward(self, x: Tensor) -> Tensor:
        normalized = rms_norm(x.to(torch.promote_types(x.dtype, torch.float32)), self.weight, self.eps)
        return normalized.to(torch.promote_types(x.dtype, self.weight.dtype))


class WorkerEmbedding(nn.Embedding):
    """Looks up tokens[i] in worker i's table."""

    def forward(self, tokens: Tensor) -> Tensor:
        if self.weight.dim() == 2:
            return super().forward(tokens)
        # In an arena, the tables are not adjacent, so F.embedding cannot use them.
        worker = torch.arange(len(self.weight), device=tokens.device)
        singleton_dims = (1,) * (tokens.dim() - 1)
        worker = worker.view(-1, *singleton_dims)  # [N, 1, 1], which broadcasts against the tokens
        return self.weight[worker, tokens]


WORKER_CLASSES: dict[str, type[nn.Module]] = {
    "Linear": WorkerLinear,
    "RMSNorm": WorkerRMSNorm,
    "Embedding": WorkerEmbedding,
}
"""Maps the name of each module class that has parameters to its equivalent with a worker axis."""


@torch.no_grad()
def add_worker_axis(model: LanguageModel, seeds: Sequence[int], initialize: Callable[[int], None]) -> None:
    """Convert a model that was initialized from `seeds[0]` in place to one worker per seed.

    Each worker starts from the same weights as a single model on which `initialize(seed)` was called.
    """
    stacked: dict[nn.Module, Tensor] = {}  # each module has at most one parameter, `weight`
    for module in model.modules():
        for p in module.parameters(recurse=False):
            stacked[module] = p.new_empty(len(seeds), *p.shape)

    for worker, seed in enumerate(seeds):
        if worker and seed != seeds[worker - 1]:
            initialize(seed)
        for module, weights in stacked.items():
            weights[worker] = module.get_parameter("weight")

    for module, weights in stacked.items():
        module.__class__ = WORKER_CLASSES[type(module).__name__]
        module.weight = nn.Parameter(weights)
    model.num_workers = len(seeds)
