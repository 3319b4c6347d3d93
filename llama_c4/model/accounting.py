"""Counts of a model before it exists: parameters, arithmetic, memory. No torch.

Letters: B micro-batch, T tokens, C hidden size, F intermediate size, L layers, H heads, V vocabulary, P parameters.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

from llama_c4.config.schema import FullBatchConfig, ModelConfig, SpeedrunConfig, TrainerConfig
from llama_c4.model import speedrun_layout

CHUNK_ROWS = {"cpu": 512, "cuda": 8192}
"""Rows whose logits exist at once in the chunked loss, for each kind of device."""
SOFTMAX_ROWS = {"cpu": 64, "cuda": 8192}
"""Rows of those whose softmax is taken at once: few enough to stay in a CPU's cache from one pass to the next."""
LOGITS_THAT_FIT = 2**30
"""CUDA: bytes of whole float32 logits up to which the plain loss is taken."""
Way = Literal["cpu", "cuda", "compiled"]
"""How a model is computed: on a CPU, on a GPU operation by operation, or there in compiled code."""
KEPT_VECTORS: dict[Way, int] = {"cpu": 10, "cuda": 8, "compiled": 6}
"""Of C numbers, that a layer keeps of each token for backward."""
SAVED_BYTES = {"float64": 8.0, "float32": 4.0, "bfloat16": 2.0}
"""Of a number that is kept."""
CPU_BFLOAT16_BYTES = 2.6
"""The same on a CPU, in the mean: the residual stream is kept too, as float32."""
PLAIN_LOGIT_BYTES: dict[Way, dict[str, int]] = {
    "cpu": {"float64": 24, "float32": 12, "bfloat16": 10},
    "cuda": {"float64": 24, "float32": 12, "bfloat16": 12},
    "compiled": {"float64": 16, "float32": 8, "bfloat16": 3},
}
"""For each logit of the plain loss: logits, log-probabilities and their gradient; compiled code keeps fewer."""
CHUNKED_LOGIT_BYTES = {"float64": 8, "float32": 4, "bfloat16": 3}
"""For each one that exists in the chunked loss: one buffer, under bfloat16 narrow or wide as the processor multiplies.
Its softmax has another where it is not compiled."""
CUBLAS_BYTES = 32 << 20
"""What NVIDIA's library of products takes for itself."""
MASK_BYTES = {"float64": 8, "float32": 4, "bfloat16": 2}
"""Bytes of an entry of a mask that a fused kernel keeps."""
SUM_BYTES = {"float32": 4, "compensated": 8, "float64": 8, "int64": 8}
"""trainer.accumulator → bytes of its sums for each parameter."""
LANCZOS_VECTORS, DENSITY_VECTORS = 41, 16
"""Of a search for eigenvalues in a run, and of a random start of the spectral density."""
DYNAMICS_COPIES = {
    **dict.fromkeys(("gradients", "updates", "token_losses"), 5),
    "singular_values": 6,
    "norms": 10,
    **dict.fromkeys(("noise", "line", "curvature", "blocks"), 14),
    "spectrum": 14 + DENSITY_VECTORS,
    "sharpness": 14 + LANCZOS_VECTORS,
}
"""Setting of `dynamics` → vectors of the model's size that exist at once beside those of training, as torch counted."""


def num_parameters(config: ModelConfig) -> int:
    """P = V·C + L·(4C² + 3·C·F + 2C) + C: the embedding, which is the output head too, counts once.

    Of the speedrun model, all that its banks and tables hold.
    """
    if isinstance(config, SpeedrunConfig):
        return speedrun_layout.num_parameters(config)
    size, inner = config.hidden_size, config.intermediate_size
    layer = 4 * size**2 + 3 * size * inner + 2 * size
    return config.vocab_size * size + config.num_layers * layer + size


def num_non_embedding(config: ModelConfig) -> int:
    """P without the embeddings, as some papers count sizes."""
    if isinstance(config, SpeedrunConfig):
        return num_parameters(config) - speedrun_layout.num_tables(config)
    return num_parameters(config) - config.vocab_size * config.hidden_size


def flops_per_target(config: ModelConfig) -> int:
    """Floating-point operations of forward and backward for one target: 6P + 12·L·T·C.

    Two for a multiply and add, three products for each of the forward's. The second term is attention over all T
    positions, not the causal half, as is usual for utilization figures. 154 million for the 20m preset. Of the speedrun
    model, six for each weight that a token meets in a product, and attention over whole windows.
    """
    if isinstance(config, SpeedrunConfig):
        return 6 * (speedrun_layout.products_per_token(config) + speedrun_layout.scores_per_token(config))
    attention = 12 * config.num_layers * config.context_length * config.hidden_size
    return 6 * num_parameters(config) + attention


