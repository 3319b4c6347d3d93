"""Parameter counts, FLOPs and memory estimates, computed from the config. Does not import torch.

Notation: B micro-batch size, T sequence length, C hidden size, F intermediate size, L layers, H query heads, G key and
value heads, K head size, V vocabulary size, P parameters.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection
from typing import Literal

from llama_c4.config.architecture import get_head_size, get_num_kv_heads
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import (
    CustomModelConfig,
    LlamaConfig,
    ModelConfig,
    SpeedrunConfig,
    TrainerConfig,
)
from llama_c4.model.speedrun import layout

CHUNK_ROWS = {"cpu": 512, "cuda": 8192}
"""Number of tokens (rows of the logit matrix) that the chunked loss processes at a time, by device type."""
SOFTMAX_ROWS = {"cpu": 64, "cuda": 8192}
"""Rows per softmax call within a chunk. The CPU value is small, so that the rows stay in cache between operations."""
MAX_PLAIN_LOGIT_BYTES = 2**30
"""On CUDA, `runtime.loss=auto` selects the plain (unchunked) loss if the full float32 logits fit in this many bytes."""
ExecutionMode = Literal["cpu", "cuda", "compiled"]
"""CPU, eager mode on GPU, or torch.compile on GPU."""
SAVED_VECTORS: dict[ExecutionMode, tuple[int, int]] = {"cpu": (4, 3), "cuda": (2, 3), "compiled": (2, 2)}
"""Vectors that a layer saves for backward, per token: of size C, and of size (H + G)·K, which is 2C by default."""
SAVED_BYTES = {"float64": 8.0, "float32": 4.0, "bfloat16": 2.0}
"""Bytes per saved activation value."""
CPU_BFLOAT16_BYTES = 2.6
"""Average bytes per saved value under bfloat16 autocast on CPU, which also saves the float32 residual stream."""
PLAIN_LOGIT_BYTES: dict[ExecutionMode, dict[str, int]] = {
    "cpu": {"float64": 24, "float32": 12, "bfloat16": 10},
    "cuda": {"float64": 24, "float32": 12, "bfloat16": 12},
    "compiled": {"float64": 16, "float32": 8, "bfloat16": 3},
}
"""Bytes per logit in the plain loss: logits, log-probabilities and their gradient. Compiled code needs fewer."""
CHUNKED_LOGIT_BYTES = {"float64": 8, "float32": 4, "bfloat16": 3}
"""Bytes per materialized logit in the chunked loss, which uses a single buffer.

Under bfloat16, the buffer is bfloat16 or float32, depending on hardware support. The eager softmax needs a second
buffer.
"""
CUBLAS_BYTES = 32 << 20
"""Size of the cuBLAS workspace."""
MASK_BYTES = {"float64": 8, "float32": 4, "bfloat16": 2}
"""Bytes per element of an attention mask saved by a fused kernel."""
ACCUMULATOR_BYTES = {"float32": 4, "compensated": 8, "float64": 8, "int64": 8}
"""Bytes per parameter for each value of `trainer.accumulator`."""
LANCZOS_VECTORS, DENSITY_VECTORS = 41, 16
"""Lanczos vectors stored to estimate the top Hessian eigenvalue, and the Hessian's spectral density, in training."""
DYNAMICS_COPIES = {
    **dict.fromkeys(("gradients", "updates", "token_losses"), 5),
    "singular_values": 6,
    "norms": 10,
    **dict.fromkeys(("noise", "line", "curvature", "blocks"), 14),
    "spectrum": 14 + DENSITY_VECTORS,
    "sharpness": 14 + LANCZOS_VECTORS,
}
"""Peak number of extra model-sized vectors for each `dynamics` setting, measured with torch's allocator."""


def get_parameter_shapes(config: LlamaConfig) -> dict[str, tuple[int, ...]]:
    """Map the name of each parameter of a Llama to its shape, in the order of `named_parameters`."""
    table, block = (config.vocab_size, config.hidden_size), _get_block_shapes(config)
    layers = {f"layers.{i}.{name}.weight": shape for i in range(config.num_layers) for name, shape in block.items()}
    head = {} if config.tie_embeddings else {"lm_head.weight": table}
    return {"embedding.weight": table, **layers, "norm.weight": (config.hidden_size,), **head}


