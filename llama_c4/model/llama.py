"""Llama: token embedding, pre-norm layers with rotary attention and SwiGLU, final norm, tied output head.

Functions of this package act on leading axes [..., T, C]. With a worker axis the model is N models of one shape: every
parameter has the leading axis N, tokens are [N, B, T], and row i of everything belongs to worker i alone. Names in the
state, the same with and without workers:
embedding.weight, layers.{i}.attention_norm.weight, layers.{i}.attention.{wq,wk,wv,wo}.weight,
layers.{i}.ffn_norm.weight, layers.{i}.ffn.{w_gate,w_up,w_down}.weight, norm.weight.

Letters: N workers, B micro-batch, T tokens, C hidden size, V vocabulary.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from llama_c4.config.schema import LlamaConfig
from llama_c4.model.backends import build_forms
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.layers import RMSNorm, TransformerLayer, weights_of
from llama_c4.model.ops.attention_masks import sees_whole_past, visible_masks
from llama_c4.model.ops.cross_entropy import LossForm
from llama_c4.model.ops.linear import NewParameter
from llama_c4.model.rope import RotaryTable
from llama_c4.runtime.seeding import generator

RESIDUAL_PROJECTIONS = ("attention.wo.weight", "ffn.w_down.weight")
"""Matrices whose output is added to the residual stream; initialized smaller by sqrt(2 num_layers)."""


class Llama(LanguageModel):
    """The model; parameters are left uninitialized (see `build_model`).

    Args:
        attention: What `runtime.attention` may be: auto, flex, flash, cudnn, efficient, math, reference.
        loss: Form of the cross-entropy of `loss_sum`.
        dtype: Of the parameters, float32 or float64.
        products: What autocast will round operands to; a forced attention kernel is tried in it. None is `dtype`.
        num_workers: N, for a model with a worker axis; None is an ordinary model without one.
    Raises:
        ConfigError: a forced attention kernel that cannot run here.
        ValueError: parameters in half precision, or heads that do not divide the hidden size into even parts.
    """

    def __init__(
        self,
        config: LlamaConfig,
        *,
        attention: str,
        loss: LossForm,
        device: torch.device | str = "cpu",
        dtype: torch.dtype = torch.float32,
        products: torch.dtype | None = None,
        num_workers: int | None = None,
    ) -> None:
        super().__init__()
        device = torch.device(device)
        _check(config, dtype)
        self._config, self.loss_form, self.num_workers = config, loss, num_workers
        workers = () if num_workers is None else (num_workers,)

        def new(*shape: int) -> nn.Parameter:
            return nn.Parameter(torch.empty(*workers, *shape, device=device, dtype=dtype))

        head_size = config.hidden_size // config.num_heads
        masked = not sees_whole_past(config)
        forms = build_forms(attention, device=device, dtype=products or dtype, head_size=head_size, masked=masked)
        self.in_blocks = attention == "flex"
        self.embedding = Embedding(config.vocab_size, config.hidden_size, new)
        self.layers = nn.ModuleList(TransformerLayer(config, new, forms=forms) for _ in range(config.num_layers))
        self.norm = RMSNorm(config.hidden_size, new, eps=config.norm_eps, normalize=forms.normalize_last)
        self.rotary = RotaryTable(
            length=config.context_length, head_size=head_size, theta=config.rope_theta, device=device, dtype=dtype
        )

    @property
    def config(self) -> LlamaConfig:
        return self._config

    @property
    def output_head(self) -> Tensor:
        return self.embedding.weight

    def hidden(self, tokens: Tensor) -> Tensor:
        in_blocks = self.in_blocks and torch.compiler.is_compiling()
        table, masks = self.rotary(tokens.shape[-1]), visible_masks(tokens, self.config, in_blocks=in_blocks)
        x = self.embedding(tokens)
        joint = weights_of(self.layers) if x.is_cuda else [None] * len(self.layers)  # a CPU has them one by one
        for i, (layer, weights) in enumerate(zip(self.layers, joint, strict=True)):
            x = self.run_part(layer, x, table, masks[i % len(masks)], weights)
        return self.norm(x)


class Embedding(nn.Module):
    """Rows of a matrix [V, C], or [N, V, C], which is the output head as well."""

    def __init__(self, entries: int, size: int, new: NewParameter) -> None:
        super().__init__()
        self.weight = new(entries, size)

    def forward(self, tokens: Tensor) -> Tensor:
        """[..., T] → [..., T, C]; with workers [N, ..., T] → [N, ..., T, C], rows by (worker, id)."""
        if self.weight.dim() == 2:
            return F.embedding(tokens, self.weight)
        # In an arena the matrices of two workers do not follow one another, so this is no lookup in a longer matrix.
        worker = torch.arange(len(self.weight), device=tokens.device)
        return self.weight[worker.view(-1, *(1,) * (tokens.dim() - 1)), tokens]


def build_model(
    config: LlamaConfig,
    *,
    seed: int | Sequence[int],
    device: torch.device | str,
    dtype: torch.dtype,
    attention: str,
    loss: LossForm,
    products: torch.dtype | None = None,
    num_workers: int | None = None,
) -> Llama:
    """Make a model with the initial weights of a seed; the global generators are not touched.

    Every matrix is normal with standard deviation init_std, the two residual projections of a layer with
    init_std / sqrt(2 num_layers); norm scales are 1. Weights are drawn in float32 on the CPU, one parameter after
    another, so all devices and dtypes start equal, and every worker starts as the ordinary model of its seed does.

    Args:
        config, device, dtype, attention, loss, products, num_workers: As for `Llama`.
        seed: One for all workers, or one for each.
    Raises:
        ValueError: as for `Llama`.
    """
    model = Llama(
        config,
        attention=attention,
        loss=loss,
        device=device,
        dtype=dtype,
        products=products,
        num_workers=num_workers,
    )
    initialize(model, seed=seed)
    return model


@torch.no_grad()
def initialize(model: Llama, *, seed: int | Sequence[int]) -> None:
    """Set all parameters to the initial weights of a seed, in place; all workers alike, or each to those of its own.

    Raises:
        ValueError: a list of seeds for another number of workers.
    """
    if isinstance(seed, int):
        _initialize(dict(model.named_parameters()), model.config, workers=model.num_workers is not None, seed=seed)
        return
    if len(seed) != model.num_workers:
        raise ValueError(f"{len(seed)} seeds for {model.num_workers} workers")
    for worker, own in enumerate(seed):
        rows = {name: p[worker] for name, p in model.named_parameters()}
        _initialize(rows, model.config, workers=False, seed=own)


def _initialize(parameters: dict[str, Tensor], config: LlamaConfig, *, workers: bool, seed: int) -> None:
    """Draw the weights of one ordinary model; a leading worker axis gets copies of them."""
    random = generator(seed, "initial weights")
    for name, parameter in parameters.items():
        shape = parameter.shape[1:] if workers else parameter.shape
        if len(shape) < 2:
            parameter.fill_(1.0)
            continue
        shrink = math.sqrt(2 * config.num_layers) if name.endswith(RESIDUAL_PROJECTIONS) else 1.0
        draw = torch.empty(shape, dtype=torch.float32).normal_(0.0, config.init_std / shrink, generator=random)
        parameter.copy_(draw)


def _check(config: LlamaConfig, dtype: torch.dtype) -> None:
    if dtype not in (torch.float32, torch.float64):
        raise ValueError(
            f"parameters in {str(dtype).removeprefix('torch.')} lose small updates; they are float32 (or float64), "
            "and runtime.precision=bfloat16 computes their products in bfloat16"
        )
    if config.hidden_size % (2 * config.num_heads):
        raise ValueError(
            f"model.num_heads={config.num_heads} does not divide model.hidden_size={config.hidden_size} into even heads"
        )
