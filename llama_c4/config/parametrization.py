"""muP and CompleteP, as factors on a Llama's initialization and optimizer settings. Does not import torch.

With m = hidden_size / base_width and n = num_layers / base_depth, muP (Yang et al. 2022, arXiv 2203.03466) multiplies
the logits by 1/m, and CompleteP (Dey et al. 2025, arXiv 2505.01618) also multiplies the residual branches by 1/n.

The forward pass needs neither multiplier. Under AdamW, a multiplier c on a weight is equivalent to init · c, lr · c,
weight decay / c and eps / c, unless gradients are clipped. The factors therefore fold 1/m into the head, or into the
final norm if the head is tied, and 1/n into the residual projections.
"""

import math
from typing import NamedTuple

from llama_c4.config.schema import LlamaConfig, Role

RESIDUAL_PROJECTIONS = ("attention.wo.weight", "ffn.w_down.weight")
"""Projections that write to the residual stream."""


class Factors(NamedTuple):
    """Multipliers of one parameter's initial values, learning rate, weight decay and Adam epsilon."""

    init: float
    lr: float
    weight_decay: float
    eps: float


UNSCALED = Factors(1.0, 1.0, 1.0, 1.0)


class MuonScaling(NamedTuple):
    """The properties of a Muon-style update that its factors depend on; see `optim.muon`."""

    adjust_lr: str
    scales_decay_by_step_size: bool = False


def get_size_ratios(model: object) -> tuple[float, float]:
    """Return (m, n) for a model's config. A ratio is 1 if the model has no such base size."""
    if not isinstance(model, LlamaConfig):
        return 1.0, 1.0
    base_width = model.base_width or model.hidden_size
    base_depth = model.base_depth or model.num_layers
    return model.hidden_size / base_width, model.num_layers / base_depth


def is_scaled(model: object) -> bool:
    """Check whether a model's config has a base size that differs from its size. Otherwise all factors are 1."""
    return get_size_ratios(model) != (1, 1)


def compute_factors(model: LlamaConfig, name: str, role: Role, muon: MuonScaling | None = None) -> Factors:
    """Compute the factors of a parameter that AdamW or a Muon-style rule updates.

    The weight decay factor keeps the fraction that decays in one update independent of the size.
    """
    m, n = get_size_ratios(model)  # width and depth, relative to the base model
    is_final_norm = name.startswith("norm.")
    table = (  # the first row that applies: init, lr, eps
        (role == "embedding",                                 1,                      1,           1 / m),
        (role == "head",                                      1 / m,                  1 / m,       1),
        (is_final_norm and model.tie_embeddings,              1 / m,                  1 / m,       1),
        (is_final_norm,                                       1,                      1,           1 / m),
        (name.endswith(RESIDUAL_PROJECTIONS),                 1 / (n * math.sqrt(m)), 1 / (m * n), 1 / m),
        (role == "matrix",                                    1 / math.sqrt(m),       1 / m,       1 / (m * n)),
        (name.endswith((".q_norm.weight", ".k_norm.weight")), 1,                      1,           1 / n),
        (True,                                                1,                      1,           1 / (m * n)),
    )  # fmt: skip
    init, lr, eps = next(row for applies, *row in table if applies)
    if muon is None:
        return Factors(init, lr, 1 / lr, eps)

    # Adam's 1/m offsets the growth of its update's spectral norm. Muon's grows only through the shape factor.
    step_size = lr * m
    shape_factor = math.sqrt(m) if muon.adjust_lr == "match_rms_adamw" else 1.0
    lr = step_size / shape_factor
    decay_scale = lr * step_size if muon.scales_decay_by_step_size else lr
    return Factors(init=init, lr=lr, weight_decay=1 / decay_scale, eps=1.0)