def _get_block_shapes(config: LlamaConfig) -> dict[str, tuple[int, ...]]:
    hidden, intermediate, head_size = config.hidden_size, config.intermediate_size, get_head_size(config)
    query_size, kv_size = config.num_heads * head_size, get_num_kv_heads(config) * head_size
    return {
        "attention_norm": (hidden,),
        "attention.wq": (query_size, hidden),
        "attention.wk": (kv_size, hidden),
        "attention.wv": (kv_size, hidden),
        "attention.wo": (hidden, query_size),
        **dict.fromkeys(("attention.q_norm", "attention.k_norm") if config.qk_norm else (), (head_size,)),
        "ffn_norm": (hidden,),
        "ffn.w_gate": (intermediate, hidden),
        "ffn.w_up": (intermediate, hidden),
        "ffn.w_down": (hidden, intermediate),
    }


def num_parameters(config: ModelConfig) -> int:
    """Count the unique parameters.

    For Llama, P = V·C + L·(2·(H + G)·K·C + 3·C·F + 2C) + C. An untied output head adds V·C, and QK-norm adds 2·L·K. For
    the NanoGPT speedrun model, all elements of its parameter tensors are counted, including those that it never uses. A
    custom model was counted when its config was composed.

    Raises:
        ConfigError: The config of a custom model was composed without running the model's code.
    """
    if isinstance(config, CustomModelConfig):
        if config.num_parameters is None:
            raise ConfigError(f"model._target_={config.class_path}: the config does not record the parameter count.")
        return config.num_parameters
    if isinstance(config, SpeedrunConfig):
        return layout.num_parameters(config)
    per_layer = sum(map(math.prod, _get_block_shapes(config).values()))
    tables = config.vocab_size * config.hidden_size + _count_untied_head(config)
    return tables + config.num_layers * per_layer + config.hidden_size


def _count_untied_head(config: ModelConfig) -> int:
    """Count the parameters that `model.tie_embeddings=false` adds to a Llama: V·C, and 0 for any other model."""
    if isinstance(config, LlamaConfig) and not config.tie_embeddings:
        return config.vocab_size * config.hidden_size
    return 0


def num_budget_parameters(config: ModelConfig) -> int:
    """Count the parameters that `training.tokens_per_parameter` multiplies.

    A Llama's untied head and QK-norm scales are not counted, so that neither option changes the training data.
    """
    if isinstance(config, LlamaConfig):
        config = dataclasses.replace(config, tie_embeddings=True, qk_norm=False)
    return num_parameters(config)


def num_non_embedding_parameters(config: ModelConfig) -> int:
    """Count the non-embedding parameters, which some papers report as the model size.

    A Llama's output head is excluded, tied or not.
    """
    if isinstance(config, CustomModelConfig):
        return num_parameters(config) - (config.num_embedding_parameters or 0)
    if isinstance(config, SpeedrunConfig):
        return num_parameters(config) - layout.num_embedding_parameters(config)
    return num_parameters(config) - config.vocab_size * config.hidden_size - _count_untied_head(config)


def flops_per_target(config: ModelConfig) -> int:
    """Compute the FLOPs of the forward and backward pass per token, 6P + 12·L·T·H·K.

    P counts the vocabulary matrix once, because the embedding of an untied model is only a table look-up.

    A multiply-add is 2 FLOPs, and each forward matmul has two more in backward. As is usual for MFU, the attention term
    counts all T positions, not only the causal half. `model=20m` needs 154 MFLOPs per token. For the speedrun model,
    the count is 6 FLOPs for each weight that a token is multiplied with, plus the cost of attending to a full sliding
    window. For a custom model it is the rule of thumb 6P, which ignores attention, sparsity and weight sharing.
    """
    if isinstance(config, CustomModelConfig):
        return 6 * num_parameters(config)
    if isinstance(config, SpeedrunConfig):
        return 6 * (layout.matmul_macs_per_token(config) + layout.attention_macs_per_token(config))
    attention = 12 * config.num_layers * config.context_length * config.num_heads * get_head_size(config)
    return 6 * (num_parameters(config) - _count_untied_head(config)) + attention


