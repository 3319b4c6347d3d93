"""Memory estimates, computed from the config. Does not import torch."""

from collections.abc import Collection
from typing import Literal

from llama_c4.config.schema import DYNAMICS_NEEDS, ModelConfig, TrainerConfig
from llama_c4.model.family import PARAMETER_BYTES, VALUE_BYTES, ExecutionMode, Precision, get_family
from llama_c4.model.ops.tiling import CHUNK_ROWS, CPU_SOFTMAX_LOGITS, SOFTMAX_ROWS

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
ACCUMULATOR_BYTES = {"float32": 4, "compensated": 8, "float64": 8, "int64": 8}
"""Bytes per parameter for each value of `trainer.accumulator`."""


def num_parameters(config: ModelConfig) -> int:
    """Count the unique parameters. Raises ConfigError for a custom model whose config does not record the count."""
    return get_family(config).num_parameters


def estimate_memory_bytes(
    config: ModelConfig,
    *,
    micro_batch_size: int,
    precision: Precision,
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
    * the activations that are saved for backward, on some CPUs including the attention probabilities;
    * the materialized logits.

    The memory of the interpreter and libraries is not included.

    Args:
        device_type: "cpu" or "cuda". Determines the chunk size of the loss.
        compiled: True under torch.compile.
        num_workers: Number of workers, each with `micro_batch_size` sequences. With several workers, evaluating their
            averaged model needs one more copy of the weights.
        batch_workers: True if all workers share a forward pass, so that their activations and output head gradients
            exist simultaneously.
        recompute: True with activation checkpointing.
    """
    mode: ExecutionMode = "cpu"
    if device_type != "cpu":
        mode = "compiled" if compiled else "cuda"
    family = get_family(config)
    element_bytes = PARAMETER_BYTES[precision]
    concurrent_workers = num_workers if batch_workers else 1
    num_tokens = concurrent_workers * micro_batch_size * config.context_length
    param_count = family.num_parameters

    # Each parameter has four values: the weight, its gradient and two moments.
    embedding_gradients = concurrent_workers * family.num_embedding_parameters
    persistent_bytes = element_bytes * (4 * num_workers * param_count + embedding_gradients)
    if precision == "bfloat16":
        persistent_bytes += 2 * concurrent_workers * (param_count - family.num_head_parameters)
    if num_workers > 1:
        persistent_bytes += element_bytes * param_count

    if loss == "plain":
        logit_rows = num_tokens
        bytes_per_logit = PLAIN_LOGIT_BYTES[mode][precision]
    else:
        logit_rows = min(num_tokens, CHUNK_ROWS[device_type])
        bytes_per_logit = CHUNKED_LOGIT_BYTES[precision]
    logit_bytes = logit_rows * config.vocab_size * bytes_per_logit
    if loss == "chunked" and precision == "bfloat16" and mode != "compiled":
        softmax_rows = SOFTMAX_ROWS[device_type]
        if mode == "cpu":
            softmax_rows = max(softmax_rows, CPU_SOFTMAX_LOGITS // config.vocab_size)
        logit_bytes += min(logit_rows, softmax_rows) * config.vocab_size * 4  # a float32 copy of one slice
    activation_bytes = int(num_tokens * family.estimate_saved_bytes(precision, mode, recompute=recompute))
    if mode == "cpu" and not compiled:
        count = family.count_attention_probabilities(
            concurrent_workers * micro_batch_size, precision, recompute=recompute
        )
        activation_bytes += count * element_bytes  # an upper bound: native bfloat16 needs half
    return persistent_bytes + activation_bytes + logit_bytes + (0 if mode == "cpu" else CUBLAS_BYTES)


def estimate_evaluation_bytes(
    config: ModelConfig,
    *,
    batch_size: int,
    context_length: int,
    precision: Precision,
    loss: Literal["plain", "chunked"],
    device_type: str,
    num_workers: int = 1,
    has_training_state: bool = True,
) -> int:
    """Estimate the peak tensor memory of a validation.

    The weights stay allocated and, with `has_training_state`, so do gradients and two optimizer moments. Validation
    adds the residual stream, plus either one layer's activations or the logits, whichever is larger. The coefficients
    are fitted to CUDA allocations in eager mode. They also apply to compiled runs, which evaluate an incomplete last
    batch eagerly.
    """
    family = get_family(config)
    param_bytes = PARAMETER_BYTES[precision]
    num_tokens = batch_size * context_length
    residual_bytes, layer_bytes = family.estimate_forward_bytes(batch_size, context_length, precision)

    bfloat16_copy_bytes = VALUE_BYTES[precision] if precision == "bfloat16" else 0
    if loss == "plain":
        logit_bytes = num_tokens * config.vocab_size * (2 * param_bytes + bfloat16_copy_bytes)
    else:
        logit_bytes = min(num_tokens, CHUNK_ROWS[device_type]) * config.vocab_size * (param_bytes + bfloat16_copy_bytes)

    num_copies = 4 if has_training_state else 1
    persistent_bytes = num_copies * param_bytes * num_workers * family.num_parameters
    return int(persistent_bytes + residual_bytes + max(layer_bytes, logit_bytes))


def estimate_additional_memory_bytes(
    config: ModelConfig,
    trainer: TrainerConfig,
    measured: Collection[str],
    *,
    precision: Precision,
) -> int:
    """Estimate the memory that full-batch accumulators and dynamics measurements add to `estimate_memory_bytes`.

    In full-batch training, `estimate_memory_bytes` already covers the gradient of one micro-batch, so only the
    accumulator is added. The activations of measurements are not added, because measurements run after the training
    activations have been freed.

    Args:
        measured: Names of the `dynamics` settings that are enabled for at least one update.
    """
    element_bytes = PARAMETER_BYTES[precision]
    accumulator_bytes = ACCUMULATOR_BYTES[trainer.accumulator] if trainer.is_full_batch else 0
    model_copies = max((DYNAMICS_NEEDS[name].model_copies for name in measured), default=0)
    bytes_per_parameter = accumulator_bytes + element_bytes * model_copies
    return bytes_per_parameter * num_parameters(config)
