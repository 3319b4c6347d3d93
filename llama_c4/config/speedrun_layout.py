"""Shapes, layer layout and per-token costs of the NanoGPT speedrun model (modded-nanogpt's speed record no. 360).

A bank is a parameter that stacks the matrices of several layers. Does not import torch.

Notation: C hidden size, D head size (C/6), F MLP width, V vocabulary size.
"""

import math
from typing import Literal, NamedTuple

from llama_c4.config.schema import SpeedrunConfig

NUM_HEADS = 6
NUM_LAYERS = 11
NUM_GROUPS = 12
"""Number of channel groups in the mix after the last layer."""
GATE_CHANNELS = 12
"""Number of channels that the embedding gates read."""
NUM_VALUE_EMBEDDINGS = 4
"""Number of value embedding tables."""
UNUSED_MLP_INDEX = 7
"""Unused index of `mlp_bank`: layer 7 has no MLP, and layer 8 uses indices 8 and 11."""


ACTIVATION_MULTIPLES = {
    (False, False): (151.0, 25.0),
    (False, True): (46.0, 6.5),
    (True, False): (123.0, 12.5),
    (True, True): (48.0, 2.6),
}
"""Peak activation memory per token in float32 values, as multiples of (C, F), measured with torch's allocator.

Keyed by (bfloat16 autocast, activation checkpointing).
"""


class AttentionLayer(NamedTuple):
    """Configuration of one attention layer.

    Attributes:
        bank_index: Index into `qk_bank` and `vo_bank`.
        kind: "narrow" has head size D/2. "wide" has head size D and a longer sliding window. "paired" has queries and
            keys of size D/2 and values of size D, and each head also attends to the keys of a partner head.
        value_embedding_index: Index of the value embedding that is added to the values, or None.
    """

    bank_index: int
    kind: Literal["narrow", "wide", "paired"]
    value_embedding_index: int | None = None


ATTENTION_LAYERS = {
    0: AttentionLayer(0, "paired"),
    1: AttentionLayer(3, "narrow", 0),
    2: AttentionLayer(1, "paired", 1),
    3: AttentionLayer(5, "wide"),
    5: AttentionLayer(2, "paired"),
    8: AttentionLayer(4, "narrow", 2),
    10: AttentionLayer(6, "wide", 3),
}
"""Attention configuration by layer index. The other layers have no attention."""