def choose_loss(
    *, device_type: str, micro_batch_size: int, context_length: int, vocab_size: int
) -> Literal["plain", "chunked"]:
    """Choose the cross-entropy implementation for `runtime.loss=auto`. See docs/performance.md for measurements.

    On CPU, the chunked loss is used whenever there is more than one chunk. If the allocator keeps freed memory instead
    of returning it to the OS, the chunked loss is as fast as the plain loss and halves the peak memory of the 20m
    preset. On other devices, the plain loss is used if the full logits fit in 1 GiB. That rule is based only on memory;
    speed was not measured.
    """
    rows = micro_batch_size * context_length
    if device_type == "cpu":
        return "chunked" if rows > CHUNK_ROWS["cpu"] else "plain"
    return "chunked" if rows * vocab_size * 4 > MAX_PLAIN_LOGIT_BYTES else "plain"


def estimate_memory_bytes(
    config: ModelConfig,
    *,
    micro_batch_size: int,
    precision: Literal["float32", "bfloat16", "float64"],
    loss: Literal["plain", "chunked"],
    device_type: str = "cpu",
    compiled: bool = False,
    num_workers: int = 1,
    batch_workers: bool = True,
    recompute: bool = False,
) -> int:
    """Estimate the peak tensor memory of training, to within about ±17% of what torch allocates.

    For a custom model, the estimate omits the activations, so it is not an upper bound.

    Memory peaks at the start of a backward pass, when gradients from earlier micro-batches already exist. The peak
    consists of:

    * weights, accumulated gradients, two optimizer moments and this micro-batch's embedding gradient;
    * under bfloat16 autocast, a bfloat16 copy of the weights;
    * saved activations: 4C + 3(H + G)·K + 3F values per token and layer with fused attention on CPU, fewer on GPU, plus
      T for a document mask. With activation checkpointing, one layer's activations plus C for each other layer;
    * the materialized logits.

    The memory of the interpreter and libraries is not included. For the speedrun model on CPUs with native bfloat16,
    the estimate can be up to 20% too high, because the same coefficients must cover CPUs that emulate bfloat16.

    Args:
        device_type: "cpu" or "cuda". Determines the chunk size of the loss.
        compiled: True under torch.compile. Affects only the GPU estimate.
        num_workers: Number of model replicas in decentralized training, each with `micro_batch_size`
            sequences. With several workers, evaluating their averaged model needs one more copy of the weights.
        batch_workers: True if all workers share a forward pass, so that their activations and output head gradients
            exist simultaneously.
        recompute: True with activation checkpointing.
    """
    mode: ExecutionMode = "cpu" if device_type == "cpu" else "compiled" if compiled else "cuda"
    element_bytes = 8 if precision == "float64" else 4
    concurrent_workers = num_workers if batch_workers else 1
    num_tokens, param_count = concurrent_workers * micro_batch_size * config.context_length, num_parameters(config)
    embedding_param_count = param_count - num_non_embedding_parameters(config) - _count_untied_head(config)
    persistent_bytes = element_bytes * (4 * num_workers * param_count + concurrent_workers * embedding_param_count)
    if precision == "bfloat16":
        persistent_bytes += 2 * concurrent_workers * (param_count - _count_untied_head(config))
    if num_workers > 1:
        persistent_bytes += element_bytes * param_count
    logit_rows = num_tokens if loss == "plain" else min(num_tokens, CHUNK_ROWS[device_type])
    logit_bytes = (
        logit_rows
        * config.vocab_size
        * (PLAIN_LOGIT_BYTES[mode] if loss == "plain" else CHUNKED_LOGIT_BYTES)[precision]
    )
    if loss == "chunked" and precision == "bfloat16" and mode != "compiled":
        logit_bytes += min(logit_rows, SOFTMAX_ROWS[device_type]) * config.vocab_size * 4
    activation_bytes = int(num_tokens * _activation_bytes_per_token(config, precision, mode, recompute=recompute))
    return persistent_bytes + activation_bytes + logit_bytes + (0 if mode == "cpu" else CUBLAS_BYTES)


