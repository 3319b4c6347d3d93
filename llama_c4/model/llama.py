"""Llama: token embedding, pre-norm transformer layers with RoPE and SwiGLU, a final RMSNorm and a tied output head.

The model accepts any leading batch dimensions. With `num_workers=N` it holds N independent models of the same shape,
the "workers" of simulated decentralized training. Every parameter then gains a leading axis N, tokens are
[N, B, T], and index i along that axis belongs to worker i.

The state dict has the same keys with and without workers:

    embedding.weight
    layers.{i}.attention_norm.weight
    layers.{i}.attention.{wq,wk,wv,wo}.weight
    layers.{i}.ffn_norm.weight
    layers.{i}.ffn.{w_gate,w_up,w_down}.weight
    norm.weight

Notation: N workers, B micro-batch size, T sequence length, C hidden size, V vocabulary size.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from llama_c4.config.schema import LlamaConfig
from llama_c4.model.backends import build_backend
from llama_c4.model.language_model import LinearHeadModel
from llama_c4.model.layers import RMSNorm, TransformerLayer, fuse_layer_weights
from llama_c4.model.ops.attention_masks import build_layer_masks, is_plain_causal
from llama_c4.model.ops.cross_entropy import LossImpl
from llama_c4.model.ops.linear import ParameterFactory
from llama_c4.model.rope import RotaryTable
from llama_c4.runtime.seeding import make_generator

RESIDUAL_PROJECTIONS = ("attention.wo.weight", "ffn.w_down.weight")
"""Projections that write to the residual stream. Their initial std is divided by sqrt(2 · num_layers)."""


class Llama(LinearHeadModel):
    """Llama language model. The constructor leaves parameters uninitialized; use `build_model` to initialize them.

    Args:
        attention: Attention implementation: auto, flex, flash, cudnn, efficient, math or reference.
        loss: Cross-entropy implementation used by `loss_sum`: plain or chunked.
        dtype: Parameter dtype, float32 or float64.
        products: The dtype of matmuls under autocast. Defaults to `dtype`. If `attention` names a specific kernel,
            that kernel is tested with this dtype, and is used only for inputs of this dtype.
        num_workers: Number of model replicas, or None for a model without a worker axis.

    Raises:
        ConfigError: The selected attention kernel cannot run on this device.
        ValueError: `dtype` is half precision, or hidden_size / num_heads is not an even integer.
    """

    def __init__(
        self,
        config: LlamaConfig,
        *,
        attention: str,
        loss: LossImpl,
        device: torch.device | str = "cpu",
        dtype: torch.dtype = torch.float32,
        products: torch.dtype | None = None,
        num_workers: int | None = None,
    ) -> None:
        super().__init__()
        device = torch.device(device)
        _check_config(config, dtype)
        self._config = config
        self.loss_impl = loss
        self.num_workers = num_workers
        worker_axis = () if num_workers is None else (num_workers,)

        def new_parameter(*shape: int) -> nn.Parameter:
            return nn.Parameter(torch.empty(*worker_axis, *shape, device=device, dtype=dtype))

        head_size = config.hidden_size // config.num_heads
        needs_mask = not is_plain_causal(config)
        backend = build_backend(
            attention, device=device, dtype=products or dtype, head_size=head_size, masked=needs_mask
        )
        self.uses_flex_attention = attention == "flex"
        self.embedding = Embedding(config.vocab_size, config.hidden_size, new_parameter)
        self.layers = nn.ModuleList(
            TransformerLayer(config, new_parameter, backend=backend) for _ in range(config.num_layers)
        )
        self.norm = RMSNorm(config.hidden_size, new_parameter, eps=config.norm_eps, normalize=backend.normalize_final)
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
        """Compute the final hidden states after the last norm: [..., T] → [..., T, C]."""
        use_block_mask = self.uses_flex_attention and torch.compiler.is_compiling()
        rope = self.rotary(tokens.shape[-1])
        masks = build_layer_masks(tokens, self.config, use_block_mask=use_block_mask)
        x = self.embedding(tokens)  # [..., T, C]
        # On GPU, fuse the weights of all layers at once to save kernel launches. On CPU, each layer fuses its weights.
        fused_weights = fuse_layer_weights(self.layers) if x.is_cuda else [None] * len(self.layers)
        for i, (layer, weights) in enumerate(zip(self.layers, fused_weights, strict=True)):
            x = self.maybe_checkpoint(layer, x, rope, masks[i % len(masks)], weights)
        return self.norm(x)


class Embedding(nn.Module):
    """Token embedding with a weight [V, C] or [N, V, C], which is tied to the output head."""

    def __init__(self, vocab_size: int, hidden_size: int, new_parameter: ParameterFactory) -> None:
        super().__init__()
        self.weight = new_parameter(vocab_size, hidden_size)

    def forward(self, tokens: Tensor) -> Tensor:
        """Look up tokens: [..., T] → [..., T, C]. With workers, tokens[i] is looked up in worker i's table."""
        if self.weight.dim() == 2:
            return F.embedding(tokens, self.weight)
        # In the workers' flat buffer (`model.arena`), the tables are not adjacent, so F.embedding cannot use them.
        worker = torch.arange(len(self.weight), device=tokens.device)
        return self.weight[worker.view(-1, *(1,) * (tokens.dim() - 1)), tokens]


