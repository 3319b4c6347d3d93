"""The speedrun model in numbers: its parameters, its layers, and what is computed for each token. No torch.

Letters: C width of the residual stream, D head size (C/6), F MLP width, V vocabulary.
"""

from __future__ import annotations

import math
from typing import Literal, NamedTuple

from llama_c4.config.schema import SpeedrunConfig

HEADS, LAYERS, GROUPS, GATE_CHANNELS = 6, 11, 12, 12
"""Heads of an attention layer; layers; groups of channels in the last mix; channels that a simple gate reads."""
PLANES = 4
"""Value embeddings of a token."""
REMOVED_MLP = 7
"""Place in `mlp_bank` that no layer reads; layer 8 reads 8 and 11."""


ACTIVATIONS = {
    (False, False): (151.0, 25.0),
    (False, True): (46.0, 6.5),
    (True, False): (123.0, 12.5),
    (True, True): (48.0, 2.6),
}
"""(Whether products are in bfloat16, whether layers are computed again in backward) → float32 numbers that training
holds for each token at its peak, as multiples of C and of F; as torch counted."""


class AttentionLayer(NamedTuple):
    """What differs between the layers that have attention.

    Attributes:
        slot: Place in `qk_bank` and `vo_bank`.
        kind: narrow has queries, keys and values of D/2; wide of D, and sees farther; paired has queries and keys of
            D/2 and values of D, and lets pairs of heads share their keys.
        plane: Value embedding that is added to the values; None adds none.
    """

    slot: int
    kind: Literal["narrow", "wide", "paired"]
    plane: int | None = None


ATTENTION = {
    0: AttentionLayer(0, "paired"),
    1: AttentionLayer(3, "narrow", 0),
    2: AttentionLayer(1, "paired", 1),
    3: AttentionLayer(5, "wide"),
    5: AttentionLayer(2, "paired"),
    8: AttentionLayer(4, "narrow", 2),
    10: AttentionLayer(6, "wide", 3),
}
"""Layer → its attention; the others have none."""


def parameter_shapes(config: SpeedrunConfig) -> dict[str, tuple[int, ...]]:
    """Name → shape of every parameter, in the order in which initial weights are drawn."""
    size, inner, gate, vocabulary = config.hidden_size, config.intermediate_size, config.gate_size, config.vocab_size
    return {
        "qk_bank": (6 * len(ATTENTION), size // 3, size),
        "vo_bank": (2 * len(ATTENTION), size, size),
        "mlp_bank": (LAYERS + 1, 2, inner, size),
        "lm_head": (size, vocabulary),
        "value_embeds": (PLANES * vocabulary, size),
        "smear_gate": (1, GATE_CHANNELS),
        "ve_gate_bank": (3, HEADS, GATE_CHANNELS),
        "scalars": (2 * LAYERS + 2,),
        "post_lambdas": (LAYERS, 2),
        "resid_lambdas": (LAYERS, 2),
        "mudd_w1": (2, gate, size),
        "mudd_w2": (2, 14, gate),
        "mudd_b2": (2, 14),
        "mudd_w2g": (14, GROUPS, gate),
        "mudd_gate_w1": (2, gate, size),
        "mudd_gate_w2": (2, 23, gate),
        "mudd_gate_b2": (2, 23),
        "_mudd_gate_scale": (),
    }


def multipliers() -> dict[str, tuple[float, ...]]:
    """Bank → the published multiplier of each matrix: 2 for down-projections, 0 for the MLP that no layer reads."""
    mlp = [(0.0, 0.0) if place == REMOVED_MLP else (1.0, 2.0) for place in range(LAYERS + 1)]
    return {
        "qk_bank": (1.0,) * 6 * len(ATTENTION),
        "vo_bank": (1.0,) * 2 * len(ATTENTION),
        "mlp_bank": tuple(m for pair in mlp for m in pair),
    }


def num_parameters(config: SpeedrunConfig) -> int:
    """All elements that the banks and tables have, read or not."""
    return sum(map(math.prod, parameter_shapes(config).values()))


def num_tables(config: SpeedrunConfig) -> int:
    """Elements of the embeddings: the output head, which is the input's too, and the value embeddings."""
    shapes = parameter_shapes(config)
    return math.prod(shapes["lm_head"]) + math.prod(shapes["value_embeds"])


def head_sizes(config: SpeedrunConfig, layer: int) -> tuple[int, int]:
    """Widths of a head's queries and keys, and of its values."""
    whole, kind = config.hidden_size // HEADS, ATTENTION[layer].kind
    return (whole if kind == "wide" else whole // 2), (whole // 2 if kind == "narrow" else whole)


def products_per_token(config: SpeedrunConfig) -> int:
    """Multiplications of a forward pass in products with weights, for one token."""
    size, gate = config.hidden_size, config.gate_size
    attention = sum(2 * HEADS * size * sum(head_sizes(config, layer)) for layer in ATTENTION)
    mlp = 2 * LAYERS * config.intermediate_size * size
    mixing = gate * (4 * size + 13 + 10 + 10 * GROUPS + 21 + 10)  # of 14, 14, 14, 23 and 23 rows those that are read
    return attention + mlp + size * config.vocab_size + mixing


def scores_per_token(config: SpeedrunConfig) -> int:
    """Multiplications of a forward pass in attention, for a token that sees its whole windows."""
    windows = {"wide": config.long_window.positions}
    seen = {layer: windows.get(a.kind, config.short_window.positions) + 1 for layer, a in ATTENTION.items()}
    return sum(HEADS * keys * sum(head_sizes(config, layer)) for layer, keys in seen.items())


def activations_per_token(config: SpeedrunConfig, *, narrow: bool, recompute: bool) -> float:
    """Float32 numbers that training holds for each token at its peak.

    Fused attention takes masks as numbers and keeps them: two windows of columns a query, and twice as many rows where
    heads are paired.
    """
    of_size, of_inner = ACTIVATIONS[narrow, recompute]
    short, long = config.short_window.positions, config.long_window.positions
    masks = (6 * short + 2 * long) / 4 + 2 * long if recompute else 16 * short + 4 * long
    return of_size * config.hidden_size + of_inner * config.intermediate_size + masks


def receptive_field(config: SpeedrunConfig) -> int:
    """Bound the number of earlier positions that a final hidden state depends on.

    Each attention layer adds its window. Shifted keys and the smeared embedding add one position each.
    """
    long, short = config.long_window.positions + 1, config.short_window.positions
    return 1 + sum(long if layer.kind == "wide" else short for layer in ATTENTION.values())


def piece_length(config: SpeedrunConfig, length: int) -> int:
    """Return the length of the overlapping pieces in which a row is computed; `length` if it is not split.

    Pieces overlap by the receptive field, which adds at most a quarter to the work. They are longer than
    `context_length`, so `segment_cap` applies to them no more than to the whole row.
    """
    overlap = receptive_field(config)
    count = (length - overlap) // max(config.context_length, 4 * overlap)
    return length if count < 2 else overlap + -(-(length - overlap) // count)
