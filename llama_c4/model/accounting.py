"""Parameter counts, FLOPs and memory estimates, computed from the config. Does not import torch.

Notation: B micro-batch size, T sequence length, C hidden size, F intermediate size, L layers, H heads, V vocabulary
size, P parameters.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

from llama_c4.config.schema import FullBatchConfig, ModelConfig, SpeedrunConfig, TrainerConfig
from llama_c4.model import speedrun_layout

CHUNK_ROWS = {"cpu": 512, "cuda": 8192}
"""Rows of logits that the chunked loss materializes at a time, by device type."""
SOFTMAX_ROWS = {"cpu": 64, "cuda": 8192}
"""Rows per softmax call within a chunk. On CPU, few enough to stay in cache between passes."""
MAX_PLAIN_LOGIT_BYTES = 2**30
"""Largest size of the full float32 logits for which CUDA uses the plain loss."""
ExecutionMode = Literal["cpu", "cuda", "compiled"]
"""CPU, eager mode on GPU, or torch.compile on GPU."""
SAVED_VECTORS: dict[ExecutionMode, int] = {"cpu": 10, "cuda": 8, "compiled": 6}
"""Vectors of size C that a layer saves for backward, per token."""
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
"""Lanczos vectors stored by an in-run eigenvalue search, and by one random start of the spectral density."""
DYNAMICS_COPIES = {
    **dict.fromkeys(("gradients", "updates", "token_losses"), 5),
    "singular_values": 6,
    "norms": 10,
    **dict.fromkeys(("noise", "line", "curvature", "blocks"), 14),
    "spectrum": 14 + DENSITY_VECTORS,
    "sharpness": 14 + LANCZOS_VECTORS,
}
"""Peak number of extra model-sized vectors for each `dynamics` setting, measured with torch's allocator."""


def num_parameters(config: ModelConfig) -> int:
    """Count the unique parameters.

    For Llama, P = V·C + L·(4C² + 3·C·F + 2C) + C, with the tied embedding counted once. For the speedrun model, every
    element of its banks and tables is counted.
    """
    if isinstance(config, SpeedrunConfig):
        return speedrun_layout.num_parameters(config)
    hidden, intermediate = config.hidden_size, config.intermediate_size
    per_layer = 4 * hidden**2 + 3 * hidden * intermediate + 2 * hidden
    return config.vocab_size * hidden + config.num_layers * per_layer + hidden


def num_non_embedding(config: ModelConfig) -> int:
    """Count the non-embedding parameters, which some papers report as the model size."""
    if isinstance(config, SpeedrunConfig):
        return num_parameters(config) - speedrun_layout.num_embedding_parameters(config)
    return num_parameters(config) - config.vocab_size * config.hidden_size


def flops_per_target(config: ModelConfig) -> int:
    """Compute the FLOPs of the forward and backward pass per target, 6P + 12·L·T·C.

    A multiply-add is 2 FLOPs, and each forward matmul has two more in backward. As is usual for MFU, the attention term
    counts all T positions, not only the causal half. The 20m preset needs 154 MFLOPs. For the speedrun model, this
    counts 6 FLOPs per weight that a token is multiplied with, plus attention over full windows.
    """
    if isinstance(config, SpeedrunConfig):
        return 6 * (speedrun_layout.matmul_macs_per_token(config) + speedrun_layout.attention_macs_per_token(config))
    attention = 12 * config.num_layers * config.context_length * config.hidden_size
    return 6 * num_parameters(config) + attention