def estimate_evaluation_bytes(
    config: ModelConfig,
    *,
    batch_size: int,
    context_length: int,
    precision: Literal["float32", "bfloat16", "float64"],
    loss: Literal["plain", "chunked"],
    device_type: str,
    num_workers: int = 1,
) -> int:
    """Estimate the peak tensor memory of a validation during training.

    Weights, gradients and two optimizer moments stay allocated. Validation adds the residual stream, plus either one
    layer's activations or the logits, whichever is larger. The coefficients are fitted to CUDA allocations in eager
    mode. They also apply to compiled runs, which evaluate an incomplete last batch eagerly.
    """
    param_bytes, activation_bytes = 8 if precision == "float64" else 4, SAVED_BYTES[precision]
    num_tokens = batch_size * context_length
    residual_bytes, intermediate_bytes = (
        (0, 0.0)  # the activations of a custom model are unknown
        if isinstance(config, CustomModelConfig)
        else (param_bytes * config.hidden_size, activation_bytes * config.intermediate_size)
    )
    if isinstance(config, SpeedrunConfig):
        layer_bytes = (
            batch_size
            * layout.choose_subsequence_length(config, context_length)
            * (19 * residual_bytes + 4 * intermediate_bytes)
        )
    else:
        layer_bytes = num_tokens * (2.5 * residual_bytes + 3 * intermediate_bytes)
    bfloat16_copy_bytes = activation_bytes if precision == "bfloat16" else 0
    if loss == "plain":
        logit_bytes = num_tokens * config.vocab_size * (2 * param_bytes + bfloat16_copy_bytes)
    else:
        logit_bytes = min(num_tokens, CHUNK_ROWS[device_type]) * config.vocab_size * (param_bytes + bfloat16_copy_bytes)
    return int(
        4 * param_bytes * num_workers * num_parameters(config)
        + num_tokens * residual_bytes
        + max(layer_bytes, logit_bytes)
    )


def _activation_bytes_per_token(
    config: ModelConfig, precision: Literal["float32", "bfloat16", "float64"], mode: ExecutionMode, *, recompute: bool
) -> float:
    """Return the bytes of activations saved for backward per token, or 0 for a custom model, where it is unknown."""
    if isinstance(config, CustomModelConfig):
        return 0
    if isinstance(config, SpeedrunConfig):
        num_values = layout.estimate_activations_per_token(
            config, is_bfloat16=precision == "bfloat16", recompute=recompute
        )
        return num_values * (8 if precision == "float64" else 4)
    hidden_size, num_layers, (num_residual, num_attention) = config.hidden_size, config.num_layers, SAVED_VECTORS[mode]
    if config.qk_norm:  # The norms save their inputs, which in eager mode are views, or float32 copies under autocast.
        num_attention += 1 if mode == "compiled" else 2 if precision == "bfloat16" else 0
    attention_size = (config.num_heads + get_num_kv_heads(config)) * get_head_size(config)
    values_per_layer = num_residual * hidden_size + num_attention * attention_size + 3 * config.intermediate_size
    saved_values = 3 * hidden_size + (
        values_per_layer + num_layers * hidden_size if recompute else num_layers * values_per_layer
    )
    mask_bytes = 0 if config.document_end is None else num_layers * config.context_length * MASK_BYTES[precision]
    is_cpu_bfloat16 = mode == "cpu" and precision == "bfloat16"
    return saved_values * (CPU_BFLOAT16_BYTES if is_cpu_bfloat16 else SAVED_BYTES[precision]) + mask_bytes


def estimate_additional_memory_bytes(
    config: ModelConfig,
    trainer: TrainerConfig,
    measured: Collection[str],
    *,
    precision: Literal["float32", "bfloat16", "float64"],
) -> int:
    """Estimate the memory that full-batch accumulators and dynamics measurements add to `estimate_memory_bytes`.

    Dynamics measurements are statistics such as gradient noise and Hessian eigenvalues. In full-batch training,
    `estimate_memory_bytes` already covers the gradient of one micro-batch, so only the accumulator is added. The
    activations of measurements are not added, because measurements run after the training activations have been freed.

    Args:
        measured: Names of the `dynamics` settings that are enabled for at least one update.
    """
    element_bytes = 8 if precision == "float64" else 4
    accumulator_bytes = ACCUMULATOR_BYTES[trainer.accumulator] if trainer.is_full_batch else 0
    return (
        accumulator_bytes + element_bytes * max((DYNAMICS_COPIES[name] for name in measured), default=0)
    ) * num_parameters(config)
