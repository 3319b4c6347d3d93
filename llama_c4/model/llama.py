"""Llama: token embedding, pre-norm blocks with RoPE attention and SwiGLU, a final RMSNorm and an output head.

The head is tied to the embedding by default. Grouped-query attention (GQA), QK-norm and RoPE scaling are optional.

These are ordinary PyTorch modules, so hooks, `torch.func`, casts and replaced submodules work as usual. Tokens may have
any leading batch dimensions.

`build_model` also attaches a fast path, `fused_llama`, which computes the same function for losses and generation as
long as the model has no hooks and none of its modules was replaced or patched. To change the architecture, edit this
file or subclass `Llama`. Any edit of this file's code turns off the fast path, so the modules run as you wrote them.

Notation: T sequence length, C hidden size, F intermediate size, H query heads, G key and value heads, K head size,
V vocabulary size.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from llama_c4.config.architecture import check_attention_settings, get_head_size, get_num_kv_heads
from llama_c4.config.parametrization import RESIDUAL_PROJECTIONS, compute_factors
from llama_c4.config.schema import LlamaConfig, Role, RopeScalingConfig
from llama_c4.config.validation.dependent_keys import check_dependent_keys
from llama_c4.model.fused_llama import LLAMA_DIGEST, LLAMA_MODULE, FusedLlama
from llama_c4.model.language_model import FastPath, LinearHeadModel, cast_module
from llama_c4.model.ops.attention import (
    CausalAttention,
    Mask,
    build_attention,
    build_layer_masks,
    fused_attention,
    is_plain_causal,
)
from llama_c4.model.ops.cross_entropy import LossImpl
from llama_c4.model.worker_axis import add_worker_axis
from llama_c4.runtime.seeding import fork_global_generators, make_generator
from llama_c4.runtime.user_code.syntax import hash_source

MAX_ROPE_POSITIONS = 2**17
"""Most positions in a stored RoPE table. The limit of a Hugging Face model can be far beyond any length in use."""
# Read at import, because a later edit does not change the code that runs. A copy, as in a notebook, may have no file.
_SOURCE = Path(__file__).read_bytes() if __name__ == LLAMA_MODULE else None


class RMSNorm(nn.Module):
    """RMSNorm, x / sqrt(mean(x²) + eps) · weight. Statistics are computed in at least float32."""

    def __init__(self, size: int, eps: float) -> None:
        super().__init__()
        self.eps = eps
        self.weight = nn.Parameter(torch.ones(size))

    def forward(self, x: Tensor) -> Tensor:
        upcast = x.to(torch.promote_types(x.dtype, torch.float32))  # [..., size]
        mean_square = upcast.square().mean(dim=-1, keepdim=True)  # [..., 1]
        normalized = upcast * torch.rsqrt(mean_square + self.eps)
        output_dtype = torch.promote_types(x.dtype, self.weight.dtype)
        return (normalized * self.weight).to(output_dtype)


class RotaryTable(nn.Module):
    """Cosines and sines of the rotary position embedding (RoPE), shared by all layers.

    At position m, feature pair i is rotated by m · theta^(-2i/K), unless `scaling` lowers that frequency. The table is
    float32, or float64 in a float64 model, and is not in the state dict. It follows changes of the dtype and settings
    such as `theta`, unless it was edited. For a sequence beyond `MAX_ROPE_POSITIONS`, it is computed in each call.
    """

    table: Tensor

    def __init__(self, length: int, head_size: int, theta: float, scaling: RopeScalingConfig | None = None) -> None:
        super().__init__()
        self.length = length
        self.head_size = head_size
        self.theta = theta
        self.scaling = scaling
        table = self._compute(torch.empty(0), min(length, MAX_ROPE_POSITIONS))
        self.register_buffer("table", table, persistent=False)

    def forward(self, length: int) -> Tensor:
        """Return (cos, sin) for the first `length` positions, [length, K/2, 2]."""
        if length > self.length:
            raise ValueError(f"{length} tokens exceed the model's context length of {self.length}")
        if length > max(len(self.table), MAX_ROPE_POSITIONS):
            return self._compute(self.table, length)
        return self.table[:length]

    def reset_table(self) -> None:
        """Compute the table again, which discards any edit."""
        self.table = self._compute(self.table, min(self.length, MAX_ROPE_POSITIONS))

    def _is_edited(self) -> bool:
        """Check whether the user has made the table trainable or changed its values."""
        if isinstance(self.table, nn.Parameter):
            return True
        if self.table.is_meta:
            return False
        expected = self._compute(self.table, len(self.table))
        return not torch.equal(self.table, expected)

    def _compute(self, like: Tensor, length: int) -> Tensor:
        """Compute the table on the CPU, so that all devices get the same values, and move it to `like.device`."""
        dtype = torch.promote_types(like.dtype, torch.float32)
        exponents = torch.arange(0, self.head_size, 2, dtype=dtype, device="cpu") / self.head_size
        frequencies = scale_frequencies(1.0 / self.theta**exponents, self.scaling)  # [K/2]
        positions = torch.arange(length, dtype=dtype, device="cpu")
        angles = torch.outer(positions, frequencies)  # [length, K/2]
        table = torch.stack((angles.cos(), angles.sin()), dim=-1)  # [length, K/2, 2]
        return table.to(like.device)

    def __setattr__(self, name: str, value: Any) -> None:
        """Recompute the table after an assignment such as `model.rotary.theta = 500_000`."""
        is_setting = name != "training" and not isinstance(value, Tensor | nn.Module)
        if not (is_setting and hasattr(self, "table")):
            super().__setattr__(name, value)
            return

        is_edited = self._is_edited()  # must compare with the table of the old settings
        super().__setattr__(name, value)
        if not is_edited:
            self.reset_table()
        elif name in ("theta", "scaling"):
            warnings.warn(f"rotary.{name} has no effect on an edited table. Set it before the edit.", stacklevel=2)

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> RotaryTable:
        # Module.to, .half, .cuda, .to_empty etc. all call _apply. They must not round or discard the table's values.
        def convert(tensor: Tensor) -> Tensor:
            if tensor is not self.table:
                return fn(tensor)
            target = fn(tensor.new_empty(0))  # reveals the new device and dtype
            dtype = torch.promote_types(target.dtype, torch.float32)
            if (tensor.is_meta or dtype != tensor.dtype) and not self._is_edited():
                return self._compute(target, len(tensor))
            return tensor.to(target.device, dtype)

        return super()._apply(convert, recurse)


def scale_frequencies(frequencies: Tensor, scaling: RopeScalingConfig | None) -> Tensor:
    """Apply RoPE scaling to frequencies f [K/2], in radians per position.

    linear returns f / factor. llama3 returns s f + (1 - s) f / factor, where s rises linearly from 0 to 1 as the number
    of rotations within the original context rises from `low_freq_factor` to `high_freq_factor`.
    """
    if scaling is None:
        return frequencies
    if scaling.type == "linear":
        return frequencies / scaling.factor

    low, high = scaling.low_freq_factor, scaling.high_freq_factor
    original_length = scaling.original_context_length
    assert low is not None and high is not None and original_length is not None  # see `check_attention_settings`
    rotations = frequencies * original_length / (2 * math.pi)
    unscaled_share = ((rotations - low) / (high - low)).clamp(0, 1)  # s
    return torch.lerp(frequencies / scaling.factor, frequencies, unscaled_share)


def apply_rope(x: Tensor, rope: Tensor) -> Tensor:
    """Rotate queries or keys [..., H, T, K] by the angles in `rope` [T, K/2, 2], pairing features i and i + K/2."""
    x1, x2 = x.chunk(2, dim=-1)  # each [..., H, T, K/2]
    cos, sin = rope.unbind(-1)  # each [T, K/2]
    rotated = torch.cat((x1 * cos - x2 * sin, x2 * cos + x1 * sin), dim=-1)
    return rotated.to(x.dtype)


class Attention(nn.Module):
    """Causal multi-head self-attention with RoPE. `attend` computes softmax(q kᵀ / sqrt(K) + mask) v.

    With G < H key and value heads, query head h reads head h // (H/G). QK-norm normalizes each query and key head
    before RoPE, with one scale [K] for all query heads and one for all key heads.
    """

    def __init__(self, config: LlamaConfig, attend: CausalAttention = fused_attention) -> None:
        super().__init__()
        self.head_size = get_head_size(config)
        self.attend = attend

        query_size = config.num_heads * self.head_size  # H·K
        kv_size = get_num_kv_heads(config) * self.head_size  # G·K
        self.wq = nn.Linear(config.hidden_size, query_size, bias=False)
        self.wk = nn.Linear(config.hidden_size, kv_size, bias=False)
        self.wv = nn.Linear(config.hidden_size, kv_size, bias=False)
        self.wo = nn.Linear(query_size, config.hidden_size, bias=False)
        self.q_norm = RMSNorm(self.head_size, config.norm_eps) if config.qk_norm else None
        self.k_norm = RMSNorm(self.head_size, config.norm_eps) if config.qk_norm else None

    def forward(self, x: Tensor, rope: Tensor, mask: Mask = None) -> Tensor:
        """Attend to the current and earlier positions: [..., T, C] → [..., T, C]."""
        # Project, split the features into heads, and move the heads in front of the positions.
        heads_shape = (-1, self.head_size)
        q = self.wq(x).unflatten(-1, heads_shape).transpose(-3, -2)  # [..., H, T, K]
        k = self.wk(x).unflatten(-1, heads_shape).transpose(-3, -2)  # [..., G, T, K]
        v = self.wv(x).unflatten(-1, heads_shape).transpose(-3, -2)  # [..., G, T, K]

        if self.q_norm is not None:
            q = self.q_norm(q)
        if self.k_norm is not None:
            k = self.k_norm(k)

        # Under autocast, QK-norm returns float32 while v is bfloat16.
        q = apply_rope(q, rope).to(v.dtype)
        k = apply_rope(k, rope).to(v.dtype)

        heads = self.attend(q, k, v, mask).to(v.dtype)  # [..., H, T, K]
        concatenated = heads.transpose(-3, -2).flatten(-2)  # [..., T, H·K]
        return self.wo(concatenated)


class SwiGLU(nn.Module):
    """SwiGLU feed-forward network, C → F → C."""

    def __init__(self, config: LlamaConfig) -> None:
        super().__init__()
        self.w_gate = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.w_up = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.w_down = nn.Linear(config.intermediate_size, config.hidden_size, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        gated = F.silu(self.w_gate(x)) * self.w_up(x)  # [..., T, F]
        return self.w_down(gated)


class Block(nn.Module):
    """Pre-norm transformer block, [..., T, C] → [..., T, C]."""

    def __init__(self, config: LlamaConfig, attend: CausalAttention = fused_attention) -> None:
        super().__init__()
        self.attention_norm = RMSNorm(config.hidden_size, config.norm_eps)
        self.attention = Attention(config, attend)
        self.ffn_norm = RMSNorm(config.hidden_size, config.norm_eps)
        self.ffn = SwiGLU(config)

    def forward(self, x: Tensor, rope: Tensor, mask: Mask = None) -> Tensor:
        x = x + self.attention(self.attention_norm(x), rope, mask)
        return x + self.ffn(self.ffn_norm(x))


class Llama(LinearHeadModel):
    """Llama language model: tokens [..., T] → logits [..., T, V] = hidden(tokens) · output_headᵀ.

    Args:
        config: The architecture; see `build_llama_config`.
        seed: Seed of the initial weights. None draws them from torch's global generator.
        attention: Attention implementation: auto, flex, flash, cudnn, efficient, math or reference.
        loss: Cross-entropy implementation used by `loss_sum`: plain or chunked.
        device: Defaults to torch's default device.
        dtype: Parameter dtype, float32 or float64.
        products: The dtype of matmuls under autocast. Defaults to `dtype`. If `attention` names a specific kernel,
            that kernel is tested with this dtype, and is used only for inputs of this dtype.
        recompute: Enables activation checkpointing.
        fast_path: A faster implementation of `hidden`, for losses and generation. Ignored if `is_edited()`.
        initialize: False leaves the parameters uninitialized, for a caller that loads a checkpoint next.

    Raises:
        ConfigError: The selected attention kernel cannot run on this device.
        ValueError: `dtype` is half precision, or the settings of the heads, RoPE or the base size are inconsistent.
    """

    def __init__(
        self,
        config: LlamaConfig,
        *,
        seed: int | None = None,
        attention: str = "auto",
        loss: LossImpl = "chunked",
        device: torch.device | str | None = None,
        dtype: torch.dtype = torch.float32,
        products: torch.dtype | None = None,
        recompute: bool = False,
        fast_path: FastPath | None = None,
        initialize: bool = True,
    ) -> None:
        super().__init__()
        if dtype not in (torch.float32, torch.float64):
            raise ValueError(
                f"dtype={str(dtype).removeprefix('torch.')}: parameters must be float32 or float64, because small "
                "updates would be lost. For mixed precision, set runtime.precision=bfloat16."
            )
        errors = [*check_attention_settings(config), *check_dependent_keys(model=config)]
        if errors:
            raise ValueError("\n".join(errors))

        self._config = config
        self.loss_impl = loss
        self.uses_flex_attention = attention == "flex"
        self.recompute = recompute
        self.fast_path = None if is_edited() else fast_path
        self.init_seed = seed
        self.keeps_constructor_value: set[str] = set()  # names of the parameters that `init_weights` skips

        device = torch.device(device or torch.get_default_device())
        head_size = get_head_size(config)
        attend = build_attention(
            attention, device=device, dtype=products or dtype, head_size=head_size, masked=not is_plain_causal(config)
        )

        # The meta device skips torch's default initialization, but would lose the values that an edit assigns.
        keeps_values = is_edited() and device.type != "meta"
        seeding = fork_global_generators(seed, "llama modules") if keeps_values and seed is not None else nullcontext()
        with seeding, torch.device("cpu" if keeps_values else "meta"):
            self.embedding = nn.Embedding(config.vocab_size, config.hidden_size)
            self.layers = nn.ModuleList(Block(config, attend) for _ in range(config.num_layers))
            self.norm = RMSNorm(config.hidden_size, config.norm_eps)
            self.rotary = RotaryTable(config.context_length, head_size, config.rope_theta, config.rope_scaling)
            # Last, so that a seed gives the same other weights with and without it.
            self.lm_head: nn.Linear | None = None
            if not config.tie_embeddings:
                self.lm_head = nn.Linear(config.hidden_size, config.vocab_size, bias=False)

        if keeps_values:
            _keep_constructor_values(self)
        if is_edited():
            cast_module(self.to(device), dtype)
        else:
            _allocate(self, device, dtype)

        if initialize and device.type != "meta":
            init_weights(self, seed)

    @property
    def config(self) -> LlamaConfig:
        return self._config

    @property
    def head_module(self) -> nn.Module | None:
        return self.lm_head

    @property
    def output_head(self) -> Tensor:
        if self.lm_head is not None:
            return self.lm_head.weight
        if not hasattr(self.embedding, "weight"):
            raise TypeError("model.embedding must have an attribute `weight` [V, C], which is also the output head")
        return self.embedding.weight

    def hidden(self, tokens: Tensor) -> Tensor:
        """Compute the final hidden states after the last norm: [..., T] → [..., T, C]."""
        rope = self.rotary(tokens.shape[-1])  # [T, K/2, 2]
        masks = self.build_masks(tokens)

        x = self.embedding(tokens)  # [..., T, C]
        for i, layer in enumerate(self.layers):
            mask = masks[i % len(masks)]
            x = self.maybe_checkpoint(layer, x, rope, mask)  # calls layer(x, rope, mask)
        return self.norm(x)

    def build_masks(self, tokens: Tensor) -> tuple[Mask, ...]:
        """Build the masks for document masking and sliding windows. Layer i uses `masks[i % len(masks)]`."""
        use_block_mask = self.uses_flex_attention and torch.compiler.is_compiling()
        return build_layer_masks(tokens, self.config, use_block_mask=use_block_mask)

    @torch.no_grad()
    def init_matrices(self, module: nn.Module) -> None:
        """Initialize the matrices of a submodule that a subclass has attached, by the rules of `init_weights`.

        Each matrix is drawn from the seed and its name, so it does not depend on any other weight.
        """
        names = {parameter: name for name, parameter in self.named_parameters()}
        for parameter in module.parameters():
            if parameter.dim() < 2:
                continue
            name = names.get(parameter)
            if name is None:
                raise ValueError("init_matrices needs a submodule of the model. Assign the module first")
            rng = None if self.init_seed is None else make_generator(self.init_seed, f"initial weights of {name}")
            parameter.copy_(_draw_matrix(self, name, parameter.shape, rng))


def is_edited() -> bool:
    """Check whether this is a copy or an edit of the file that the fast path implements, except for its comments."""
    return _SOURCE is None or hash_source(_SOURCE) != LLAMA_DIGEST


def _allocate(model: Llama, device: torch.device, dtype: torch.dtype) -> None:
    """Allocate the parameters and the RoPE table. Unlike `to_empty`, this also works on fake tensors."""
    for module in model.modules():
        for name, placeholder in list(module.named_parameters(recurse=False)):
            weight = torch.empty(placeholder.shape, device=device, dtype=dtype)
            setattr(module, name, nn.Parameter(weight))
    model.rotary.to(dtype).to_empty(device=device)


@torch.no_grad()
def _keep_constructor_values(model: Llama) -> None:
    """Exempt all parameters from `init_weights`, except Linear and Embedding weights and RMSNorm scales of 1.

    Linear biases start at 0. Vectors get the muP factor of a norm scale, which is 1 outside the final norm.
    """
    for name, parameter in model.named_parameters():
        module_name, _, attribute = name.rpartition(".")
        module = model.get_submodule(module_name)
        is_matrix = isinstance(module, nn.Linear | nn.Embedding) and attribute == "weight"
        is_unit_scale = isinstance(module, RMSNorm) and parameter.dim() == 1 and bool((parameter == 1).all())
        if is_matrix or is_unit_scale:
            continue

        model.keeps_constructor_value.add(name)
        if isinstance(module, nn.Linear) and attribute == "bias":
            parameter.zero_()
        elif parameter.dim() == 1 and parameter.is_floating_point():
            parameter.mul_(compute_factors(model.config, name, "norm").init)


@torch.no_grad()
def init_weights(model: Llama, seed: int | None) -> None:
    """Initialize the parameters in place, from a seed or else from torch's global generator.

    Matrices are drawn from a normal distribution with std `init_std`, or `init_std / sqrt(2 · num_layers)` for the
    residual projections if `scale_residual_init` is set. `embedding_init_std` and `head_init_std` replace `init_std`
    for their matrices. Norm scales are 1. muP and CompleteP multiply these values; see `config.parametrization`.
    Weights are drawn in float32 on CPU, one parameter at a time, so they do not depend on device or dtype.

    If you edit this file, Linear and Embedding weights are still drawn here. Linear biases start at 0, and other
    parameters keep the values from their constructors.
    """
    rng = None if seed is None else make_generator(seed, "initial weights")
    for name, parameter in model.named_parameters():
        if name in model.keeps_constructor_value:
            continue
        if parameter.dim() == 1:
            factors = compute_factors(model.config, name, "norm")
            parameter.fill_(factors.init)
        else:
            parameter.copy_(_draw_matrix(model, name, parameter.shape, rng))


def _draw_matrix(model: Llama, name: str, shape: torch.Size, rng: torch.Generator | None) -> Tensor:
    """Draw the initial values of a parameter such as `layers.0.attention.wq.weight`; see `init_weights`."""
    config = model.config
    module_name, _, _ = name.rpartition(".")
    role: Role
    if isinstance(model.get_submodule(module_name), nn.Embedding):
        role = "embedding"
    elif name == "lm_head.weight":
        role = "head"
    else:
        role = "matrix"

    if name == "embedding.weight" and config.embedding_init_std is not None:
        std = config.embedding_init_std
    elif name == "lm_head.weight" and config.head_init_std is not None:
        std = config.head_init_std
    elif config.scale_residual_init and name.endswith(RESIDUAL_PROJECTIONS):
        depth = config.base_depth or config.num_layers
        std = config.init_std / math.sqrt(2 * depth)  # each block adds to the residual stream twice
    else:
        std = config.init_std
    std *= compute_factors(config, name, role).init  # 1 without muP or CompleteP

    matrix = torch.empty(shape, dtype=torch.float32, device="cpu")
    return matrix.normal_(0.0, std, generator=rng)


def build_llama_config(**settings: Any) -> LlamaConfig:
    """Build a config from keyword arguments, which are named like the `model.*` settings and have the same defaults.

    `num_layers`, `hidden_size`, `num_heads` and `intermediate_size` are required. `rope_scaling` may be a dictionary.
    """
    defaults: dict[str, Any] = {
        "name": "llama",
        "vocab_size": 32_000,
        "context_length": 1024,
        "rope_theta": 10_000.0,
        "norm_eps": 1e-5,
        "init_std": 0.02,
        "document_end": None,
        "segment_cap": None,
        "window_blocks": None,
    }
    scaling = settings.get("rope_scaling")
    if isinstance(scaling, Mapping):
        settings["rope_scaling"] = RopeScalingConfig(**scaling)
    return LlamaConfig(**(defaults | settings))


def build_model(
    config: LlamaConfig,
    *,
    seed: int | Sequence[int],
    device: torch.device | str | None = None,
    dtype: torch.dtype = torch.float32,
    attention: str = "auto",
    loss: LossImpl = "chunked",
    products: torch.dtype | None = None,
    recompute: bool = False,
    num_workers: int | None = None,
    initialize: bool = True,
) -> Llama:
    """Build a Llama with its fast path, without touching the global RNG state. See `Llama` for options and errors.

    Args:
        seed: One seed for all workers, or one seed per worker.
        num_workers: Number of packed workers (see `worker_axis`), or None for a single model.

    Raises:
        ValueError: The number of seeds differs from the number of workers.
    """
    if not isinstance(seed, int) and len(seed) != num_workers:
        raise ValueError(f"got {len(seed)} seeds for {num_workers} workers; expected one seed per worker")
    num_models = num_workers or 1
    seeds = [seed] * num_models if isinstance(seed, int) else seed

    model = Llama(
        config,
        seed=seeds[0],
        attention=attention,
        loss=loss,
        device=device,
        dtype=dtype,
        products=products,
        recompute=recompute,
        fast_path=FusedLlama.for_attention(attention),
        initialize=initialize,
    )
    if num_workers is not None:
        add_worker_axis(model, seeds, partial(init_weights, model))
    return model