def parameter_shapes(config: SpeedrunConfig) -> dict[str, tuple[int, ...]]:
    """Return the shape of each named parameter, in initialization order. `mudd_*` are the gate and mixing MLPs."""
    hidden_size = config.hidden_size
    intermediate_size = config.intermediate_size
    gate_size = config.gate_size
    vocab_size = config.vocab_size
    return {
        "qk_bank": (6 * len(ATTENTION_LAYERS), hidden_size // 3, hidden_size),
        "vo_bank": (2 * len(ATTENTION_LAYERS), hidden_size, hidden_size),
        "mlp_bank": (NUM_LAYERS + 1, 2, intermediate_size, hidden_size),
        "lm_head": (hidden_size, vocab_size),
        "value_embeds": (NUM_VALUE_EMBEDDINGS * vocab_size, hidden_size),
        "smear_gate": (1, GATE_CHANNELS),
        "ve_gate_bank": (3, NUM_HEADS, GATE_CHANNELS),
        "scalars": (2 * NUM_LAYERS + 2,),
        "post_lambdas": (NUM_LAYERS, 2),
        "resid_lambdas": (NUM_LAYERS, 2),
        "mudd_w1": (2, gate_size, hidden_size),
        "mudd_w2": (2, 14, gate_size),
        "mudd_b2": (2, 14),
        "mudd_w2g": (14, NUM_GROUPS, gate_size),
        "mudd_gate_w1": (2, gate_size, hidden_size),
        "mudd_gate_w2": (2, 23, gate_size),
        "mudd_gate_b2": (2, 23),
        "_mudd_gate_scale": (),
    }


def bank_lr_multipliers() -> dict[str, tuple[float, ...]]:
    """Return each matrix's learning-rate multiplier in modded-nanogpt: 2 for down projections, 0 if unused, else 1."""
    mlp: list[float] = []
    for index in range(NUM_LAYERS + 1):
        mlp += (0.0, 0.0) if index == UNUSED_MLP_INDEX else (1.0, 2.0)  # (up, down)
    return {
        "qk_bank": (1.0,) * 6 * len(ATTENTION_LAYERS),
        "vo_bank": (1.0,) * 2 * len(ATTENTION_LAYERS),
        "mlp_bank": tuple(mlp),
    }


def head_sizes(config: SpeedrunConfig, layer: int) -> tuple[int, int]:
    """Return a layer's (query and key head size, value head size)."""
    head_size = config.hidden_size // NUM_HEADS
    kind = ATTENTION_LAYERS[layer].kind
    key_size = head_size if kind == "wide" else head_size // 2
    value_size = head_size // 2 if kind == "narrow" else head_size
    return key_size, value_size


def matmul_macs_per_token(config: SpeedrunConfig) -> int:
    """Count the multiply-accumulates with weights in the forward pass of one token."""
    hidden_size = config.hidden_size
    gate_size = config.gate_size
    attention = 0
    for layer in ATTENTION_LAYERS:
        key_size, value_size = head_sizes(config, layer)
        attention += 2 * NUM_HEADS * hidden_size * (key_size + value_size)  # query, key, value and output weights
    mlp = 2 * NUM_LAYERS * config.intermediate_size * hidden_size
    # Count only the rows of mudd_w2, mudd_w2g and mudd_gate_w2 whose outputs the model uses.
    mixing = gate_size * (4 * hidden_size + 13 + 10 + 10 * NUM_GROUPS + 21 + 10)
    return attention + mlp + hidden_size * config.vocab_size + mixing


def attention_macs_per_token(config: SpeedrunConfig) -> int:
    """Count the attention multiply-accumulates in the forward pass of one token whose windows are full."""
    total = 0
    for layer, attention in ATTENTION_LAYERS.items():
        window = config.long_window if attention.kind == "wide" else config.short_window
        num_keys = window.positions + 1
        key_size, value_size = head_sizes(config, layer)
        total += NUM_HEADS * num_keys * (key_size + value_size)
    return total


def estimate_activations_per_token(config: SpeedrunConfig, *, is_bfloat16: bool, recompute: bool) -> float:
    """Estimate the peak activation memory per token during training, in float32 values.

    The estimate includes the attention masks, which fused attention converts to floats and saves for backward. Each
    layer's mask has 2 · window entries per token, or 4 · window in paired layers, which double the sequence length.
    """
    hidden_multiple, intermediate_multiple = ACTIVATION_MULTIPLES[is_bfloat16, recompute]
    short, long = config.short_window.positions, config.long_window.positions
    masks = (6 * short + 2 * long) / 4 + 2 * long if recompute else 16 * short + 4 * long
    return hidden_multiple * config.hidden_size + intermediate_multiple * config.intermediate_size + masks


def receptive_field(config: SpeedrunConfig) -> int:
    """Bound the number of earlier positions that a final hidden state depends on.

    Each attention layer adds its window. Wide layers and the token embedding also mix in the previous position, which
    adds one position each.
    """
    long = config.long_window.positions + 1
    short = config.short_window.positions
    return 1 + sum(long if layer.kind == "wide" else short for layer in ATTENTION_LAYERS.values())


def choose_subsequence_length(config: SpeedrunConfig, length: int) -> int:
    """Return the length of the overlapping subsequences that a long sequence is split into, or `length` if not split.

    Subsequences overlap by the receptive field, which adds at most 25% to the work. `segment_cap`, the limit on the
    length of a document, applies only to inputs of at most `context_length` tokens. Subsequences are always longer, so
    the limit applies neither to them nor to the full sequence.
    """
    overlap = receptive_field(config)
    num_subsequences = (length - overlap) // max(config.context_length, 4 * overlap)
    if num_subsequences < 2:
        return length
    return overlap + math.ceil((length - overlap) / num_subsequences)