def build_model(
    config: LlamaConfig,
    *,
    seed: int | Sequence[int],
    device: torch.device | str,
    dtype: torch.dtype,
    attention: str,
    loss: LossImpl,
    products: torch.dtype | None = None,
    num_workers: int | None = None,
) -> Llama:
    """Build a Llama and initialize it from a seed, without touching the global RNG state.

    Matrices are drawn from a normal distribution with std `init_std`, or `init_std / sqrt(2 · num_layers)` for the
    residual projections. Norm scales are 1. Weights are drawn in float32 on CPU, one parameter at a time, so they do
    not depend on device or dtype. A worker starts from the same weights as a single model with the same seed.

    See `Llama` for the other arguments and the errors.

    Args:
        seed: One seed for all workers, or one seed per worker.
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
    init_weights(model, seed=seed)
    return model


@torch.no_grad()
def init_weights(model: Llama, *, seed: int | Sequence[int]) -> None:
    """Initialize all parameters in place, from one shared seed or from one seed per worker.

    Raises:
        ValueError: The number of seeds differs from the number of workers.
    """
    if isinstance(seed, int):
        parameters: dict[str, Tensor] = dict(model.named_parameters())
        _init_from_seed(parameters, model.config, has_worker_axis=model.num_workers is not None, seed=seed)
        return
    if len(seed) != model.num_workers:
        raise ValueError(f"got {len(seed)} seeds for {model.num_workers} workers; expected one seed per worker")
    for worker, worker_seed in enumerate(seed):
        parameters = {name: p[worker] for name, p in model.named_parameters()}
        _init_from_seed(parameters, model.config, has_worker_axis=False, seed=worker_seed)


def _init_from_seed(parameters: dict[str, Tensor], config: LlamaConfig, *, has_worker_axis: bool, seed: int) -> None:
    """Draw the weights of a single model, and broadcast them along the worker axis if there is one."""
    rng = make_generator(seed, "initial weights")
    for name, parameter in parameters.items():
        shape = parameter.shape[1:] if has_worker_axis else parameter.shape
        if len(shape) < 2:
            parameter.fill_(1.0)
            continue
        depth_scale = math.sqrt(2 * config.num_layers) if name.endswith(RESIDUAL_PROJECTIONS) else 1.0
        values = torch.empty(shape, dtype=torch.float32).normal_(0.0, config.init_std / depth_scale, generator=rng)
        parameter.copy_(values)


def _check_config(config: LlamaConfig, dtype: torch.dtype) -> None:
    if dtype not in (torch.float32, torch.float64):
        raise ValueError(
            f"dtype={str(dtype).removeprefix('torch.')}: parameters must be float32 or float64, because small updates "
            "would be lost. For mixed precision, set runtime.precision=bfloat16."
        )
    if config.hidden_size % (2 * config.num_heads):
        raise ValueError(
            f"model.num_heads={config.num_heads}: must divide model.hidden_size={config.hidden_size} into heads of "
            "even size"
        )