def choose_loss(
    *, device_type: str, micro_batch_size: int, context_length: int, vocab_size: int
) -> Literal["plain", "chunked"]:
    """Choose the cross-entropy implementation for `runtime.loss=auto`. See docs/performance.md for measurements.

    On CPU, the chunked loss is used whenever there is more than one chunk. With an allocator that retains pages, it is
    as fast as the plain loss and halves the peak memory of a 20m update. On other devices, the plain loss is used while
    the full logits fit in 1 GiB. That rule is based only on memory; speed was not measured.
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
    """Estimate the peak tensor memory of training, to within one sixth of what torch allocates.

    Memory peaks at the start of a backward pass, once the update has accumulated gradients. It consists of:

    * weights, accumulated gradients, two optimizer moments and the new embedding gradient;
    * under bfloat16 autocast, a bfloat16 copy of the weights;
    * saved activations: 10C + 3F values per token and layer with fused attention on CPU, fewer on GPU, plus T for a
      document mask. With activation checkpointing, one layer's activations plus C values for each other layer;
    * the materialized logits.

    The memory of the interpreter and libraries is not included. For the speedrun model on CPUs with native bfloat16,
    the estimate can be up to a fifth too high, because it must also cover emulated bfloat16.

    Args:
        device_type: "cpu" or "cuda". Determines the chunk size of the loss.
        compiled: True under torch.compile. Affects only the GPU estimate.
        num_workers: Number of packed workers, each with `micro_batch_size` sequences. Their average needs one more copy
            of the weights.
        batch_workers: True if all workers share a forward pass, so that their activations and output head gradients
            exist simultaneously.
        recompute: True with activation checkpointing.
    """
    mode: ExecutionMode = "cpu" if device_type == "cpu" else "compiled" if compiled else "cuda"
    element_bytes = 8 if precision == "float64" else 4
    concurrent_workers = num_workers if batch_workers else 1
    tokens, parameters = concurrent_workers * micro_batch_size * config.context_length, num_parameters(config)
    embeddings = parameters - num_non_embedding(config)
    persistent = element_bytes * (4 * num_workers * parameters + concurrent_workers * embeddings)
    if precision == "bfloat16":
        persistent += 2 * concurrent_workers * parameters
    if num_workers > 1:
        persistent += element_bytes * parameters
    rows = tokens if loss == "plain" else min(tokens, CHUNK_ROWS[device_type])
    logits = rows * config.vocab_size * (PLAIN_LOGIT_BYTES[mode] if loss == "plain" else CHUNKED_LOGIT_BYTES)[precision]
    if loss == "chunked" and precision == "bfloat16" and mode != "compiled":
        logits += min(rows, SOFTMAX_ROWS[device_type]) * config.vocab_size * 4
    activations = int(tokens * _activation_bytes_per_token(config, precision, mode, recompute=recompute))
    return persistent + activations + logits + (0 if mode == "cpu" else CUBLAS_BYTES)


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

    Weights, gradients and two moments stay allocated; the larger of one layer's activations and the logits is added.
    The coefficients are fitted to CUDA allocations in eager mode, which compiled runs use for a shorter last batch.
    """
    param_bytes, activation_bytes = 8 if precision == "float64" else 4, SAVED_BYTES[precision]
    residual, intermediate, tokens = (
        param_bytes * config.hidden_size,
        activation_bytes * config.intermediate_size,
        batch_size * context_length,
    )
    if isinstance(config, SpeedrunConfig):
        layer = batch_size * speedrun_layout.piece_length(config, context_length) * (19 * residual + 4 * intermediate)
    else:
        layer = tokens * (2.5 * residual + 3 * intermediate)
    bfloat16_copy = activation_bytes if precision == "bfloat16" else 0
    if loss == "plain":
        logits = tokens * config.vocab_size * (2 * param_bytes + bfloat16_copy)
    else:
        logits = min(tokens, CHUNK_ROWS[device_type]) * config.vocab_size * (param_bytes + bfloat16_copy)
    return int(4 * param_bytes * num_workers * num_parameters(config) + tokens * residual + max(layer, logits))


def _activation_bytes_per_token(
    config: ModelConfig, precision: Literal["float32", "bfloat16", "float64"], mode: ExecutionMode, *, recompute: bool
) -> float:
    """Return the bytes of activations saved for backward per token."""
    if isinstance(config, SpeedrunConfig):
        num_values = speedrun_layout.activations_per_token(
            config, is_bfloat16=precision == "bfloat16", recompute=recompute
        )
        return num_values * (8 if precision == "float64" else 4)
    hidden = config.hidden_size
    layers, per_layer = config.num_layers, SAVED_VECTORS[mode] * hidden + 3 * config.intermediate_size
    saved_values = 3 * hidden + (per_layer + layers * hidden if recompute else layers * per_layer)
    masks = 0 if config.document_end is None else layers * config.context_length * MASK_BYTES[precision]
    is_mixed = mode == "cpu" and precision == "bfloat16"
    return saved_values * (CPU_BFLOAT16_BYTES if is_mixed else SAVED_BYTES[precision]) + masks


def additional_memory_bytes(
    config: ModelConfig,
    trainer: TrainerConfig,
    measured: Collection[str],
    *,
    precision: Literal["float32", "bfloat16", "float64"],
) -> int:
    """Estimate the memory needed on top of `estimate_memory_bytes` for full-batch accumulators and dynamics.

    In full-batch training, one micro-batch gradient takes the place of the usual accumulated gradient. Probe
    activations are not added, because the training activations have been freed by then.

    Args:
        measured: Names of the `dynamics` settings that are enabled for at least one update.
    """
    element_bytes = 8 if precision == "float64" else 4
    accumulator_bytes = ACCUMULATOR_BYTES[trainer.accumulator] if isinstance(trainer, FullBatchConfig) else 0
    return (
        accumulator_bytes + element_bytes * max((DYNAMICS_COPIES[name] for name in measured), default=0)
    ) * num_parameters(config)