def choose_loss(
    *, device_type: str, micro_batch_size: int, context_length: int, vocab_size: int
) -> Literal["plain", "chunked"]:
    """The form of the cross-entropy that `runtime.loss=auto` stands for; docs/performance.md has the measurement.

    CPU: chunked wherever there is more than one slice of rows: as fast as plain with an allocator that keeps pages, at
    half the peak memory of a 20m update. With one slice there is nothing to save: plain. Elsewhere: plain while the
    whole logits fit into 1 GiB; a rule about memory, the speed there is not measured.

    Args:
        device_type: cpu or cuda.
        micro_batch_size: B.
        context_length: T.
        vocab_size: V.
    """
    rows = micro_batch_size * context_length
    if device_type == "cpu":
        return "chunked" if rows > CHUNK_ROWS["cpu"] else "plain"
    return "chunked" if rows * vocab_size * 4 > LOGITS_THAT_FIT else "plain"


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
    """Tensors of training at their peak, without the interpreter and libraries; within a sixth of what torch allocates.

    The peak is where the backward of a later micro-step of an update begins: weights, accumulated gradients and two
    moments; the new gradient of the embeddings; under bfloat16 the weights as its products take them; what the layers
    keep for backward, (10C + 3F) values a token and layer with fused attention on a CPU, fewer on a GPU, and T more for
    the mask where documents are parted; and the logits that exist at once. Where layers are computed again, one of them
    is there, and C values for each other one.

    Args:
        micro_batch_size: B.
        device_type: cpu or cuda; decides the rows of a slice.
        compiled: Whether torch.compile makes the code of a GPU; a CPU needs the same either way.
        num_workers: N packed workers, with so many sequences each; one more set of weights is their mean.
        recompute: Whether layers are computed again in backward.
        batch_workers: Whether activations and the gradient of the head exist for all workers at once, or for one.
    """
    way: Way = "cpu" if device_type == "cpu" else "compiled" if compiled else "cuda"
    width = 8 if precision == "float64" else 4
    at_once = num_workers if batch_workers else 1
    tokens, parameters = at_once * micro_batch_size * config.context_length, num_parameters(config)
    embeddings = parameters - num_non_embedding(config)
    states = width * (4 * num_workers * parameters + at_once * embeddings)
    if precision == "bfloat16":
        states += 2 * at_once * parameters
    if num_workers > 1:
        states += width * parameters
    rows = tokens if loss == "plain" else min(tokens, CHUNK_ROWS[device_type])
    logits = rows * config.vocab_size * (PLAIN_LOGIT_BYTES[way] if loss == "plain" else CHUNKED_LOGIT_BYTES)[precision]
    if loss == "chunked" and precision == "bfloat16" and way != "compiled":
        logits += min(rows, SOFTMAX_ROWS[device_type]) * config.vocab_size * 4
    kept = int(tokens * _kept_bytes(config, precision, way, recompute=recompute))
    return states + kept + logits + (0 if way == "cpu" else CUBLAS_BYTES)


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
    wide, narrow = 8 if precision == "float64" else 4, SAVED_BYTES[precision]
    stream, inner, tokens = wide * config.hidden_size, narrow * config.intermediate_size, batch_size * context_length
    if isinstance(config, SpeedrunConfig):
        layer = batch_size * speedrun_layout.piece_length(config, context_length) * (19 * stream + 4 * inner)
    else:
        layer = tokens * (2.5 * stream + 3 * inner)
    rounded = narrow if precision == "bfloat16" else 0
    if loss == "plain":
        logits = tokens * config.vocab_size * (2 * wide + rounded)
    else:
        logits = min(tokens, CHUNK_ROWS[device_type]) * config.vocab_size * (wide + rounded)
    return int(4 * wide * num_workers * num_parameters(config) + tokens * stream + max(layer, logits))


def _kept_bytes(
    config: ModelConfig, precision: Literal["float32", "bfloat16", "float64"], way: Way, *, recompute: bool
) -> float:
    """What a token leaves behind for backward."""
    if isinstance(config, SpeedrunConfig):
        numbers = speedrun_layout.activations_per_token(config, narrow=precision == "bfloat16", recompute=recompute)
        return numbers * (8 if precision == "float64" else 4)
    size = config.hidden_size
    layers, layer = config.num_layers, KEPT_VECTORS[way] * size + 3 * config.intermediate_size
    kept = 3 * size + (layer + layers * size if recompute else layers * layer)
    masks = 0 if config.document_end is None else layers * config.context_length * MASK_BYTES[precision]
    is_mixed = way == "cpu" and precision == "bfloat16"
    return kept * (CPU_BFLOAT16_BYTES if is_mixed else SAVED_BYTES[precision]) + masks


def additional_memory_bytes(
    config: ModelConfig,
    trainer: TrainerConfig,
    measured: Collection[str],
    *,
    precision: Literal["float32", "bfloat16", "float64"],
) -> int:
    """What a run takes beside `estimate_memory_bytes`: the sums of a full batch, and the vectors of its dynamics.

    A full batch has the gradient of one micro-batch where other training accumulates. Activations of the probes count
    as those of training, which are gone by then.

    Args:
        measured: Settings of `dynamics` that are measured at some update.
    """
    width = 8 if precision == "float64" else 4
    sums = SUM_BYTES[trainer.accumulator] if isinstance(trainer, FullBatchConfig) else 0
    return (sums + width * max((DYNAMICS_COPIES[name] for name in measured), default=0)) * num_parameters(config)
